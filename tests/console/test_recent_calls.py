"""The policy preview checks every caller and action of the last 30 days, or says what it left out."""

import json
import time

import pytest
import trio
from msgspec.structs import replace

from keycluster import Credentials, KeyClient
from keycluster.client.endpoints import Endpoints, read_endpoints
from keycluster.node.kms.audit.gaps import omissions_for, restore
from keycluster.reports import recent_calls as module
from tests.support.identity_machine import trust_policy
from tests.support.policy_region import allow, policy
from tests.support.region.delivered_events import delivered

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def check(site):
    """Previews a policy with these statements for `nightly`, after it and `once` were crowded out by the root."""
    account = site.new_account()
    nightly, once = (site.client(account.user(name)) for name in ("nightly", "once"))
    root, users = allow("kms:*", account.id), f"arn:aws:iam::{account.id}:user/"
    current = policy(root, *(allow("kms:Encrypt", users + name) for name in ("nightly", "once")))
    key = account.client.create_key(policy=current).key_metadata.arn
    for client, team in ((nightly, "blue"), (nightly, "red"), (once, "red"), *[(account.client, "red")] * 1_200):
        client.encrypt(key_id=key, plaintext=b"x", encryption_context={"team": team})
    delivered(site.operator.client, account.client, 1_203, operation="Encrypt")
    region = read_endpoints(site.region.endpoints_file)

    async def preview(elements, seconds=60):
        kept = (
            () if elements is None else (allow("kms:Encrypt", users + one, **elements) for one in ("nightly", "once"))
        )
        async with KeyClient(Endpoints(region.region, region.nodes, account.root, region.ca_file)) as client:
            return await module.recent_calls(client, key, policy(root, *kept), seconds=seconds)

    return lambda *arguments: trio.run(preview, *arguments)


@pytest.mark.parametrize(
    ("elements", "expected"),
    [
        ({}, {}),
        (None, {"nightly": (2, "denied", True), "once": (1, "denied", True)}),
        (
            {"Condition": {"StringEquals": {"kms:EncryptionContext:team": "red"}}},
            {"nightly": (2, "conditional", False)},
        ),
    ],
    ids=["unchanged", "removed", "only the last call passes"],
)
def test_a_rare_caller_is_checked(check, elements, expected):
    found = check(elements)
    affected = {
        one.principal.rpartition("/")[2]: (one.count, one.decision.access, one.is_last_denied) for one in found.affected
    }
    assert (found.checked, found.omissions, affected) == (1_203, (), expected)


def test_callers_that_time_did_not_suffice_for_are_counted(check, monkeypatch):
    monkeypatch.setattr(module, "CALLS_PER_REQUEST", 1)
    assert "2 of 3 pairs" in check(None, 0).omissions[-1]


def test_a_role_is_one_caller_and_conditional_if_a_sessions_name_matters(site):
    account = site.new_account()
    client, root = account.client, allow("kms:*", account.id)
    role = client.iam.create_role(role_name="api", assume_role_policy_document=trust_policy({"AWS": account.id})).role
    sessions, starter = f"arn:aws:sts::{account.id}:assumed-role/api/", site.client(account.user("ci", allow("sts:*")))
    for_role, for_a, for_b = (allow("kms:Encrypt", arn) for arn in (role.arn, f"{sessions}aa", f"{sessions}bb"))
    keys = [client.create_key(policy=policy(root, *some)).key_metadata.arn for some in ([for_role], [for_a, for_b])]
    for name in ("aa", "bb"):
        given = starter.sts.assume_role(role_arn=role.arn, role_session_name=name).credentials
        session = site.client(Credentials(given.access_key_id, given.secret_access_key))
        for key in keys:
            session.encrypt(key_id=key, plaintext=b"x")
    delivered(site.operator.client, client, 4, operation="Encrypt")
    region = read_endpoints(site.region.endpoints_file)

    async def preview(key, statements):
        async with KeyClient(Endpoints(region.region, region.nodes, account.root, region.ca_file)) as own:
            found = await module.recent_calls(own, key, policy(root, *statements), seconds=60)
        assert (found.checked, found.omissions) == (2, ())
        return [(one.principal, one.count, one.decision.access, one.is_last_denied) for one in found.affected]

    # Session policies can limit what a key policy gives to a role, but not what it gives to a session.
    assert trio.run(preview, keys[1], [for_role]) == [(f"{sessions}*", 2, "conditional", False)]
    for key, current in zip(keys, ([for_role], [for_a, for_b]), strict=True):
        assert trio.run(preview, key, current) == []
        assert trio.run(preview, key, []) == [(f"{sessions}*", 2, "denied", True)]
        assert trio.run(preview, key, [for_a]) == [(f"{sessions}*", 2, "conditional", True)]
        assert trio.run(preview, key, [for_role, for_a | {"Effect": "Deny"}]) == [
            (f"{sessions}*", 2, "conditional", False)
        ]


@pytest.mark.parametrize("by_alias", [True, False])
def test_each_key_of_a_re_encrypt_is_checked_for_its_own_side(site, by_alias):
    client = site.new_account().client
    source, destination = (client.create_key().key_metadata.arn for _ in range(2))
    client.create_alias(alias_name="alias/new", target_key_id=destination)
    blob = client.encrypt(key_id=source, plaintext=b"x").ciphertext_blob
    client.re_encrypt(ciphertext_blob=blob, destination_key_id="alias/new" if by_alias else destination)
    record = json.loads(delivered(site.operator.client, client, operation="ReEncrypt")[0].cloud_trail_event)
    actions = [[call.action_name for call in module.recorded_calls(record, key)] for key in (source, destination)]
    assert actions == [["kms:ReEncryptFrom"], ["kms:ReEncryptTo"]]


@pytest.mark.parametrize(("age", "is_said"), [(86_400, False), (0, True)])
def test_a_gap_from_before_the_keys_creation_is_no_omission(check, monkeypatch, age, is_said):
    real, gap = module.search_trail, restore(int(time.time()) + 3_600 - age)

    async def after_a_restore(client, request, **options):
        found = await real(client, request, **options)
        found.last = replace(found.last, omissions=tuple(omissions_for(request, [gap])))
        return found

    monkeypatch.setattr(module, "search_trail", after_a_restore)
    found = check({})
    assert (found.checked >= 1_203, bool(found.omissions)) == (True, is_said)
