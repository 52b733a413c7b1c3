"""The rules C1 to C8 of docs/internals/decisions/custody.md, as `apply` enforces them."""

import pytest
from msgspec.structs import replace

from keycluster.cluster.crypto.approvals import request_id
from keycluster.cluster.crypto.recovery_key_id import recovery_key_id
from keycluster.cluster.raft.messages import EntryKind, encode_version
from keycluster.cluster.schema.commands import check_version
from keycluster.cluster.schema.iam.credentials import load_access_key
from keycluster.cluster.schema.keys.lifecycle import CancelKeyDeletion, ScheduleKeyDeletion
from keycluster.cluster.schema.multi_region.links import RemoveRegionLink, UpdateRegionLink
from keycluster.cluster.schema.multi_region.replicas import DropReplica, PromoteReplica
from keycluster.cluster.schema.records import Table, load, store
from keycluster.cluster.schema.region.access_keys import (
    CreateAccessKey,
    CreateScopedAccessKey,
    DeactivateAccessKey,
    RecoverAccessKey,
)
from keycluster.cluster.schema.region.backups import SetRecoveryKey
from keycluster.cluster.schema.region.clock import ConfirmTime
from keycluster.cluster.schema.region.custody import (
    CHANGES_MAX,
    REQUESTS_MAX,
    CustodyHistory,
    RecoverQuorum,
    SetQuorum,
    SubmitApprovals,
    load_quorum,
    load_requests,
)
from keycluster.cluster.schema.region.members import (
    AdmitMember,
    BeginRemoveMember,
    MemberRole,
    RecoverRegion,
    RevokeJoinToken,
    load_join_token,
    load_member,
    member_row,
)
from keycluster.cluster.schema.region.public_address import SetPublicAddress
from keycluster.cluster.schema.region.restore import ConfirmRestore
from keycluster.cluster.schema.region.rotation import (
    FORMER_AUTHORITIES_MAX,
    ActivateAuthorities,
    NewAuthority,
    Renewal,
    RenewAuthorities,
    change_rotation,
    load_authority,
    load_rotation,
)
from keycluster.cluster.schema.replay.revocations import ReplayRevocation, Revocation
from keycluster.cluster.wire.approvals import DESCRIPTION_CHARACTERS_MAX, Approver, Quorum
from keycluster.cluster.wire.errors import UnsupportedOperationException
from tests.support.cluster import related_regions as related
from tests.support.cluster.member_commands import A, admit, issue
from tests.support.cluster.recovery_commands import NEW_KEY, OTHER_PUBLIC, PUBLIC, SEALED, WRAPS, restore
from tests.support.context_on_memory import ACCOUNT
from tests.support.key_machine import OPERATOR_KEY, OTHER_KEY, KeyMachine, caller_of, new_access_key, new_member
from tests.support.officers import quorum_of, signatures

REQUIRED, DENIED = "ApprovalRequiredException", "AccessDeniedException"
DAILY, SECOND = caller_of(access_key_id="AKIADAILY00000000000"), caller_of(access_key_id="AKIASECOND0000000000")
CREATE_DAILY = CreateScopedAccessKey(new_access_key(DAILY.access_key_id, ACCOUNT), "daily")
CREATE_SECOND = CreateAccessKey(new_access_key(SECOND.access_key_id, ACCOUNT, operator=True))


def upgrade(machine, versions=(2, 3, 4, 5)):
    for version in versions:
        machine.apply_payload(encode_version(version), EntryKind.VERSION)
    return machine


def request_for(machine, body, **how):
    wanted = machine.apply(body, **how).error().approval_request_id
    return next(one.request for one in load_requests(machine.state).values() if request_id(one.request) == wanted)


def submission(request, names="ab"):
    return SubmitApprovals(request_id(request), signatures(request, names))


def approve(machine, body, names="ab", **how):
    machine.ok(submitted := submission(request_for(machine, body, **how), names), **how)
    return submitted


def with_quorum(machine):
    approve(machine, SetQuorum(quorum_of()))
    machine.ok(SetQuorum(quorum_of()))
    return machine


def history(machine, event):
    return load(machine.state, Table.CUSTODY_CHANGES, event.encode(), CustodyHistory)


