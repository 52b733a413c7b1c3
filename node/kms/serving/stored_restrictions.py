"""Tracks the stored policies with void restrictions, for `doctor` and `status` (safety rule 5).

Earlier releases stored such policies, and recoveries and replicas may bring them back. The replicated state has no
index of them, because `apply` must not make the check. So a node scans all policies at start-up, and after that only
the rows that were written.
"""

from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from heapq import nsmallest
from itertools import batched
from typing import Final, NamedTuple, override

import trio

from keycluster.cluster.authorisation.resolve import key_arn
from keycluster.cluster.authorisation.stored_policies import is_cheap_to_read
from keycluster.cluster.authorisation.void_restrictions import may_restrict, void_restrictions
from keycluster.cluster.environment import Helpers
from keycluster.cluster.policies import PolicyKind
from keycluster.cluster.schema.accounts.guardrail import GuardrailRecord
from keycluster.cluster.schema.iam.identities import RoleRecord
from keycluster.cluster.schema.iam.managed_policies import DocumentRecord
from keycluster.cluster.schema.keys.records import KeyRecord
from keycluster.cluster.schema.records import StateReader, Table, decode_record
from keycluster.cluster.schema.region.records import RegionRecord, load_region
from keycluster.cluster.state_machine.iam.targets import holder_arn
from keycluster.cluster.state_machine.policy_checks import REVIEWED_TABLES, holder_in
from keycluster.cluster.wire.admin import NodeWarning
from keycluster.node.common.concurrency.pacing import PAUSE_FACTOR, PAUSE_S_MAX, pause_scan, scan_page
from keycluster.node.common.concurrency.row_monitor import RowMonitor

UNCHECKED: Final = "unchecked"
PAGE_ROWS: Final = 32
NAMED_MAX: Final = 50

_TABLES: Final = frozenset(map(int, (*REVIEWED_TABLES, Table.GUARDRAIL)))
_Row = tuple[int, bytes]


class _StoredPolicy(NamedTuple):
    row: _Row
    title: str
    text: str
    kind: PolicyKind


class RestrictionMonitor(RowMonitor[_Row]):
    """`run` keeps the warnings up to date."""

    def __init__(self, view: StateReader, helpers: Helpers) -> None:
        super().__init__()
        self._view = view
        self._helpers = helpers
        self._found: dict[_Row, list[str]] = {}
        self._has_scanned = False

    def invalidate(self, touched: Iterable[_Row]) -> None:
        self._note_written(row for row in touched if row[0] in _TABLES)

    def warnings(self) -> Iterator[NodeWarning]:
        texts = [text for row in nsmallest(NAMED_MAX + 1, self._found) for text in self._found[row]]
        yield from (NodeWarning(about="policy", text=text) for text in texts[:NAMED_MAX])
        if len(texts) > NAMED_MAX:
            text = "more policies have restrictions that never apply: they will be listed once these are fixed"
            yield NodeWarning(about="policy", text=text)
        if not self._has_scanned:
            text = "the node has just started, and is still checking the stored policies"
            yield NodeWarning(about="policy", kind=UNCHECKED, text=text)

    @override
    async def _scan(self) -> None:
        await self._recheck(self._found)  # Some may have been deleted.
        for table in sorted(_TABLES):
            after: bytes | None = None
            while True:
                with scan_page():
                    page = self._view.scan(table, after=after, limit=PAGE_ROWS)
                await self._check([((table, key), value) for key, value in page])
                if len(page) < PAGE_ROWS:
                    break
                after = page[-1][0]
                await self._pause()
        self._has_scanned = True

    @override
    async def _recheck(self, rows: Iterable[_Row]) -> None:
        for batch in batched(sorted(rows), PAGE_ROWS):
            with scan_page():
                page = [(row, self._view.get(*row)) for row in batch]
            await self._check(page)
            await self._pause()

    async def _pause(self) -> None:
        await trio.lowlevel.checkpoint()
        await pause_scan()

    async def _check(self, page: Sequence[tuple[_Row, bytes | None]]) -> None:
        with scan_page():
            region = load_region(self._view)
            stored = (one for row, value in page if region and value for one in _policies(region, row, value))
            policies = [one for one in stored if may_restrict(one.text)]
            is_cheap = is_cheap_to_read("".join(one.text for one in policies))
            found = _findings(policies) if is_cheap else {}
        if not is_cheap:
            began = trio.current_time()
            found = await self._helpers.compute(partial(_findings, policies))
            await trio.sleep(min(PAUSE_FACTOR * (trio.current_time() - began), PAUSE_S_MAX))  # It held the GIL.
        for row, _ in page:
            self._found.pop(row, None)
        self._found |= found


def _policies(region: RegionRecord, row: _Row, value: bytes) -> Iterator[_StoredPolicy]:
    table, stored = row[0], partial(_StoredPolicy, row)
    if table == Table.KEYS:
        key = decode_record(value, KeyRecord)
        if key.policy:
            yield stored(f"the policy of {key_arn(region, key.account, key.key_id)}", key.policy, PolicyKind.KEY)
    elif table == Table.GUARDRAIL:
        yield stored("the guardrail", decode_record(value, GuardrailRecord).policy, PolicyKind.IDENTITY)
    elif table == Table.POLICY_DOCUMENTS:
        managed = decode_record(value, DocumentRecord)
        yield stored(managed.arn, managed.document, PolicyKind.IDENTITY)
    else:
        holder = holder_in(table, value)
        arn = holder_arn(region.partition, holder)
        if isinstance(holder, RoleRecord):
            yield stored(f"the trust policy of {arn}", holder.trust_policy, PolicyKind.TRUST)
        yield from (stored(f"policy {one.name} of {arn}", one.document, PolicyKind.IDENTITY) for one in holder.policies)


def _findings(policies: Iterable[_StoredPolicy]) -> dict[_Row, list[str]]:
    found: dict[_Row, list[str]] = {}
    for policy in policies:
        for first in void_restrictions(policy.text, policy.kind)[:1]:
            text = f"{policy.title} has a restriction that doesn't work as written. {first.message}"
            found.setdefault(policy.row, []).append(text)
    return found
