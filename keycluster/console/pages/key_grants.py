"""A key's grants."""

from typing import Final

from starlette.responses import Response

from keycluster.cluster.key_specs import SYMMETRIC_DEFAULT
from keycluster.cluster.wire.operations import GrantConstraints, KeyMetadata
from keycluster.console.commands import command
from keycluster.console.failures import Failure, attempt, attempt_all
from keycluster.console.formatting import url
from keycluster.console.forms import BadInput
from keycluster.console.identities import iam_arn
from keycluster.console.key_header import load_key_header
from keycluster.console.page import Page, Section
from keycluster.console.pairs import pair_words, parse_pairs

SECTION = Section("Grants", "/keys")

_SYMMETRIC: Final = ("Encrypt", "Decrypt", "GenerateDataKey", "GenerateDataKeyWithoutPlaintext")
_OF_USAGE: Final = {
    "ENCRYPT_DECRYPT": ("Encrypt", "Decrypt", "GetPublicKey"),
    "SIGN_VERIFY": ("Sign", "Verify", "GetPublicKey"),
    "GENERATE_VERIFY_MAC": ("GenerateMac", "VerifyMac"),
    "KEY_AGREEMENT": ("DeriveSharedSecret", "GetPublicKey"),
    "ENCAPSULATE_DECAPSULATE": ("Encapsulate", "Decapsulate", "GetPublicKey"),
}


def usual_operations(key: KeyMetadata | None) -> tuple[str, ...]:
    """Returns the operations that an application usually needs on this type of key."""
    if key is None or key.key_spec == SYMMETRIC_DEFAULT:
        return (*_SYMMETRIC, "DescribeKey")
    return (*_OF_USAGE[key.key_usage or ""], "DescribeKey")


@SECTION.get("/keys/{key_id}/grants")
async def grants(page: Page) -> Response:
    return await _render(page, None)


async def _render(page: Page, failure: Failure | None) -> Response:
    header, client, query = await load_key_header(page), page.client, page.query
    listed, users, roles = await attempt_all(
        client.list_grants(
            key_id=header.key_id, grant_id=query.text("grant_id") or None, marker=query.text("marker") or None
        ),
        client.iam.list_users(),
        client.iam.list_roles(),
    )
    known = [*(users.value.users if users.value else ()), *(roles.value.roles if roles.value else ())]
    return page.render(
        "keys/grants.html",
        failure=failure,
        header=header,
        tab="Grants",
        listed=listed,
        principals=[each.arn for each in known],
        operations=usual_operations(header.metadata),
    )


@SECTION.post("/keys/{key_id}/grants")
async def create_grant(page: Page) -> Response:
    created = await attempt(_create(page))
    return created.value or await _render(page, created.failure)


async def _create(page: Page) -> Response:
    key_id, form = page.path["key_id"], page.form
    grantee, operations, name = form.required("grantee"), form.all("operation"), form.text("name") or None
    if not operations:
        raise BadInput("Choose at least one operation.")
    grantee = iam_arn(page, grantee, "user")
    context = parse_pairs(form.raw("context").split("\n"), "Encryption context")
    await page.client.create_grant(
        key_id=key_id,
        grantee_principal=grantee,
        operations=operations,
        name=name,
        constraints=GrantConstraints(encryption_context_subset=context) if context else None,
    )
    shown = command("grant create", key_id, grantee, allow=",".join(operations), name=name, context=pair_words(context))
    return page.redirect(url("/keys", key_id, "grants"), "The grant is created.", shown)


@SECTION.get("/keys/{key_id}/grants/{grant_id}/revoke")
async def confirm_revocation(page: Page) -> Response:
    header = await load_key_header(page)
    listed, usage = await attempt_all(
        page.client.list_grants(key_id=header.key_id, grant_id=page.path["grant_id"]),
        page.client.get_key_last_usage(key_id=header.key_id),
    )
    grant = listed.value.grants[0] if listed.value and listed.value.grants else None
    return page.render("keys/revoke_grant.html", header=header, grant=grant, usage=usage)


@SECTION.post("/keys/{key_id}/grants/{grant_id}/revoke")
async def revoke_grant(page: Page) -> Response:
    key_id, grant_id = page.path["key_id"], page.path["grant_id"]
    await page.client.revoke_grant(key_id=key_id, grant_id=grant_id)
    shown = command("grant revoke", key_id, grant_id)
    return page.redirect(url("/keys", key_id, "grants"), "The grant is revoked.", shown)
