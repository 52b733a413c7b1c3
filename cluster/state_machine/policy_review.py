"""Lists the stored policies that a region would no longer accept, for `status`.

From version 4 on, a background scan (`CountKeys`) reviews every policy once, and `note_write` updates the findings.
A user or role can also exceed the budget through its groups and managed policies. A write to one of those affects more
principals than a command could check, so it only schedules another scan of the principals that are listed.

In version 3, the survey in `row_charges.py` lists keys, users and roles that are over the budget.
"""

from collections.abc import Iterator
from typing import Annotated, Final

from msgspec.structs import replace

from keycluster.cluster.authorisation.assuming import trust_policy_of
from keycluster.cluster.authorisation.policy import policy_of
from keycluster.cluster.authorisation.principal_policies import load_identity_policies
from keycluster.cluster.authorisation.principals import compile_subject
from keycluster.cluster.authorisation.resolve import key_arn
from keycluster.cluster.authorisation.stored_policies import identity_policies, is_over_budget
from keycluster.cluster.policies import Policy, root
from keycluster.cluster.policies.budget import POLICY_STEPS_MAX, READ_STEPS_MAX, Budget
from keycluster.cluster.policies.trust import trust_problem
from keycluster.cluster.schema.groups import GroupRecord
from keycluster.cluster.schema.identities import PolicyRecord, RoleRecord, UserRecord
from keycluster.cluster.schema.managed_policies import DocumentRecord
from keycluster.cluster.schema.records import (
    KeyRecord,
    Record,
    RegionRecord,
    StateReader,
    StateWriter,
    Table,
    decode_record,
    load,
    store,
)
from keycluster.cluster.state_machine.iam_targets import Holder, holder_arn
from keycluster.cluster.state_machine.policy_holders import find_holder_by_id
from keycluster.cluster.types import AccountId
from keycluster.cluster.versions import Since

SINCE: Final = 4
BATCH_STEPS: Final = 2 * READ_STEPS_MAX
"""The work after which one batch of the scan ends."""
ROW_STEPS: Final = 20_000
ROW_BYTE_STEPS: Final = 10

REVIEWED_TABLES: Final = (Table.KEYS, Table.USERS, Table.ROLES, Table.GROUPS, Table.POLICY_DOCUMENTS)
_SCANNED: Final = (*REVIEWED_TABLES, Table.COSTLY_POLICIES)
_HOLDERS: Final[dict[int, type[Holder]]] = {Table.USERS: UserRecord, Table.ROLES: RoleRecord, Table.GROUPS: GroupRecord}
_PROGRESS_ROW: Final = b"policies"
_TOGETHER: Final = b"\xff"
"""The prefix of the findings about all policies of a principal. The account and the unique id follow."""
_ACCOUNT_BYTES: Final = 12
_SCAN_ROWS: Final = 32


class PolicyFindingRecord(Record, frozen=True):
    """A key, user, role, group or managed policy whose policies are over the step budget or unsafe."""

    arn: str
    is_over_budget: Annotated[bool, Since(4)] = True
    trust_problem: Annotated[str, Since(4)] = ""


class PolicyReviewRecord(Record, frozen=True):
    """The progress of the scan."""

    stage: int = 0  # An index into `_SCANNED`, or its length if the scan is complete.
    after: bytes | None = None
    is_stale: bool = False  # Whether the last stage must be repeated.


class Review:
    """Reviews rows, and adds up the work in steps."""

    def __init__(self, state: StateWriter, region: RegionRecord) -> None:
        self._state, self._region, self._budget = state, region, Budget(region.version)
        self.steps = 0

    def row(self, table: int, key: bytes, row: bytes | None) -> None:
        """Updates the finding about the policies in a row, which is None if it is deleted."""
        self._set(_finding_row(table, key), None if row is None else self._finding(table, key, row))

    def _finding(self, table: int, key: bytes, row: bytes) -> PolicyFindingRecord | None:
        region, budget, problem = self._region, self._budget, ""
        own: tuple[Policy, ...] = ()
        inline: tuple[Policy, ...] = ()
        if table == Table.KEYS:
            record = decode_record(row, KeyRecord)
            arn = key_arn(region, record.account, record.key_id)
            own = () if record.policy is None else (policy_of(record, region.partition, budget),)
        elif table == Table.POLICY_DOCUMENTS:
            managed = decode_record(row, DocumentRecord)
            arn = managed.arn
            own = identity_policies(key[:_ACCOUNT_BYTES].decode(), [PolicyRecord(arn, managed.document)], budget)
        else:
            holder = _holder(table, row)
            arn, inline = (
                holder_arn(region.partition, holder),
                identity_policies(holder.account, holder.policies, budget),
            )
            if isinstance(holder, RoleRecord):
                own = (trust_policy_of(holder, budget),)
                problem = trust_problem(own[0].document) if region.version >= SINCE else ""
        self.steps += sum(policy.read_steps for policy in (*own, *inline))
        is_over = is_over_budget(*own) or is_over_budget(*inline)
        return PolicyFindingRecord(arn, is_over, problem) if is_over or problem else None

    def principal(self, listed: bytes, holder: Holder | None) -> None:
        """Updates the finding about a user's or role's own, group and managed policies together."""
        finding = None
        if isinstance(holder, UserRecord | RoleRecord):
            records = load_identity_policies(self._state, holder)
            if records.shared or records.boundary:
                subject = compile_subject(root(holder.account), records, budget=self._budget)
                parts = (subject.policies, *(limit.policies for limit in subject.limits))
                self.steps += BATCH_STEPS if subject.barred else sum(one.read_steps for part in parts for one in part)
                if subject.barred or any(sum(one.steps for one in part) > POLICY_STEPS_MAX for part in parts):
                    finding = PolicyFindingRecord(holder_arn(self._region.partition, holder))
        self._set(listed, finding)

    def _set(self, listed: bytes, finding: PolicyFindingRecord | None) -> None:
        if finding == load(self._state, Table.COSTLY_POLICIES, listed, PolicyFindingRecord):
            return
        if finding is None:
            self._state.delete(Table.COSTLY_POLICIES, listed)
        else:
            store(self._state, Table.COSTLY_POLICIES, listed, finding)

    def drop_if_fixed(self, table: int, key: bytes, row: bytes | None) -> None:
        if row is None or self._finding(table, key, row) is None:
            self._set(_finding_row(table, key), None)


