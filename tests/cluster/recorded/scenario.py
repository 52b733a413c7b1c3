"""Generates the recorded log: a region's lifetime, in which every command succeeds and every error of `apply` occurs.

The exception is an undecodable membership entry, at which the store stops before `apply` sees it.

The chapters follow each other in one log. They assert only success or rejection, to detect a chapter that misses its
target; the recording holds the details. All input comes from constants, counters and one seed.
"""

import random
import struct
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from keycluster.cluster.authorisation.policy import default_policy
from keycluster.cluster.raft.messages import Entry, EntryKind, Membership, encode_version
from keycluster.cluster.schema import commands
from keycluster.cluster.schema.command_parts import NewBackingKey
from keycluster.cluster.schema.commands import Caller, CommandBody, encode_command, stamp
from keycluster.cluster.schema.key_stores.hsm_clusters import DeregisterHsmCluster
from keycluster.cluster.schema.key_stores.records import ConnectionErrorCode, hsm_key_name
from keycluster.cluster.schema.key_stores.stores import (
    ConnectCustomKeyStore,
    DeleteCustomKeyStore,
    DisconnectCustomKeyStore,
    ForgetHsmKeys,
    UpdateCustomKeyStore,
)
from keycluster.cluster.schema.keys.aliases import CreateAlias, DeleteAlias, UpdateAlias
from keycluster.cluster.schema.keys.lifecycle import (
    CancelKeyDeletion,
    CompleteKeyDeletion,
    CreateKey,
    DisableKey,
    EnableKey,
    ScheduleKeyDeletion,
    UpdateKeyDescription,
)
from keycluster.cluster.schema.keys.policies import PutKeyPolicy
from keycluster.cluster.schema.keys.records import DueKind, due_prefix, parse_due_row
from keycluster.cluster.schema.keys.rotation import (
    DisableKeyRotation,
    EnableKeyRotation,
    RotateKeyAutomatically,
    RotateKeyOnDemand,
)
from keycluster.cluster.schema.keys.tags import TagResource, UntagResource
from keycluster.cluster.schema.records import Record, Table, encode_record
from keycluster.cluster.schema.region.access_keys import CreateAccessKey, DeactivateAccessKey
from keycluster.cluster.schema.region.clock import ConfirmTime, Tick
from keycluster.cluster.schema.region.members import (
    AdmitMember,
    BeginRemoveMember,
    IssueJoinToken,
    MemberRole,
    NewMember,
    UpdateMemberAddresses,
)
from keycluster.cluster.schema.requests import (
    PrincipalRecord,
    RequestOrderRecord,
    RequestRecord,
    principal_row,
    request_order_row,
    request_row,
)
from keycluster.cluster.state_machine.requests import REMEMBERED_FREELY, REMEMBERED_MAX
from keycluster.cluster.types import SECOND, AccountId, ClusterTime, KeyId, LogIndex, NodeId, RunningTime, Term
from tests.cluster.recorded.recording import Step
from tests.support.context_on_memory import ACCOUNT, OTHER_ACCOUNT
from tests.support.key_machine import (
    FOUNDING,
    OPERATOR_KEY,
    OTHER_KEY,
    backing_key,
    bytes_of,
    caller_of,
    key_id_of,
    new_access_key,
    new_member,
)
from tests.support.store_machine import CLUSTER, StoreSpeech, new_store

DAY_S: Final = 24 * 3600
HASH: Final = b"h" * 32
NOBODY: Final = key_id_of(0)
UNICODE: Final = "Schlüssel für Žofie, ключ, 鍵, 🔑, e\u0301, \u0000"
A, B, C, D, E, F = (NodeId(f"node-{letter}") for letter in "abcdef")


