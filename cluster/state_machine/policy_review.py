"""Lists the stored policies that a region would no longer accept, for `status`.

From version 4 on, a background scan (`CountKeys`) reviews every policy once, and `note_write` updates the findings.
A user or role can also exceed the budget through its groups and managed policies. A write to one of those affects more
principals than a command could check, so it only schedules a *recheck*: a scan of the account's users and roles.

In version 3, the survey in `row_charges.py` lists keys, users and roles that are over that version's budget.
"""

from collections.abc import Iterator
from functools import partial
from typing import Final, NamedTuple

from msgspec.structs import replace

from keycluster.cluster import features
from keycluster.cluster.authorisation.principal_policies import IdentityPolicies, load_identity_policies
from keycluster.cluster.policies.budget import Budget
from keycluster.cluster.schema.iam.groups import GroupRecord
from keycluster.cluster.schema.iam.identities import RoleRecord, UserRecord
from keycluster.cluster.schema.records import (
    Record,
    StateReader,
    StateWriter,
    Table,
    account_of_row,
    decode_record,
    load,
    store,
)
from keycluster.cluster.schema.region.records import RegionRecord
from keycluster.cluster.state_machine.iam.policy_holders import find_holder_by_id
from keycluster.cluster.state_machine.policy_checks import (
    BATCH_STEPS,
    HOLDERS,
    REVIEWED_TABLES,
    ROW_BYTE_STEPS,
    ROW_STEPS,
    PolicyChecker,
    PolicyFindingRecord,
    holder_in,
)

_RECHECKED: Final = (Table.COSTLY_POLICIES, Table.USERS, Table.ROLES)
_PROGRESS_ROW: Final = b"policies"
_RECHECK: Final = b"recheck"
"""The prefix of the row with a recheck's progress. The account follows."""
_TOGETHER: Final = b"\xff"
"""The prefix of the findings about all policies of a principal. The account and the unique id follow."""
_SCAN_ROWS: Final = 32


class PolicyReviewRecord(Record, frozen=True):
    """The progress of the first scan, or of a recheck."""

    stage: int = 0  # An index into the scan's tables, or their number if it is complete.
    after: bytes | None = None  # Once the first scan is complete, its row has the recheck that ran last.
    is_stale: bool = False  # Whether a recheck must be repeated.


def review_row(state: StateWriter, region: RegionRecord, table: int, key: bytes, row: bytes | None) -> None:
    """Updates the finding about the policies in a row, which is None if it is deleted."""
    _set(state, _finding_row(table, key), None if row is None else _checker(region).row(table, key, row))


def note_write(state: StateWriter, region: RegionRecord, table: int, key: bytes, new: bytes | None) -> None:
    """Updates the findings before a row is written, or deleted if `new` is None."""
    if table not in REVIEWED_TABLES:
        return
    if region.version < features.POLICY_REVIEW.since or table == Table.KEYS:  # These can only lose a finding.
        is_listed = state.get(Table.COSTLY_POLICIES, _finding_row(table, key)) is not None
        if is_listed and (new is None or _checker(region).row(table, key, new) is None):
            _set(state, _finding_row(table, key), None)
        return
    before, after = _policies_in(table, state.get(table, key)), _policies_in(table, new)
    if before.own != after.own:
        review_row(state, region, table, key, new)
    is_shared = table in (Table.GROUPS, Table.POLICY_DOCUMENTS) and before.own and after.own
    if before != after and (is_shared or before.references or after.references):
        row = _RECHECK + account_of_row(key).encode()
        progress = _progress(state, row)  # Restarting it would let frequent writes keep it from finishing.
        store(state, Table.SURVEY, row, replace(progress, is_stale=progress.after is not None))


class _Policies(NamedTuple):
    """The parts of a row that findings depend on."""

    own: object
    references: tuple[object, ...] = ()
    """Its managed policies, boundary and groups, if it has any."""


def _policies_in(table: int, row: bytes | None) -> _Policies:
    if row is None or table not in HOLDERS:
        return _Policies(row)
    holder = holder_in(table, row)
    own = holder.path, holder.name, holder.policies, isinstance(holder, RoleRecord) and holder.trust_policy
    boundary = not isinstance(holder, GroupRecord) and holder.boundary
    return _Policies(
        own, tuple(filter(None, (holder.attached, boundary, isinstance(holder, UserRecord) and holder.groups)))
    )


