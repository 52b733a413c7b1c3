"""Operators register the issuers of identity tokens, at the native API."""

import json
from typing import Any

import msgspec
import pytest

from keycluster.cluster.schema.iam.issuers import load_issuer
from keycluster.cluster.wire import admin
from keycluster.node.kms.serving.framework.operator_context import OperatorCall, OperatorContext
from keycluster.node.kms.serving.issuers.web_identity import verify_token
from keycluster.node.kms.serving.registry import OPERATOR_HANDLERS
from tests.support.context_on_memory import NOW
from tests.support.node.kms.serving.api.region import ServingRegion
from tests.support.token_issuer import AUDIENCE, URL, TokenIssuer, key_set

NAMES = ("CreateAccessKey", "RegisterIssuer", "DeregisterIssuer", "ListIssuers")


def new_region() -> ServingRegion:
    """Returns a region with an operator's access key and the real handlers."""

    def handler(name: str) -> Any:
        async def answer(call: OperatorCall) -> msgspec.Struct:
            return await OPERATOR_HANDLERS[name](OperatorContext(region.context, "a", region.context.consensus), call)

        return answer

    region = ServingRegion(operators={name: handler(name) for name in NAMES})
    region.change_access_key(operator=True)
    return region


def registration(*issuers: TokenIssuer, url: str = URL, **members: Any) -> admin.RegisterIssuerRequest:
    members = {"audiences": (AUDIENCE,), "keys": key_set(*issuers), **members}
    return admin.RegisterIssuerRequest(url=url, **members)


async def test_issuer_is_registered_changed_listed_and_forgotten() -> None:
    """Its tokens verify from then on, by the keys that were given last."""
    first, second = TokenIssuer("ES256", key_id="one"), TokenIssuer("EdDSA", key_id="two")
    region = new_region()

    def verifies(issuer: TokenIssuer) -> bool:
        token = issuer.token(issuer.claims(NOW))
        try:
            return verify_token(token, lambda url: load_issuer(region.state, url), NOW).identity.issuer == URL
        except Exception:  # noqa: BLE001  # Why is another test's.
            return False

    async with region.native() as client:
        made = await client.ask_for("RegisterIssuer", registration(first), admin.RegisterIssuerResponse)
        assert (made.url, made.audiences, made.key_ids) == (URL, (AUDIENCE,), ("one",))
        assert (verifies(first), verifies(second)) == (True, False)
        assert (await client.fail("RegisterIssuer", registration(second))).code == "ConflictException"
        assert (verifies(first), verifies(second)) == (True, False)
        await client.ask_for("RegisterIssuer", registration(second, replace=True), admin.RegisterIssuerResponse)
        assert (verifies(first), verifies(second)) == (False, True)
        listed = await client.ask_for("ListIssuers", {}, admin.ListIssuersResponse)
        assert [(issuer.url, issuer.key_ids) for issuer in listed.issuers] == [(URL, ("two",))]
        await client.ask_for("DeregisterIssuer", {"Url": URL}, admin.DeregisterIssuerResponse)
        assert not verifies(second)
        assert (await client.fail("DeregisterIssuer", {"Url": URL})).code == "NotFoundException"


async def test_issuers_are_listed_by_pages() -> None:
    """They are sorted by URL, without duplicates."""
    region, urls, marker = new_region(), [f"https://issuer-{number}.test" for number in range(5)], None
    found: list[str] = []
    async with region.native() as client:
        for url in urls:
            await client.ask_for("RegisterIssuer", registration(TokenIssuer("EdDSA"), url=url), admin.Issuer)
        while True:
            request = admin.ListIssuersRequest(limit=2, marker=marker)
            page = await client.ask_for("ListIssuers", request, admin.ListIssuersResponse)
            found += [issuer.url for issuer in page.issuers]
            marker = page.next_marker
            if marker is None:
                break
    assert found == urls


@pytest.mark.slow
@pytest.mark.parametrize(
    ("members", "code"),
    [
        ({"url": "http://issuer.test"}, "ValidationException"),
        ({"url": "https://issuer.test?a"}, "ValidationException"),
        ({"url": f"https://{'a' * 250}"}, "ValidationException"),
        ({"audiences": ()}, "ValidationException"),
        ({"audiences": ("",)}, "ValidationException"),
        ({"audiences": tuple(map(str, range(101)))}, "ValidationException"),
        ({"keys": b"{}"}, "ValidationException"),
        ({"keys": b"x" * 131_073}, "ValidationException"),
        ({"keys": json.dumps({"keys": [{"kty": "oct", "k": "c2VjcmV0"}]}).encode()}, "ValidationException"),
    ],
)
async def test_malformed_registration_is_refused(members: dict[str, Any], code: str) -> None:
    """The handler or `apply` rejects it, and nothing is stored."""
    region = new_region()
    async with region.native() as client:
        request = registration(TokenIssuer("EdDSA"), **members)
        assert (await client.fail("RegisterIssuer", request)).code == code
        assert (await client.ask_for("ListIssuers", {}, admin.ListIssuersResponse)).issuers == ()