class Story(StoreSpeech):
    """The region while its log is written."""

    def __init__(self) -> None:
        super().__init__(founded=False)
        self._planted: dict[int, list[tuple[int, bytes, bytes]]] = {}

    def steps(self) -> list[Step]:
        return [Step(entry, planted=tuple(self._planted.get(entry.index, ()))) for entry in self.entries]

    def lead(self, node: NodeId) -> None:
        """The first entry of another leader. `apply` doesn't see it."""
        self.term += 1
        index = LogIndex(len(self.entries) + 1)
        self.entries.append(Entry(Term(self.term), index, EntryKind.LEADER, node.encode()))

    def plant(self, table: Table, key: bytes, record: Record) -> None:
        """A row that is there when the next entry is applied."""
        self.state.put(table, key, encode_record(record))
        self._planted.setdefault(len(self.entries) + 1, []).append((table, key, encode_record(record)))

    def regions(self, *bodies: CommandBody) -> None:
        """The region's own commands, carried out."""
        for body in bodies:
            self.ok(body, caller=self.region_speaks)

    def regions_refused(self, *bodies: CommandBody) -> None:
        for body in bodies:
            self.refusal(body, caller=self.region_speaks)

    def refused(self, *bodies: CommandBody, **how: Any) -> None:
        for body in bodies:
            self.refusal(body, **how)

    def run_on(self, seconds: float, *, running: bool = True) -> None:
        self.pass_time(seconds, running=running)
        self.regions(Tick())

    def new_account(self, number: int, *, principal: str | None = None) -> Caller:
        """The caller with a new access key of an account of its own."""
        caller = caller_of(AccountId(f"{number:012}"), f"AKIANUMBER{number:010}")
        caller = replace(caller, principal=principal or caller.principal)
        new = new_access_key(caller.access_key_id, caller.account)
        self.ok(CreateAccessKey(replace(new, principal=caller.principal)))
        return caller

    def issue(self, az: str, role: MemberRole = MemberRole.VOTER) -> bytes:
        token_id = bytes_of("token id", len(self.entries), count=16)
        self.ok(IssueJoinToken(token_id, b"sealed", role, az))
        return token_id

    def admit(self, *members: NewMember) -> None:
        for new in members:
            self.regions(AdmitMember(self.issue(new.az, new.wanted), new))


def write_log() -> list[Step]:
    """The whole log, applied to a state in memory on the way."""
    story = Story()
    for chapter in (
        found,
        refuse_who_may_not,
        do_everything_in_every_state,
        refuse_references,
        refuse_values,
        judge_policies,
        reach_limits_of_a_key,
        repeat_requests,
        rotate_by_schedule,
        destroy_by_schedule,
        change_members,
        withdraw_access_keys,
        refuse_malformed_entries,
        live_at_random,
        keep_keys_in_hsms,
        remember_too_much,
    ):
        story.lead(A)
        chapter(story)
    return story.steps()


def on_a_key(story: Story, key: str) -> tuple[CommandBody, ...]:
    """Each command that a caller may give on an existing key."""
    return (
        EnableKey(key),
        DisableKey(key),
        ScheduleKeyDeletion(key, 7),
        CancelKeyDeletion(key),
        UpdateKeyDescription(key, UNICODE),
        CreateAlias(f"alias/new/{len(story.entries)}", key),
        UpdateAlias("alias/moves", key),
        TagResource(key, (("b", "2"), ("a", ""), ("ключ", "🔑"))),
        UntagResource(key, ("a", "unknown")),
        PutKeyPolicy(key, default_policy(ACCOUNT, "aws")),
        EnableKeyRotation(key, 90),
        DisableKeyRotation(key),
        RotateKeyOnDemand(key, story.next_backing_key()),
    )


def found(story: Story) -> None:
    """Sends malformed founding commands, then a valid one."""
    authority, access_key = FOUNDING.authorities[0], FOUNDING.access_key
    story.regions_refused(
        Tick(),
        replace(FOUNDING, region="No Such"),
        replace(FOUNDING, generation=0),
        replace(FOUNDING, authorities=(replace(authority, name="no such"),)),
        replace(FOUNDING, authorities=(authority, replace(authority, certificate=bytes(8193)))),
        replace(FOUNDING, authorities=(replace(authority, private_key_sealed=bytes(16_385)),)),
        replace(FOUNDING, access_key=replace(access_key, account=AccountId("123"))),
        *(replace(FOUNDING, member=member) for member in malformed_members("az-1")),
    )
    story.refused(FOUNDING, ConfirmTime(), story.new_create_key())
    story.regions(FOUNDING)
    story.regions_refused(FOUNDING)
    story.ok(CreateAccessKey(new_access_key(OTHER_KEY, OTHER_ACCOUNT)))