def review_batch(state: StateWriter, region: RegionRecord) -> None:
    """Continues the first scan or, after it, one recheck for about `BATCH_STEPS`. Accounts take turns."""
    if region.version < features.POLICY_REVIEW.since:
        return
    first = _progress(state)
    if not is_reviewed(state):
        store(state, Table.SURVEY, _PROGRESS_ROW, _scan(state, region, first, REVIEWED_TABLES, b""))
        return
    rechecks = partial(state.scan, Table.SURVEY, prefix=_RECHECK, limit=1)
    for row, _ in rechecks(after=first.after) or rechecks():
        store(state, Table.SURVEY, _PROGRESS_ROW, replace(first, after=row))
        progress = _scan(state, region, _progress(state, row), _RECHECKED, row.removeprefix(_RECHECK))
        if progress.stage < len(_RECHECKED):
            store(state, Table.SURVEY, row, progress)
        elif progress.is_stale:
            store(state, Table.SURVEY, row, PolicyReviewRecord())
        else:
            state.delete(Table.SURVEY, row)


def _scan(
    state: StateWriter, region: RegionRecord, progress: PolicyReviewRecord, tables: tuple[Table, ...], account: bytes
) -> PolicyReviewRecord:
    """Reviews a batch of the account's rows, or of everybody's if it is empty. Returns the new progress."""
    checker = _checker(region)
    after = progress.after
    for stage, table in enumerate(tables[progress.stage :], progress.stage):
        prefix = _TOGETHER + account if table == Table.COSTLY_POLICIES else account
        for scanned in scan_table(state, table, prefix=prefix, after=after):
            if table == Table.COSTLY_POLICIES:
                unique_id = scanned.key.removeprefix(prefix).decode()
                if find_holder_by_id(state, account_of_row(account), unique_id) is None:
                    _set(state, scanned.key, None)
            else:
                for listed, finding in scanned.findings(checker, is_recheck=bool(account)):
                    _set(state, listed, finding)
            checker.steps += ROW_STEPS + ROW_BYTE_STEPS * len(scanned.row)
            if checker.steps >= BATCH_STEPS:
                return replace(progress, stage=stage, after=scanned.key)
        after = None
    return replace(progress, stage=len(tables), after=None)


class ScannedRow(NamedTuple):
    """A row and, for a user or role, all of its policies. Checking it reads no state, so it can run in a thread."""

    table: int
    key: bytes
    row: bytes
    principal: tuple[UserRecord | RoleRecord, IdentityPolicies] | None

    def findings(
        self, checker: PolicyChecker, *, is_recheck: bool = False
    ) -> Iterator[tuple[bytes, PolicyFindingRecord | None]]:
        """Yields each check's key in `COSTLY_POLICIES` and its finding, which is None if the policies pass."""
        if not is_recheck:  # After the first scan, `note_write` keeps this finding current.
            yield _finding_row(self.table, self.key), checker.row(self.table, self.key, self.row)
        if self.principal is not None:
            holder, policies = self.principal
            yield _TOGETHER + f"{holder.account}{holder.unique_id}".encode(), checker.principal(holder, policies)


def scan_table(state: StateReader, table: int, *, prefix: bytes = b"", after: bytes | None) -> Iterator[ScannedRow]:
    """Loads a table's rows lazily, in order of key."""
    while rows := state.scan(table, prefix=prefix, after=after, limit=_SCAN_ROWS):
        for key, row in rows:
            principal = None
            if table in HOLDERS and isinstance(holder := holder_in(table, row), UserRecord | RoleRecord):
                principal = holder, load_identity_policies(state, holder)
            yield ScannedRow(table, key, row, principal)
        after = rows[-1][0]


def _checker(region: RegionRecord) -> PolicyChecker:
    return PolicyChecker(region, Budget(region.version))


def _finding_row(table: int, key: bytes) -> bytes:
    return bytes((table,)) + key


def _set(state: StateWriter, listed: bytes, finding: PolicyFindingRecord | None) -> None:
    if finding == load(state, Table.COSTLY_POLICIES, listed, PolicyFindingRecord):
        return
    if finding is None:
        state.delete(Table.COSTLY_POLICIES, listed)
    else:
        store(state, Table.COSTLY_POLICIES, listed, finding)


def _progress(state: StateReader, row: bytes = _PROGRESS_ROW) -> PolicyReviewRecord:
    return load(state, Table.SURVEY, row, PolicyReviewRecord) or PolicyReviewRecord()


def is_reviewed(state: StateReader) -> bool:
    """Whether the first scan is complete."""
    return _progress(state).stage >= len(REVIEWED_TABLES)


def is_partly_reviewed(state: StateReader) -> bool:
    """Whether the first scan has begun, and hasn't seen every policy yet."""
    return _progress(state).after is not None and not is_reviewed(state)


def needs_recheck(state: StateReader) -> bool:
    return bool(state.scan(Table.SURVEY, prefix=_RECHECK, limit=1))


def policy_findings(state: StateReader, *, limit: int) -> list[PolicyFindingRecord]:
    return [decode_record(row, PolicyFindingRecord) for _, row in state.scan(Table.COSTLY_POLICIES, limit=limit)]
