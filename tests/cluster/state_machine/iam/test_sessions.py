"""Assuming roles, as a user or with an identity token, and the lifetime of sessions."""

from typing import Any

import pytest
from msgspec.structs import replace

from keycluster.cluster.schema.iam.credentials import AccessKeyRecord, WebIdentity, load_access_key
from keycluster.cluster.schema.iam.identities import SESSIONS_MAX, IdentityCountsRecord, load_identity_counts
from keycluster.cluster.schema.iam.inline_policies import PutUserPolicy
from keycluster.cluster.schema.iam.issuers import ISSUERS_MAX, DeregisterIssuer, IssuerKey, RegisterIssuer, load_issuer
from keycluster.cluster.schema.iam.roles import DeleteRole, UpdateAssumeRolePolicy
from keycluster.cluster.schema.iam.users import DeleteUser
from keycluster.cluster.schema.keys.lifecycle import DisableKey
from keycluster.cluster.schema.records import Table, store
from keycluster.cluster.schema.region.access_keys import DeactivateAccessKey
from keycluster.cluster.schema.region.clock import Tick
from keycluster.cluster.state_machine.iam.session_rows import BATCH
from keycluster.cluster.types import SECOND, ClusterTime
from keycluster.cluster.wire.sts import AssumeRoleWithWebIdentityResponse
from tests.support.context_on_memory import ACCOUNT, OTHER_ACCOUNT
from tests.support.identity_machine import MAY_TAKE_ROLES, IdentityMachine, trust_policy, web_trust_policy
from tests.support.token_issuer import AUDIENCE, SUBJECT, URL

DENIED = "AccessDeniedException"


def code_with(machine: IdentityMachine, access_key: AccessKeyRecord) -> str:
    """Returns the error code for a command with this session's key. A valid session gets AccessDenied, as it has no
    permissions."""
    return machine.code(machine.new_create_key(), caller=machine.caller_with(access_key))


def test_user_takes_a_role() -> None:
    machine = IdentityMachine()
    caller = machine.traveller()
    role = machine.create_role("Backup", path="/team/", trusts=caller.principal)
    session = machine.made(machine.new_session("team/Backup", seconds=3600), caller=caller)
    assert session.principal == f"arn:aws:sts::{ACCOUNT}:assumed-role/Backup/session"
    assert session.identity == machine.role("backup").unique_id
    assert session.expires == machine.time + 3600 * SECOND
    assert (session.operator, session.web_identity) == (False, None)
    assert code_with(machine, session) == DENIED
    assert role == f"arn:aws:iam::{ACCOUNT}:role/team/Backup"


@pytest.mark.parametrize(
    ("code", "fields"),
    [
        ("ValidationException", {"session": "a"}),
        ("ValidationException", {"session": "a/b"}),
        ("ValidationException", {"session": "s" * 65}),
        ("ValidationException", {"seconds": 899}),
        ("ValidationException", {"seconds": 3_601}),  # The role's own limit.
        ("ValidationException", {"seconds": 43_201}),
        ("ValidationException", {"role_arn": "backup"}),
        ("ValidationException", {"role_arn": f"arn:aws:iam::{ACCOUNT}:user/backup"}),
        (DENIED, {"role_arn": f"arn:aws:iam::{ACCOUNT}:role/other"}),
        (DENIED, {"role_arn": f"arn:aws:iam::{ACCOUNT}:role/path/backup"}),
        (DENIED, {"role_arn": f"arn:aws:iam::{OTHER_ACCOUNT}:role/backup"}),
        (DENIED, {"external_id": "7"}),
    ],
)
def test_session_is_refused(code: str, fields: dict[str, Any]) -> None:
    machine = IdentityMachine()
    caller = machine.traveller()
    trusting = trust_policy({"AWS": caller.principal}, **{"sts:ExternalId": "6"})
    machine.create_role("backup", trust_policy=trusting)
    body = machine.new_session("backup", external_id="6")
    assert machine.code(replace(body, **fields), caller=caller) == code
    machine.made(body, caller=caller)