def malformed_members(az: str) -> list[NewMember]:
    new = new_member("node-b", az)
    return [
        replace(new, node=NodeId("node/b")),
        replace(new, az=""),
        replace(new, identity_key=b""),
        replace(new, wrap_key=bytes(1025)),
        replace(new, certificates=(b"c",) * 9),
        replace(new, certificates=(bytes(8193),)),
        replace(new, wraps=((1, b"w"),) * 65),
        replace(new, wraps=((0, b"w"),)),
        replace(new, native_address="x" * 321),
    ]


def refuse_who_may_not(story: Story) -> None:
    """Sends every command as each unauthorised caller, because the errors contain the command names."""
    operators = (
        IssueJoinToken(bytes(16), b"s", MemberRole.VOTER, "az-1"),
        BeginRemoveMember(A),
        CreateAccessKey(new_access_key("AKIANEW0000000000000", ACCOUNT)),
        DeactivateAccessKey(OTHER_KEY),
        ConfirmTime(),
    )
    regions = (
        Tick(),
        CompleteKeyDeletion(NOBODY, ClusterTime(0)),
        RotateKeyAutomatically(NOBODY, bytes(16), backing_key(1)),
        AdmitMember(bytes(16), new_member("node-b", "az-2")),
        UpdateMemberAddresses(A, "p", "n", "a"),
    )
    named = story.new_account(1, principal="arn:aws:iam::000000000001:user/Žofie 🔑")
    for caller in (story.other, named):
        story.refused(*operators, *regions, FOUNDING, caller=caller)
    story.refused(*regions, FOUNDING)
    story.regions_refused(*operators, story.new_create_key(), *on_a_key(story, NOBODY))
    good = story.caller
    for caller in (
        replace(good, access_key_id="AKIANOBODY0000000000"),
        replace(good, credential_version=2),
        replace(good, account=OTHER_ACCOUNT),
        replace(good, principal=named.principal),
    ):
        story.refused(ConfirmTime(), caller=caller)


def do_everything_in_every_state(story: Story) -> None:
    """A new key for each command and state, since commands change it."""
    story.ok(CreateAlias("alias/moves", story.create_key().key_id))
    for prepare in ((), (DisableKey,), (lambda key: ScheduleKeyDeletion(key, 30),)):
        for number in range(len(on_a_key(story, NOBODY))):
            tags = (("z", "last"), ("a", "first"))
            key = story.create_key(tags=tags, description="" if number % 2 else UNICODE).key_id
            story.ok(EnableKeyRotation(key, 2560))
            for body in prepare:
                story.ok(body(key))
            story.apply(on_a_key(story, story.arn(key) if number % 3 else key)[number])
    story.ok(DeleteAlias("alias/moves"))


def refuse_references(story: Story) -> None:
    """Keys that don't exist, aren't the caller's, or aren't named as a key is."""
    theirs = story.create_key(caller=story.other).key_id
    story.ok(CreateAlias("alias/theirs", theirs), caller=story.other)
    for key in (story.arn(theirs, OTHER_ACCOUNT), story.arn(NOBODY, OTHER_ACCOUNT), theirs, NOBODY):
        story.ok(CreateAlias("alias/moves", story.create_key().key_id))
        story.refused(*on_a_key(story, key))
        story.ok(DeleteAlias("alias/moves"))
    arn = story.arn(NOBODY)
    for key in (
        "",
        "fake",
        UNICODE,
        "alias/theirs",
        NOBODY.upper(),
        "mrk-" + "0" * 32,
        "arn:aws:kms",
        arn.replace(":aws:", ":aws-cn:"),
        arn.replace(":kms:", ":s3:"),
        arn.replace(ACCOUNT, "123"),
        arn.replace("us-east-1", "eu-west-1"),
        arn.replace(":key/", ":grant/"),
        arn.replace(f":key/{NOBODY}", ":alias/theirs"),
        arn + "0",
    ):
        story.refused(EnableKey(key), CreateAlias("alias/new", key))
    story.refused(UpdateAlias("alias/theirs", theirs), DeleteAlias("alias/theirs"))