def _finding_row(table: int, key: bytes) -> bytes:
    return bytes((table,)) + key


def _holder(table: int, row: bytes) -> Holder:
    return decode_record(row, _HOLDERS[table])


def _policies_in(table: int, row: bytes | None) -> object:
    """Returns the part of a row that its finding depends on."""
    if row is None or table not in _HOLDERS:
        return row
    holder = _holder(table, row)
    return holder.path, holder.name, holder.policies, isinstance(holder, RoleRecord) and holder.trust_policy


def note_write(state: StateWriter, region: RegionRecord, table: int, key: bytes, new: bytes | None) -> None:
    """Updates the findings before a row of `REVIEWED_TABLES` is written, or deleted if `new` is None."""
    if region.version < SINCE or table == Table.KEYS:  # These can only lose a finding.
        if state.get(Table.COSTLY_POLICIES, _finding_row(table, key)) is not None:
            Review(state, region).drop_if_fixed(table, key, new)
        return
    if _policies_in(table, new) != _policies_in(table, state.get(table, key)):
        Review(state, region).row(table, key, new)
    if state.scan(Table.COSTLY_POLICIES, prefix=_TOGETHER + key[:_ACCOUNT_BYTES], limit=1):
        store(state, Table.SURVEY, _PROGRESS_ROW, replace(_progress(state), is_stale=True))


def review_batch(state: StateWriter, region: RegionRecord) -> None:
    """Continues the scan for about `BATCH_STEPS`."""
    if region.version < SINCE or is_reviewed(state):
        return
    progress, review = _progress(state), Review(state, region)
    if progress.stage == len(_SCANNED):
        progress = PolicyReviewRecord(len(REVIEWED_TABLES))
    for stage, key, row in _rows_after(state, progress):
        table = _SCANNED[stage]
        if table == Table.COSTLY_POLICIES:
            name = key.removeprefix(_TOGETHER).decode()
            review.principal(key, find_holder_by_id(state, AccountId(name[:_ACCOUNT_BYTES]), name[_ACCOUNT_BYTES:]))
        else:
            review.row(table, key, row)
        if table in _HOLDERS:
            holder = _holder(table, row)
            review.principal(_TOGETHER + f"{holder.account}{holder.unique_id}".encode(), holder)
        review.steps += ROW_STEPS + ROW_BYTE_STEPS * len(row)
        if review.steps >= BATCH_STEPS:
            store(state, Table.SURVEY, _PROGRESS_ROW, replace(progress, stage=stage, after=key))
            return
    store(state, Table.SURVEY, _PROGRESS_ROW, replace(progress, stage=len(_SCANNED), after=None))


def _rows_after(state: StateReader, progress: PolicyReviewRecord) -> Iterator[tuple[int, bytes, bytes]]:
    after = progress.after
    for stage, table in enumerate(_SCANNED[progress.stage :], progress.stage):
        prefix = _TOGETHER if table == Table.COSTLY_POLICIES else b""
        while rows := state.scan(table, prefix=prefix, after=after, limit=_SCAN_ROWS):
            yield from ((stage, key, row) for key, row in rows)
            after = rows[-1][0]
        after = None


def _progress(state: StateReader) -> PolicyReviewRecord:
    return load(state, Table.SURVEY, _PROGRESS_ROW, PolicyReviewRecord) or PolicyReviewRecord()


def is_reviewed(state: StateReader) -> bool:
    """Whether the scan has nothing left to do."""
    return _progress(state) == PolicyReviewRecord(len(_SCANNED))


def is_partly_reviewed(state: StateReader) -> bool:
    """Whether the scan has begun, and hasn't seen every policy yet."""
    progress = _progress(state)
    return progress.after is not None and progress.stage < len(REVIEWED_TABLES)


def policy_findings(state: StateReader, *, limit: int) -> list[PolicyFindingRecord]:
    return [decode_record(row, PolicyFindingRecord) for _, row in state.scan(Table.COSTLY_POLICIES, limit=limit)]
