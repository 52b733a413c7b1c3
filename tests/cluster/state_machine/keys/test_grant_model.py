"""Compares grants with a naive model that scans all of them, over arbitrary histories."""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from itertools import combinations
from typing import Any

from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from keycluster.cluster.authorisation.grants import given_by
from keycluster.cluster.policies import Principal
from keycluster.cluster.schema.iam.users import DeleteUser
from keycluster.cluster.schema.keys.grants import CreateGrant, RetireGrant, RevokeGrant
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.quotas import load_account
from tests.support.context_on_memory import ACCOUNT
from tests.support.full import FULL
from tests.support.grant_machine import ROOT, GrantMachine

TABLES = (Table.GRANTS, Table.KEY_GRANTS, Table.GRANTEES, Table.GRANTEE_GRANTS, Table.RETIRABLE_GRANTS)
ALICE, BACKUP = f"arn:aws:iam::{ACCOUNT}:user/alice", f"arn:aws:iam::{ACCOUNT}:role/backup"
NIGHTLY = f"arn:aws:sts::{ACCOUNT}:assumed-role/backup/nightly"
WITH_CONTEXT, WITHOUT = ("Decrypt", "Encrypt"), ("DescribeKey",)
PAIRS = (("a", "1"), ("a", "2"), ("A", "1"), ("b", "1"))
CONTEXTS = [dict(chosen) for count in range(4) for chosen in combinations(PAIRS, count)]

ROUNDS = settings(
    deadline=None,
    max_examples=500 if FULL else 25,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.data_too_large],
)

contexts = st.sampled_from(CONTEXTS)
constraints = st.one_of(
    st.just({}),
    st.builds(lambda context: {"subset": context}, contexts),
    st.builds(lambda context: {"equals": context}, contexts),
    st.just({"source_arn": "arn:aws:s3:us-east-1:123456789012:bucket"}),
)
operations = st.sets(st.sampled_from([*WITH_CONTEXT, *WITHOUT, "RetireGrant", "CreateGrant"]), min_size=1).filter(
    lambda chosen: chosen != {"CreateGrant"}
)


@dataclass(frozen=True)
class Given:
    """A grant as the twin remembers it."""

    body: CreateGrant
    identity: str


def fits(body: CreateGrant, operation: str, context: Mapping[str, str]) -> bool:
    """Whether the grant allows the operation in this context: by AWS's words, one after the other."""
    if operation not in body.operations or body.source_arn is not None:
        return False
    if operation in WITHOUT:
        return True
    asked = sorted((name.lower(), value) for name, value in context.items())
    if body.encryption_context_equals is not None:
        return asked == sorted((name.lower(), value) for name, value in body.encryption_context_equals)
    needed = sorted((name.lower(), value) for name, value in body.encryption_context_subset or ())
    names = {name for name, _ in needed}
    return [pair for pair in asked if pair[0] in names] == needed


def questions() -> Iterator[tuple[str, dict[str, str]]]:
    for operation in (*WITH_CONTEXT, *WITHOUT):
        for context in CONTEXTS:
            yield operation, context


def principals(machine: GrantMachine) -> list[Principal]:
    sessions = [machine.principal(BACKUP, session_name=name) for name in ("nightly", "weekly")]
    return [machine.principal(ROOT), machine.principal(ALICE), *sessions]


def identity_of(machine: GrantMachine, arn: str) -> str:
    if arn == NIGHTLY:
        return f"{machine.role('backup').unique_id}:nightly"
    return machine.principal(arn).itself[1]


@ROUNDS
@given(st.data())
def test_a_request_is_allowed_exactly_if_some_grant_fits_it(data: st.DataObject) -> None:
    """This holds after any creations, revocations, retirements and reused names. No row is left at the end."""
    machine = GrantMachine()
    machine.create_user("alice")
    machine.create_role("backup")
    used = load_account(machine.state, ACCOUNT).bytes_used
    grants: dict[str, Given] = {}
    for _ in range(data.draw(st.integers(1, 12))):
        step = data.draw(st.sampled_from(["create"] * 6 + ["revoke", "retire", "anew"]))
        if step == "create":
            grantee = data.draw(st.sampled_from([ROOT, ALICE, BACKUP, NIGHTLY]))
            members: dict[str, Any] = data.draw(constraints)
            body = machine.new_grant(grantee, *sorted(data.draw(operations)), retiring_principal=ALICE, **members)
            grants[machine.ok(body)["GrantId"]] = Given(body, identity_of(machine, grantee))
        elif step == "anew":
            machine.ok(DeleteUser("alice"))
            machine.create_user("alice")
        elif grants:
            grant_id = data.draw(st.sampled_from(sorted(grants)))
            del grants[grant_id]
            kind = RevokeGrant if step == "revoke" else RetireGrant
            machine.ok(kind(machine.arn(machine.key_id), grant_id))
    of_identity: dict[str, list[CreateGrant]] = defaultdict(list)
    for grant in grants.values():
        of_identity[grant.identity].append(grant.body)
    for principal in principals(machine):
        theirs = [body for identity in principal.itself[1:] for body in of_identity[identity]]
        for operation, context in questions():
            found = machine.allows(principal, f"kms:{operation}", context)
            assert bool(found) is any(fits(body, operation, context) for body in theirs), (operation, context, theirs)
            assert not found or fits(grants[found].body, operation, context)
    assert len(machine.rows().get(Table.GRANTS, {})) == len(grants)
    for grant_id in grants:
        machine.ok(RevokeGrant(machine.key_id, grant_id))
    assert not machine.rows().keys() & set(TABLES)
    assert load_account(machine.state, ACCOUNT).bytes_used == used


@ROUNDS
@given(operations, constraints, operations, constraints)
def test_what_is_given_on_was_there(
    allowed: set[str], constraint: dict[str, Any], wanted: set[str], wanted_constraint: dict[str, Any]
) -> None:
    """A grant that another one lets its grantee create allows no request that the other one doesn't."""
    machine = GrantMachine()
    machine.create_user("alice")
    parent = machine.new_grant(ALICE, *sorted(allowed | {"CreateGrant", "Decrypt"}), **constraint)
    child = machine.new_grant(ROOT, *sorted(wanted), **wanted_constraint)
    machine.ok(parent)
    if machine.allows(machine.principal(ALICE), given_by(child)):
        assert set(child.operations) <= set(parent.operations)
        for operation, context in questions():
            assert not fits(child, operation, context) or fits(parent, operation, context), (operation, context)