def refuse_values(story: Story) -> None:
    """Sends values that the servers reject too, since a command may come from a node of another version."""
    key = story.create_key(tags=tuple((f"tag {number}", "") for number in range(50))).key_id
    for days in (-1, 6, 31):
        story.refused(ScheduleKeyDeletion(key, days))
    for days in (89, 2561):
        story.refused(EnableKeyRotation(key, days))
    story.ok(UpdateKeyDescription(key, "ü" * 8192))
    story.refused(UpdateKeyDescription(key, "ü" * 8193), story.new_create_key(description="x" * 8193))
    for alias in ("", "fake", "alias/", "alias/ü", "alias/a:b", "alias/" + "x" * 251):
        story.refused(CreateAlias(alias, key), UpdateAlias(alias, key), DeleteAlias(alias))
    story.refused(CreateAlias("alias/aws/s3", key), UpdateAlias("alias/aws/s3", key))
    for tags in (
        (("", "v"),),
        (("k" * 129, "v"),),
        (("k", "v" * 257),),
        (("aws:k", "v"),),
        (("AWS:k", "v"),),
        (("k", "1"), ("l", "2"), ("k", "3")),
        tuple((f"new {number}", "") for number in range(51)),
        (("one more", ""),),
    ):
        story.refused(TagResource(key, tags))
    story.refused(story.new_create_key(tags=(("k", "1"), ("k", "2"))))
    story.ok(TagResource(key, (("tag 7", "changed"),)))
    story.refused(UntagResource(key, ("k",) * 51), UntagResource(key, ("aws:k",)))
    backing = story.next_backing_key()
    for wrong in (
        replace(backing, id=b"short"),
        replace(backing, token=b"short"),
        replace(backing, token=b"\x02" + backing.token[1:]),
        backing_key(1, generation=2),
    ):
        story.refused(story.new_create_key(backing=wrong), RotateKeyOnDemand(key, wrong))
    story.refused(story.new_create_key(key_id="fake"), story.new_create_key(key_id=key))


def judge_policies(story: Story) -> None:
    """Sets the default policy, equivalent policies, different policies and invalid documents."""
    root = f"arn:aws:iam::{ACCOUNT}:root"
    statement: dict[str, Any] = {"Effect": "Allow", "Principal": {"AWS": root}, "Action": "kms:*", "Resource": "*"}
    default: dict[str, Any] = {"Version": "2012-10-17", "Statement": [statement]}
    key = story.create_key(policy=default_policy(ACCOUNT, "aws")).key_id
    for document in (
        default,
        {**default, "Version": "2008-10-17", "Id": UNICODE, "Statement": {**statement, "Sid": "any"}},
        {**default, "Statement": [{**statement, "Principal": {"AWS": [ACCOUNT]}, "Action": ["KMS:*"]}]},
    ):
        text = msgspec.json.encode(document).decode()
        story.ok(PutKeyPolicy(key, text))
        story.ok(story.new_create_key(policy=text))
    story.ok(PutKeyPolicy(key, default_policy(ACCOUNT, "aws")))
    texts = [
        msgspec.json.encode(document).decode()
        for document in (
            {**default, "Version": "2020-01-01"},
            {**default, "More": 1},
            {**default, "Id": 1},
            {**default, "Statement": [statement, statement]},
            {**default, "Statement": [{**statement, "Sid": None}]},
            {**default, "Statement": [{**statement, "Condition": {}}]},
            {**default, "Statement": [{**statement, "Effect": "Deny"}]},
            {**default, "Statement": [{**statement, "Principal": "*"}]},
            {**default, "Statement": [{**statement, "Principal": {"AWS": root.replace(ACCOUNT, OTHER_ACCOUNT)}}]},
            {**default, "Statement": [{**statement, "Action": "kms:Encrypt"}]},
            {**default, "Statement": [{**statement, "Resource": "arn"}]},
            {"Version": "2012-10-17"},
        )
    ]
    texts += ["", "{", "[]", "1", '{"Statement": NaN}', '{"Statement": 1, "Statement": 1}']
    texts += ["[" * 17 + "]" * 17, '{"Statement": "[[[[[[[[[[[[[[[[[[\\""}', " " * 32_769, "ü" * 16_385]
    for text in texts:
        story.refused(PutKeyPolicy(key, text), story.new_create_key(policy=text))