def test_role_that_is_not_there_looks_like_one_that_trusts_others() -> None:
    machine = IdentityMachine()
    caller = machine.traveller()
    machine.create_role("backup", trusts=machine.create_user("bob"))
    refusals = {machine.refusal(machine.new_session(name), caller=caller) for name in ("backup", "nobody")}
    assert len({text.replace("nobody", "backup") for _, text in refusals}) == 1


def test_both_sides_must_allow_it() -> None:
    """Unless the trust policy names the user itself: then that is enough, within the account."""
    machine = IdentityMachine()
    machine.create_user("alice")
    caller = machine.caller_with(machine.create_access_key("alice"))
    machine.create_role("open")  # It trusts the account.
    machine.create_role("hers", trusts=caller.principal)
    machine.made(machine.new_session("hers"), caller=caller)
    assert machine.code(machine.new_session("open"), caller=caller) == DENIED
    machine.ok(PutUserPolicy("alice", "roles", MAY_TAKE_ROLES))
    machine.made(machine.new_session("open"), caller=caller)


def test_root_takes_no_role() -> None:
    machine = IdentityMachine()
    machine.create_role("backup")
    text = "Roles may not be assumed by root accounts."
    assert machine.refusal(machine.new_session("backup")) == (DENIED, text)


def test_session_takes_the_next_role_for_an_hour_at_most() -> None:
    machine = IdentityMachine()
    caller = machine.traveller()
    first = machine.create_role("first", trusts=caller.principal)
    machine.create_role("second", trusts=first, session_seconds_max=43_200)
    session = machine.caller_with(machine.made(machine.new_session("first"), caller=caller))
    longer = machine.new_session("second", seconds=3_601)
    assert "role chaining" in machine.refusal(longer, caller=session)[1]
    machine.made(replace(longer, seconds=3_600), caller=session)


def test_session_ends_by_cluster_time() -> None:
    """It expires to the nanosecond, with an error that makes SDKs assume the role again. Its row is then deleted."""
    machine = IdentityMachine()
    caller = machine.traveller()
    machine.create_role("backup")
    session = machine.made(machine.new_session("backup"), caller=caller)
    machine.time = ClusterTime(session.expires - 1)
    assert code_with(machine, session) == DENIED
    machine.time = session.expires
    assert code_with(machine, session) == "ExpiredTokenException"
    machine.ok(Tick(), caller=machine.region_speaks)
    assert load_access_key(machine.state, session.access_key_id) is None
    assert code_with(machine, session) == "UnrecognizedClientException"
    assert load_identity_counts(machine.state, ACCOUNT).sessions == 0


def test_ended_sessions_go_in_small_steps() -> None:
    """Each new session deletes a few and each Tick deletes more, so the work per command is bounded."""
    machine = IdentityMachine()
    caller = machine.traveller()
    machine.create_role("backup")
    for _ in range(BATCH + 10):
        machine.made(machine.new_session("backup"), caller=caller)
    assert load_identity_counts(machine.state, ACCOUNT).sessions == BATCH + 10
    machine.pass_time(900)
    machine.made(machine.new_session("backup"), caller=caller)
    assert load_identity_counts(machine.state, ACCOUNT).sessions == BATCH + 8
    machine.ok(Tick(), caller=machine.region_speaks)
    machine.ok(Tick(), caller=machine.region_speaks)
    assert load_identity_counts(machine.state, ACCOUNT).sessions == machine.state.count(Table.SESSION_ENDS) == 1


def test_role_made_anew_has_none_of_the_old_sessions() -> None:
    """The old sessions are invalid immediately, although their rows still exist."""
    machine = IdentityMachine()
    caller = machine.traveller()
    machine.create_role("backup")
    session = machine.made(machine.new_session("backup"), caller=caller)
    machine.ok(DeleteRole("backup"))
    assert load_access_key(machine.state, session.access_key_id) == session
    assert code_with(machine, session) == "UnrecognizedClientException"
    machine.create_role("backup")
    assert code_with(machine, session) == "UnrecognizedClientException"
    machine.pass_time(900)
    machine.ok(Tick(), caller=machine.region_speaks)
    assert load_identity_counts(machine.state, ACCOUNT) == IdentityCountsRecord(users=1, roles=1)