@pytest.fixture
def machine():
    machine = upgrade(KeyMachine())
    machine.ok(CREATE_DAILY)
    machine.ok(CREATE_SECOND)
    return machine


def test_an_older_version_has_no_daily_scope_and_records_nothing():
    machine = upgrade(KeyMachine(), (2, 3, 4))
    assert load_join_token(machine.state, issue(machine, "az")).issued_by == ""
    assert Table.CUSTODY_CHANGES not in machine.rows()
    with pytest.raises(UnsupportedOperationException):
        check_version(CREATE_DAILY, 4)


def test_a_daily_key_revokes_without_approval_but_grants_nothing(machine):
    token = issue(machine, "az")
    admit(machine, new_member("learner", "az", MemberRole.LEARNER))
    with_quorum(machine)
    machine.ok(RevokeJoinToken(token), caller=DAILY)
    machine.ok(BeginRemoveMember("learner", stolen=True), caller=DAILY)
    for passes_the_gate in (RemoveRegionLink("far"), UpdateRegionLink("far", (), (ACCOUNT,), None)):
        assert machine.code(passes_the_gate, caller=DAILY) == "NotFoundException"
    for body in (UpdateRegionLink("far", (ACCOUNT,), (), None), UpdateRegionLink("far", (), (), ()), ConfirmTime()):
        assert machine.code(body, caller=DAILY) == DENIED
    assert machine.code(machine.new_create_key(), caller=DAILY) == DENIED
    for access_key_id in (OTHER_KEY, SECOND.access_key_id):
        machine.ok(DeactivateAccessKey(access_key_id), caller=DAILY)
    assert machine.code(DeactivateAccessKey(OPERATOR_KEY), caller=DAILY) == "ConflictException"
    machine.ok(DeactivateAccessKey(OPERATOR_KEY))


@pytest.mark.parametrize("names", ["a", "aa", "ad"])
def test_too_few_officers_approve_nothing(machine, names):
    assert machine.code(submission(request_for(with_quorum(machine), ConfirmTime()), names)) == DENIED
    assert machine.code(ConfirmTime()) == REQUIRED


@pytest.mark.parametrize("edit", [{"command": "do nothing"}, {"member": "another region"}, {"expires_s": 1}])
def test_signatures_of_an_edited_request_are_worthless(machine, edit):
    request = request_for(with_quorum(machine), ConfirmTime())
    edited = replace(request, challenges=(replace(request.challenges[0], **edit),))
    assert machine.code(SubmitApprovals(request_id(request), signatures(edited, "ab"))) == DENIED


def test_an_approval_covers_one_call_of_one_access_key_once(machine):
    submitted = approve(with_quorum(machine), ConfirmTime())
    assert machine.code(ConfirmTime(), caller=SECOND) == REQUIRED
    assert machine.code(ConfirmTime(), params_hash=b"x" * 32) == REQUIRED
    for _retry in range(2):
        machine.ok(ConfirmTime(), request_id=b"1" * 16)
    assert [change.approved_by for change in history(machine, "ConfirmTime").changes] == [("a", "b")]
    again = request_for(machine, ConfirmTime())
    assert machine.code(submitted) == "NotFoundException"
    assert machine.code(replace(submitted, approval_request_id=request_id(again))) == DENIED


@pytest.mark.parametrize("clock", ["time", "running_ns"])
def test_an_approval_expires_by_either_clock(machine, clock):
    approve(with_quorum(machine), ConfirmTime())
    setattr(machine, clock, getattr(machine, clock) + 1_800 * 10**9)
    assert machine.code(ConfirmTime()) == REQUIRED


@pytest.mark.parametrize("event", ["restore", "recovery", "replaced officers"])
def test_the_quorum_survives_what_ends_its_approvals(machine, event):
    submitted = approve(with_quorum(machine), ConfirmTime())
    body = {"restore": restore(machine), "recovery": RecoverRegion(A)}.get(event, RecoverQuorum(quorum_of(2, "cd")))
    machine.ok(body, caller=machine.region_speaks)
    if event == "restore":
        approve(machine, ConfirmRestore(), caller=caller_of(access_key_id=NEW_KEY))
        machine.ok(ConfirmRestore(), caller=caller_of(access_key_id=NEW_KEY))
    assert machine.code(ConfirmTime()) == REQUIRED
    assert machine.code(submitted) == "NotFoundException"