def reach_limits_of_a_key(story: Story) -> None:
    """25 rotations on demand, 50 aliases."""
    full, free = story.create_key().key_id, story.create_key().key_id
    for _ in range(25):
        story.ok(RotateKeyOnDemand(full, story.next_backing_key()))
    story.refused(RotateKeyOnDemand(full, story.next_backing_key()))
    for number in range(50):
        story.ok(CreateAlias(f"alias/{number}", full))
    story.ok(CreateAlias("alias/free", free))
    story.refused(
        CreateAlias("alias/50", full),
        UpdateAlias("alias/free", full),
        CreateAlias("alias/7", free),
    )
    story.ok(UpdateAlias("alias/7", free))
    story.ok(UpdateAlias("alias/7", free))
    story.ok(DeleteAlias("alias/8"))
    story.refused(DeleteAlias("alias/8"))
    taken = story.key(free).current
    story.refused(RotateKeyOnDemand(free, NewBackingKey(taken.id, taken.token)))


def repeat_requests(story: Story) -> None:
    """Covers which requests are remembered, and for how long."""
    copy: dict[str, Any] = {"request_id": b"i" * 16, "params_hash": HASH}
    asked, key = story.running_time, story.create_key().key_id
    for body in (DisableKey(key), DisableKey(key), EnableKey(key)):
        story.ok(body, **copy)
    story.refused(DisableKey(key), request_id=b"i" * 16, params_hash=b"x" * 32)
    story.refused(DisableKey(key), caller=story.other, **copy)  # Its own requests, and not its key.
    refused: dict[str, Any] = {"request_id": b"r" * 16, "params_hash": HASH}
    story.refused(CancelKeyDeletion(key), EnableKey(key), **refused)
    story.ok(EnableKey(key), request_id=commands.NO_REQUEST_ID)
    again: dict[str, Any] = {"request_id": b"a" * 16, "params_hash": HASH}
    story.refused(RotateKeyOnDemand(key, None), **again)
    story.ok(RotateKeyOnDemand(key, story.next_backing_key()), **again)
    story.run_on(599)
    story.ok(EnableKey(key), asked=asked, **copy)
    story.run_on(2)
    story.refused(EnableKey(key), asked=asked, **copy)
    story.ok(EnableKey(key), **copy)
    for age in (-1, 30 * SECOND + 1):
        at = RunningTime(story.running_ns - age)
        story.refused(EnableKey(key), asked=at)
        story.refused(EnableKey(key), asked=at, request_id=commands.NO_REQUEST_ID)
    story.ok(EnableKey(key), asked=RunningTime(story.running_ns - 30 * SECOND))
    for number in range(100, 120):  # More principals than one Tick looks at.
        caller = story.new_account(number)
        story.create_key(caller=caller)
    for _ in range(4):
        story.run_on(300)
    story.lead(B)
    story.time, late = ClusterTime(story.time - 900 * SECOND), story.running_ns
    story.running_ns -= 50 * SECOND
    story.regions(Tick())  # A leader whose clocks are behind sets neither back.
    story.create_key()
    story.time, story.running_ns = ClusterTime(story.time + 900 * SECOND), late