def test_trust_in_a_user_is_not_trust_in_a_name() -> None:
    """A role that trusts alice trusts no other alice."""
    machine = IdentityMachine()
    machine.create_role("backup", trusts=machine.create_user("alice"))
    old = machine.user("alice")
    machine.ok(DeleteUser("alice"))
    machine.create_user("alice")
    assert machine.user("alice").unique_id != old.unique_id
    caller = machine.caller_with(machine.create_access_key("alice"))
    assert machine.code(machine.new_session("backup"), caller=caller) == DENIED
    machine.ok(UpdateAssumeRolePolicy("backup", machine.role("backup").trust_policy))
    machine.made(machine.new_session("backup"), caller=caller)


def test_operator_ends_a_session() -> None:
    machine = IdentityMachine()
    caller = machine.traveller()
    machine.create_role("backup")
    session = machine.made(machine.new_session("backup"), caller=caller)
    machine.ok(DeactivateAccessKey(session.access_key_id))
    assert code_with(machine, session) == "UnrecognizedClientException"
    assert load_identity_counts(machine.state, ACCOUNT).sessions == 0


def test_account_has_a_limited_number_of_sessions() -> None:
    """The condition is temporary, so the error is one that SDKs retry."""
    machine = IdentityMachine()
    caller = machine.traveller()
    machine.create_role("backup")
    counts = replace(load_identity_counts(machine.state, ACCOUNT), sessions=SESSIONS_MAX - 1)
    store(machine.state, Table.IDENTITY_COUNTS, ACCOUNT.encode(), counts)
    machine.made(machine.new_session("backup"), caller=caller)
    assert machine.code(machine.new_session("backup"), caller=caller) == "ThrottlingException"


# With an identity token.


def web_machine() -> IdentityMachine:
    machine = IdentityMachine()
    machine.register_issuer()
    machine.create_role("pod", trust_policy=web_trust_policy())
    return machine


def test_service_account_takes_its_role() -> None:
    machine = web_machine()
    body = machine.new_web_session("pod")
    caller = machine.web_caller(body.web_identity)
    session = machine.made(body, caller=caller)
    assert session.principal == f"arn:aws:sts::{ACCOUNT}:assumed-role/pod/pod"
    assert session.web_identity == body.web_identity
    assert code_with(machine, session) == DENIED
    how = {"caller": caller, "request_id": bytes(15) + b"1", "params_hash": bytes(32)}
    first = machine.ok(machine.new_web_session("pod"), AssumeRoleWithWebIdentityResponse, **how)
    again = machine.ok(machine.new_web_session("pod"), AssumeRoleWithWebIdentityResponse, **how)
    assert again == first  # A retry after a lost response creates no second session.
    assert (first.provider, first.audience, first.subject_from_web_identity_token) == (
        f"arn:aws:iam::{ACCOUNT}:oidc-provider/{URL.removeprefix('https://')}",
        AUDIENCE,
        SUBJECT,
    )


def token(**claims: str) -> WebIdentity:
    return WebIdentity(URL, tuple((name, (value,)) for name, value in sorted(claims.items())))


ELSEWHERE = replace(token(aud=AUDIENCE, sub=SUBJECT), issuer="https://example.com")
NOT_TRUSTED: dict[str, tuple[str, dict[str, Any]]] = {
    "another service account": (DENIED, {"web_identity": token(aud=AUDIENCE, sub="system:serviceaccount:payments:b")}),
    "another audience": (DENIED, {"web_identity": token(aud="vault", sub="system:serviceaccount:payments:api")}),
    "no subject": (DENIED, {"web_identity": token(aud=AUDIENCE)}),
    "another role": (DENIED, {"role_arn": f"arn:aws:iam::{ACCOUNT}:role/open"}),
    "a role that isn't there": (DENIED, {"role_arn": f"arn:aws:iam::{ACCOUNT}:role/nobody"}),
    "an unknown issuer": (DENIED, {"web_identity": ELSEWHERE}),
    "an expired token": ("ExpiredTokenException", {"token_expires": 0}),
    "too much said": ("ValidationException", {"web_identity": token(aud=AUDIENCE, sub=SUBJECT, amr="a" * 8_192)}),
}