def test_a_new_quorum_needs_the_old_officers_and_its_own(machine):
    body = SetQuorum(quorum_of(1, "d"))
    request = request_for(with_quorum(machine), body)
    assert {machine.code(submission(request, names)) for names in ("ab", "ad")} == {DENIED}
    assert machine.code(RecoverQuorum(body.quorum)) == DENIED
    machine.ok(submission(request, "abd"))
    machine.ok(body)
    assert load_quorum(machine.state) == body.quorum


def test_a_quorum_needs_enough_different_valid_keys(machine):
    [one] = quorum_of(1, "a").officers
    for officers in (
        (one,),
        (one, replace(one, name="twin")),
        (one, Approver("b", one.public_key[:-1] + b"?")),
        (one, Approver("b", b"?")),
    ):
        assert machine.code(SetQuorum(Quorum(2, officers))) == "ValidationException"


def test_requests_are_limited_in_number_and_length(machine):
    with_quorum(machine)
    opened = [request_for(machine, ConfirmTime(), params_hash=bytes([n]) * 32) for n in range(REQUESTS_MAX + 1)]
    assert [one.request for one in load_requests(machine.state).values()] == opened[1:]
    assert "exceeds" in machine.refusal(SetPublicAddress("x" * DESCRIPTION_CHARACTERS_MAX, "", False))[1]


def test_a_request_for_a_recovery_key_shows_its_id(machine):
    request = request_for(with_quorum(machine), SetRecoveryKey(PUBLIC, SEALED, WRAPS, b""))
    assert recovery_key_id(PUBLIC) in request.challenges[0].command


def test_a_recovery_key_returns_only_with_its_authentication_key(machine):
    machine.ok(SetRecoveryKey(PUBLIC, SEALED, WRAPS, b""))
    assert machine.code(SetRecoveryKey(PUBLIC, SEALED, WRAPS, PUBLIC, b"forged", b"ours")) == "ConflictException"
    machine.ok(SetRecoveryKey(OTHER_PUBLIC, SEALED, WRAPS, PUBLIC, b"theirs", b"ours"))
    back = SetRecoveryKey(PUBLIC, SEALED, WRAPS, OTHER_PUBLIC, b"ours", b"theirs")
    assert {machine.code(replace(back, fingerprint=wrong)) for wrong in (b"forged", b"")} == {"ConflictException"}
    machine.ok(back)


def test_join_tokens_end_with_their_issuer_and_with_a_recovery():
    machine = upgrade(KeyMachine(), (2, 3, 4))
    of_unknown_issuer = issue(machine, "az")
    upgrade(machine, (5,)).ok(CREATE_SECOND)
    stolen = issue(machine, "az")
    machine.caller = SECOND
    kept = issue(machine, "az")
    machine.ok(DeactivateAccessKey(OPERATOR_KEY))
    for token in (of_unknown_issuer, stolen):
        assert machine.code(AdmitMember(token, new_member("late", "az"), 5), caller=machine.region_speaks) == DENIED
    assert load_join_token(machine.state, kept) is not None
    machine.ok(RecoverRegion(A), caller=machine.region_speaks)
    assert load_join_token(machine.state, kept) is None


def test_neither_undoing_a_change_nor_a_flood_of_others_hides_it(machine):
    admit(machine, new_member("visitor", "az", MemberRole.LEARNER))
    machine.ok(BeginRemoveMember("visitor"))
    for _ in range(CHANGES_MAX):
        issue(machine, "az")
    assert "visitor" in history(machine, "AdmitNode").changes[0].summary
    tokens = history(machine, "IssueJoinToken")
    assert (len(tokens.changes), tokens.displaced is not None) == (CHANGES_MAX, True)