def rotate_by_schedule(story: Story) -> None:
    keys = [story.create_key() for _ in range(3)]
    for key in keys:
        story.ok(EnableKeyRotation(key.key_id, 90))
    one, disabled, off = keys
    new = story.next_backing_key()
    rotate = RotateKeyAutomatically(one.key_id, one.current.id, new)
    story.regions_refused(rotate)
    story.run_on(90 * DAY_S)
    story.ok(DisableKey(disabled.key_id))
    story.ok(DisableKeyRotation(off.key_id))
    story.regions_refused(
        replace(rotate, key_id=NOBODY),
        replace(rotate, replaces=new.id),
        replace(rotate, backing=backing_key(1, generation=7)),
        replace(rotate, backing=replace(new, id=b"short")),
        replace(rotate, backing=replace(new, id=one.current.id)),
        replace(rotate, key_id=disabled.key_id, replaces=disabled.current.id),
        replace(rotate, key_id=off.key_id, replaces=off.current.id),
    )
    story.regions(rotate)
    story.regions_refused(rotate)
    story.ok(EnableKey(disabled.key_id))
    story.regions(replace(rotate, key_id=disabled.key_id, replaces=disabled.current.id))


def destroy_by_schedule(story: Story) -> None:
    """Held while time is in doubt: until an operator confirms it, or the region has run for a day."""
    for confirm in (True, False):
        key = story.create_key().key_id
        story.ok(CreateAlias("alias/doomed", key))
        story.ok(ScheduleKeyDeletion(key, 7))
        due = story.key(key).deletion_at
        assert due is not None
        complete = CompleteKeyDeletion(key, due)
        story.regions_refused(complete, replace(complete, key_id=NOBODY))
        story.run_on(7 * DAY_S - 3000)
        story.run_on(1800, running=False)  # Half an hour is nothing yet.
        story.run_on(3600, running=False)
        story.regions_refused(replace(complete, deletion_at=ClusterTime(due - 1)), complete)
        if confirm:
            story.ok(ConfirmTime())
        else:
            story.run_on(DAY_S - 1)
            story.regions_refused(complete)
            story.run_on(1)
        story.regions(complete)
        story.regions_refused(complete)
        story.refused(DeleteAlias("alias/doomed"), CancelKeyDeletion(key))
    kept = story.create_key().key_id
    story.ok(ScheduleKeyDeletion(kept, 7))
    story.ok(CancelKeyDeletion(kept))
    story.run_on(8 * DAY_S)
    story.regions_refused(CompleteKeyDeletion(kept, story.time))


def change_members(story: Story) -> None:
    """Join tokens, admissions, raft's memberships, removals, moves."""
    story.refused(BeginRemoveMember(A), BeginRemoveMember(F))
    token = IssueJoinToken(b"t" * 16, b"sealed", MemberRole.VOTER, "az-2")
    story.refused(
        replace(token, token_id=b"short"), replace(token, secret_sealed=bytes(16_385)), replace(token, az="no such")
    )
    story.ok(token)
    story.refused(token)
    admit = AdmitMember(token.token_id, new_member("node-b", "az-2"))
    story.regions_refused(
        *(replace(admit, member=member) for member in malformed_members("az-2")),
        replace(admit, token_id=b"u" * 16),
        replace(admit, member=new_member("node-b", "az-1")),
        replace(admit, member=new_member("node-b", "az-2", MemberRole.LEARNER)),
        replace(admit, member=new_member("node-a", "az-2")),
    )
    story.regions(admit, admit)
    story.regions_refused(
        replace(admit, member=new_member("node-c", "az-2")), replace(admit, member=replace(admit.member, wrap_key=b"w"))
    )
    late = story.issue("az-3")
    story.run_on(3600)
    story.regions_refused(AdmitMember(late, new_member("node-c", "az-3")))
    story.admit(
        new_member("node-c", "az-3"), new_member("node-d", "az-1"), new_member("node-e", "az-1", MemberRole.LEARNER)
    )
    story.regions_refused(AdmitMember(story.issue("az-1"), new_member("node-f", "az-1")))
    story.membership(Membership(voters=(A,), learners=(B, C, D, E)))
    story.membership(Membership(voters=(A, B, C), outgoing=(A,), learners=(D, E)))
    story.membership(Membership(voters=(A, B, C), learners=(D, E)))
    story.lead(B)
    story.regions(UpdateMemberAddresses(C, "p:1", "n:2", "a:3"))
    story.regions_refused(UpdateMemberAddresses(F, "p:1", "n:2", "a:3"), UpdateMemberAddresses(C, "x" * 321, "", ""))
    for node in (D, D, E):
        story.ok(BeginRemoveMember(node))
    story.membership(Membership(voters=(A, C), outgoing=(A, B, C), learners_next=(B,)))
    story.membership(Membership(voters=(A, C), learners=(B,)))
    story.refused(BeginRemoveMember(D))
    story.regions_refused(
        UpdateMemberAddresses(D, "p:1", "n:2", "a:3"),
        AdmitMember(story.issue("az-1"), new_member("node-d", "az-1")),
    )
    story.admit(new_member("node-f", "az-2"))
    story.ok(BeginRemoveMember(F))  # Before raft had it.
    story.membership(Membership(voters=(A, B, C, D)))