@pytest.mark.parametrize("what", NOT_TRUSTED)
def test_others_are_refused(what: str) -> None:
    machine = web_machine()
    machine.create_role("open")
    code, fields = NOT_TRUSTED[what]
    body = replace(machine.new_web_session("pod"), **fields)
    assert machine.code(body, caller=machine.web_caller(body.web_identity)) == code


def test_identity_token_is_good_for_a_role_alone() -> None:
    """Conversely, no access key can stand in for an identity token, not even the root's."""
    machine = web_machine()
    body = machine.new_web_session("pod")
    caller = machine.web_caller(body.web_identity)
    for other in (DisableKey(machine.create_key().key_id), machine.new_user("eve"), machine.new_session("pod"), Tick()):
        assert machine.code(other, caller=caller) == DENIED
    assert machine.code(body) == DENIED
    assert machine.code(body, caller=machine.region_speaks) == DENIED
    elsewhere = machine.web_caller(body.web_identity, OTHER_ACCOUNT)
    assert machine.code(body, caller=elsewhere) == DENIED


def test_issuer_that_is_gone_begins_no_session() -> None:
    """This includes a token that a node has just verified."""
    machine = web_machine()
    body = machine.new_web_session("pod")
    machine.ok(DeregisterIssuer(URL))
    assert machine.code(body, caller=machine.web_caller(body.web_identity)) == "InvalidIdentityTokenException"
    assert machine.code(DeregisterIssuer(URL)) == "NotFoundException"


KEY = IssuerKey("1", b"key")


@pytest.mark.parametrize(
    "fields",
    [
        {"url": "http://example.com"},
        {"url": "https://EXAMPLE.com"},
        {"url": "https://example.com/?a=b"},
        {"url": f"https://example.com/{'a' * 240}"},
        {"audiences": ()},
        {"audiences": ("",)},
        {"audiences": tuple(f"{n}" for n in range(101))},
        {"keys": ()},
        {"keys": (KEY,) * 33},
        {"keys": (IssuerKey("1", b""),)},
        {"keys": (IssuerKey("1", bytes(2_049)),)},
        {"keys": (IssuerKey("1" * 256, b"key"),)},
    ],
)
def test_malformed_issuer_is_refused(fields: dict[str, Any]) -> None:
    body = RegisterIssuer("https://example.com/realms/a", ("a",), (KEY,))
    assert IdentityMachine().code(replace(body, **fields)) == "ValidationException"


def test_operator_replaces_an_issuers_keys() -> None:
    machine = IdentityMachine()
    body = RegisterIssuer("https://example.com", ("a",), (KEY,))
    assert machine.code(body, caller=machine.other) == DENIED
    machine.ok(body)
    first = load_issuer(machine.state, body.url)
    machine.pass_time(60)
    machine.ok(replace(body, keys=(IssuerKey("2", b"new"),)))
    second = load_issuer(machine.state, body.url)
    assert first is not None
    assert second == replace(first, keys=(IssuerKey("2", b"new"),))


def test_region_has_a_limited_number_of_issuers() -> None:
    machine = IdentityMachine()
    body = RegisterIssuer("https://example.com", ("a",), (KEY,))
    machine.ok(body)
    for number in range(ISSUERS_MAX - 1):
        machine.state.put(Table.ISSUERS, f"https://{number}".encode(), b"")
    assert machine.code(replace(body, url="https://example.com/more")) == "LimitExceededException"
    machine.ok(body)