@pytest.mark.parametrize("has_quorum", [False, True])
def test_a_drop_that_needs_no_approval_starts_no_deletion(has_quorum):
    regions, key = related.with_replicas(related.B), related.KEY
    regions.run(related.A, ScheduleKeyDeletion(key, 7))
    primary = regions[related.A]
    primary.ok(CREATE_DAILY)
    caller = with_quorum(primary).caller if has_quorum else DAILY
    for body in (DropReplica(key, related.B), PromoteReplica(key)):
        primary.ok(body, caller=caller)
        regions.synchronise()
        assert primary.key(key).deletion_at is None
    primary.ok(CancelKeyDeletion(key))
    primary.ok(ScheduleKeyDeletion(key, 7))
    assert primary.key(key).deletion_at is not None


def test_a_replayed_drop_starts_no_deletion():
    regions = related.with_replicas(related.B)
    regions.run(related.A, ScheduleKeyDeletion(related.KEY, 7))
    primary = regions[related.A]
    primary.ok(restore(primary), caller=primary.region_speaks)
    replay = ReplayRevocation(Revocation.DROP_REPLICA, "", related.KEY, related.B, None, 0, "event")
    assert primary.ok(replay, caller=caller_of(access_key_id=NEW_KEY))["Changed"]
    assert primary.key(related.KEY).deletion_at is None


def test_a_recovered_key_outlasts_the_thief_of_a_daily_key(machine):
    machine.pass_time(1)
    machine.ok(RecoverAccessKey(new_access_key(NEW_KEY, ACCOUNT, operator=True)), caller=machine.region_speaks)
    assert machine.code(DeactivateAccessKey(NEW_KEY), caller=DAILY) == DENIED
    machine.ok(DeactivateAccessKey(DAILY.access_key_id), caller=caller_of(access_key_id=NEW_KEY))


def test_a_recovery_can_end_all_keys_that_could_deactivate_it(machine):
    recover = RecoverAccessKey(new_access_key(NEW_KEY, ACCOUNT, operator=True), deactivates_others=True)
    assert machine.code(recover, caller=machine.region_speaks) == "KMSInternalException"
    upgrade(machine, [6])
    machine.ok(CreateScopedAccessKey(new_access_key(job := "AKIABACKUP0000000000", ACCOUNT), "backup"))
    token, ended = issue(machine, "az"), {OPERATOR_KEY, SECOND.access_key_id, DAILY.access_key_id}
    assert set(machine.ok(recover, caller=machine.region_speaks)["DeactivatedAccessKeyIds"]) == ended
    assert machine.code(recover, caller=machine.region_speaks) == "AlreadyExistsException"  # A resent command.
    kept = {NEW_KEY, OTHER_KEY, job}
    assert {one for one in ended | kept if load_access_key(machine.state, one).active} == kept
    assert load_join_token(machine.state, token) is None
    assert machine.region.operators == 1


def replace_authority_if_due(machine):
    if load_rotation(machine.state).renewal_due is not Renewal.REPLACE:
        return False
    change_rotation(machine.state, generation_due=False)
    old = load_authority(machine.state, "client")
    new = NewAuthority("client", old.certificate, b"certificate", SEALED, b"link")
    machine.ok(ActivateAuthorities((new,)), caller=machine.region_speaks)
    return True


@pytest.mark.parametrize("pending_removals", [0, 3])
@pytest.mark.parametrize("command", [RenewAuthorities(new_keys=True), BeginRemoveMember("gone", stolen=True)])
def test_a_daily_key_cannot_outrun_the_cross_certificates(machine, command, pending_removals):
    upgrade(machine, [6])
    admit(machine, new_member("gone", "az", MemberRole.LEARNER))
    for name in (f"slow-{number}" for number in range(pending_removals)):
        learner = replace(load_member(machine.state, "gone"), node=name, role=MemberRole.LEARNER)
        store(machine.state, Table.MEMBERS, member_row(name), learner)
        machine.ok(BeginRemoveMember(name, stolen=True), caller=DAILY)
    for _ in range(FORMER_AUTHORITIES_MAX - pending_removals):
        machine.ok(command, caller=DAILY)
        assert replace_authority_if_due(machine)
    assert machine.code(command, caller=DAILY) == DENIED
    machine.ok(RenewAuthorities(new_keys=False), caller=DAILY)
    assert not replace_authority_if_due(machine)
    machine.ok(command)