def withdraw_access_keys(story: Story) -> None:
    new = new_access_key("AKIASECOND0000000000", ACCOUNT, operator=True)
    story.refused(
        CreateAccessKey(replace(new, access_key_id="short")),
        CreateAccessKey(replace(new, account=AccountId("123"))),
        CreateAccessKey(replace(new, principal="")),
        CreateAccessKey(replace(new, secret_sealed=bytes(16_385))),
        DeactivateAccessKey("AKIANOBODY0000000000"),
        DeactivateAccessKey(OPERATOR_KEY),
    )
    story.ok(CreateAccessKey(new))
    story.refused(CreateAccessKey(new))
    gone, copy = story.new_account(2), {"request_id": b"i" * 16, "params_hash": HASH}
    key = story.create_key(caller=gone).key_id
    story.ok(DisableKey(key), caller=gone, **copy)
    story.ok(DeactivateAccessKey(gone.access_key_id))
    story.ok(DeactivateAccessKey(gone.access_key_id))
    for version in (1, 2):
        story.refused(DisableKey(key), caller=replace(gone, credential_version=version), **copy)
    first, story.caller = story.caller, replace(story.caller, access_key_id=new.access_key_id)
    story.ok(DeactivateAccessKey(first.access_key_id))
    story.refused(DeactivateAccessKey(new.access_key_id))
    story.refused(ConfirmTime(), caller=first)


def refuse_malformed_entries(story: Story) -> None:
    """Sends entries that no leader produces, and entries that another version might produce."""
    command = encode_command(EnableKey(NOBODY), story.caller, request_id=b"i" * 16, params_hash=HASH)
    at, ran = story.time, story.running_ns

    def changed(place: int, value: Any) -> bytes:
        members = msgspec.msgpack.decode(command)
        members[place] = value
        return msgspec.msgpack.encode(members)

    wrong = [
        b"",
        b"garbage",
        changed(0, 2),
        changed(1, bytes(15)),
        changed(3, bytes(33)),
        changed(4, -1),
        changed(4, commands.TIME_MAX + 1),
        changed(5, [99, NOBODY]),
        changed(5, [2]),
        changed(5, [2, NOBODY, "more"]),
        changed(5, [2, 7]),
        command.replace(NOBODY.encode(), b"\xff" * 36),
        command + b"\xc0",
        b"\xdc\x00\x06" + command[1:],
        b"\x91" * 200_000,
        bytes(commands.COMMAND_BYTES_MAX + 1),
    ]
    payloads = [stamp(each, at, ran) for each in wrong]
    payloads += [b"", b"short", b"\x02" + stamp(command, at, ran)[1:]]
    payloads += [struct.pack(">BQQ", 1, *times) + command for times in ((2**64 - 1, ran), (at, commands.TIME_MAX + 1))]
    for payload in payloads:
        assert story.apply_payload(payload).error_code is not None


def live_at_random(story: Story) -> None:
    """Three accounts change a few keys, with repeats, leaps of time and the region's own work in between."""
    chance = random.Random(94)
    callers = (story.caller, story.other, story.new_account(3))
    keys = [(story.create_key(caller=caller).key_id, caller) for caller in callers * 3]
    sent: list[tuple[CommandBody, dict[str, Any]]] = []
    for _ in range(600):
        what = chance.random()
        if what < 0.1:
            story.pass_time(chance.choice((1, 20, 200, 700, 5 * DAY_S, 50 * DAY_S)), running=chance.random() < 0.8)
            maintain(story)
        elif what < 0.2 and sent:
            body, how = chance.choice(sent[-20:])
            story.apply(body, **how)
        else:
            place = chance.randrange(len(keys))
            key, owner = keys[place]
            caller = owner if what < 0.9 else chance.choice(callers)
            body = chance.choice(
                (
                    *on_a_key(story, key),
                    EnableKey(key),
                    CancelKeyDeletion(key),
                    CreateAlias("alias/moves", key),
                    DeleteAlias("alias/moves"),
                    story.new_create_key(tags=(("a", "1"),)),
                )
            )
            request_id = bytes_of("random", len(story.entries), count=16)
            how = {"caller": caller, "request_id": request_id, "asked": story.running_time}
            story.apply(body, **how)
            sent.append((body, how))
            if isinstance(body, CreateKey):
                keys[place] = body.key_id, caller


def maintain(story: Story) -> None:
    """Runs the leader's maintenance of keys that are due."""
    story.regions(Tick())
    for kind in DueKind:
        for row, _ in story.state.scan(Table.DUE, prefix=due_prefix(kind), limit=5):
            at, key_id = parse_due_row(row)
            if at > story.time:
                break
            story.apply(_due(story, kind, at, key_id), caller=story.region_speaks)


def _due(story: Story, kind: DueKind, at: ClusterTime, key_id: KeyId) -> CommandBody:
    if kind is DueKind.DELETION:
        return CompleteKeyDeletion(key_id, at)
    return RotateKeyAutomatically(key_id, story.key(key_id).current.id, story.next_backing_key())


def keep_keys_in_hsms(story: Story) -> None:
    """The life of a custom key store, which the second version brought."""
    story.regions_refused(ForgetHsmKeys("cks-1", ()))
    story.apply_payload(encode_version(2), EntryKind.VERSION)
    store = story.connected_store()
    key = story.create_store_key(store).key_id
    for body in on_a_key(story, key):
        story.apply(body)
    story.refused(
        new_store(2),
        new_store(1, name="another"),
        DeleteCustomKeyStore(store),
        DeregisterHsmCluster(CLUSTER),
        UpdateCustomKeyStore(store, None, None, b"sealed"),
    )
    story.ok(UpdateCustomKeyStore(store, UNICODE, None, None))
    for code in ConnectionErrorCode:
        story.ok(DisconnectCustomKeyStore(store))
        story.ok(ConnectCustomKeyStore(store))
        story.end_connecting(store, code)
    for body in on_a_key(story, key):
        story.apply(body)
    story.refused(ConnectCustomKeyStore(store), story.new_store_key(store))
    story.ok(DisconnectCustomKeyStore(store))
    story.apply(ScheduleKeyDeletion(key, 7))
    for _ in range(7):
        story.run_on(DAY_S)
    deletion_at = story.key(key).deletion_at
    assert deletion_at is not None
    story.regions(CompleteKeyDeletion(key, deletion_at))
    story.ok(DeleteCustomKeyStore(store))
    story.regions(ForgetHsmKeys(store, (hsm_key_name(key),)))
    story.ok(DeregisterHsmCluster(CLUSTER))


def remember_too_much(story: Story) -> None:
    """Plants principals with more requests than a recording can hold. Only the oldest have rows, and none expires."""
    for number, count in ((4, REMEMBERED_MAX), (5, REMEMBERED_FREELY + 3)):
        caller = story.new_account(number)
        hashed, young = principal_row(caller.principal), number == 4
        expires = RunningTime(story.running_time + (600 if young else 400) * SECOND)
        story.plant(Table.PRINCIPALS, hashed, PrincipalRecord(0, count))
        for sequence in range(8):
            request_id = bytes_of(number, sequence, count=16)
            story.plant(
                Table.REQUEST_ORDER, request_order_row(hashed, sequence), RequestOrderRecord(request_id, expires)
            )
            story.plant(Table.REQUESTS, request_row(hashed, request_id), RequestRecord(HASH, b"", expires, sequence))
        for _ in range(3):
            story.apply(story.new_create_key(), caller=caller)
        story.regions(Tick())
