"""Every write gets an audit record, from the node that served it or else from the leader."""

from typing import Any

import msgspec
import pytest
import trio

from keycluster.cluster.raft.messages import EntryKind, encode_version
from keycluster.cluster.schema.audit.journal import ForgetChanges
from keycluster.cluster.schema.commands import Outcome
from keycluster.cluster.schema.records import Table
from keycluster.cluster.state_machine.audit.journal import FORGOTTEN_MAX
from keycluster.cluster.types import NodeId
from keycluster.cluster.versions import KNOWN
from keycluster.cluster.wire.errors import ThrottlingException
from keycluster.node.kms.audit import write_auditor
from keycluster.node.kms.audit.record import AuditRecord
from keycluster.node.kms.audit.recorder import AuditRecorder
from keycluster.node.kms.audit.spool import RecordNotDurable
from keycluster.node.kms.audit.write_auditor import STAND_IN_AFTER_S, WriteAuditor
from tests.support.applying_context import ApplyingContext
from tests.support.node.kms.serving.api.region import KeptAtOnce


class JournalRegion(ApplyingContext):
    """A region with the journal and one node's write auditor."""

    def __init__(self) -> None:
        super().__init__()
        self.machine.apply_payload(encode_version(KNOWN.newest), EntryKind.VERSION)
        self.spool = KeptAtOnce()
        trail = AuditRecorder(self.spool, cluster_time=self.consensus.cluster_time)  # type: ignore[arg-type]
        self.changes = WriteAuditor(node=self.context.node, consensus=self.consensus, trail=trail)

    def change(self, **members: Any) -> bytes:
        """Makes a key. Returns its event id."""
        before = set(self.events())
        self.create_key(**members)
        [event] = set(self.events()) - before
        return event

    def events(self) -> list[bytes]:
        return [event for event, _ in self.machine.state.scan(Table.CHANGES, limit=1_000)]

    def reports(self) -> list[list[bytes]]:
        return [list(body.events) for body in self.consensus.proposed if isinstance(body, ForgetChanges)]

    async def look(self) -> list[AuditRecord]:
        """Runs one poll and returns the records that it writes."""
        noted = len(self.spool.records)
        await self.changes.look()
        return self.spool.records[noted:]


async def test_answered_change_has_one_record(autojump_clock: Any) -> None:
    """The serving node confirms its record, so no other node writes one."""
    region = JournalRegion()
    await region.look()
    event = region.change()
    region.changes.recorded(event)
    assert await region.look() == []
    assert region.events() == []
    await trio.sleep(STAND_IN_AFTER_S + 1)
    assert await region.look() == []


async def test_leader_records_what_nobody_did(autojump_clock: Any) -> None:
    """It writes one record, with the caller's request and the event id that the other node would have used."""
    region = JournalRegion()
    await region.look()
    event = region.change(description="for payments")
    assert await region.look() == []
    await trio.sleep(STAND_IN_AFTER_S + 1)
    [record] = await region.look()
    assert (record.event, record.operation, record.account) == (event, "CreateKey", region.machine.caller.account)
    assert "for payments" in record.parameters
    assert region.events() == []
    assert await region.look() == []


async def test_a_failing_spool_gets_one_record_of_a_write(autojump_clock: Any) -> None:
    async def kept() -> None:
        if region.spool.records:
            raise RecordNotDurable("the disk fails", trio.Event())

    region = JournalRegion()
    region.spool.kept = kept
    region.change()
    for _ in range(4):
        await region.look()
        await trio.sleep(STAND_IN_AFTER_S + 1)
    assert len(region.spool.records) == 1


async def test_followers_leave_that_to_the_leader(autojump_clock: Any) -> None:
    region = JournalRegion()
    await region.look()
    region.change()
    region.consensus.leader = NodeId("node-b")
    await region.look()
    await trio.sleep(STAND_IN_AFTER_S + 1)
    assert await region.look() == []
    assert len(region.events()) == 1


async def test_new_life_finds_what_is_left(autojump_clock: Any) -> None:
    """A node that has just started knows nothing of earlier writes."""
    region = JournalRegion()
    region.create_key()
    assert await region.look() == []
    await trio.sleep(STAND_IN_AFTER_S + 1)
    assert [record.operation for record in await region.look()] == ["CreateKey"]


async def test_report_that_fails_is_made_again(autojump_clock: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    region = JournalRegion()
    await region.look()
    region.changes.recorded(region.change())
    propose = region.consensus.propose

    async def refuse(command: bytes) -> Outcome:
        raise ThrottlingException("later")

    monkeypatch.setattr(region.consensus, "propose", refuse)
    await region.look()
    assert len(region.events()) == 1
    monkeypatch.setattr(region.consensus, "propose", propose)
    await region.look()
    assert region.events() == []
    assert isinstance(region.consensus.proposed[-1], ForgetChanges)


async def test_many_changes_are_reported_in_the_order_of_their_rows(autojump_clock: Any) -> None:
    region = JournalRegion()
    events = [region.change() for _ in range(FORGOTTEN_MAX + 3)]
    for event in events:
        region.changes.recorded(event)
    await region.look()
    assert region.events() == []
    assert region.reports() == [sorted(events)[:FORGOTTEN_MAX], sorted(events)[FORGOTTEN_MAX:]]


async def test_large_changes_take_several_reports(autojump_clock: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(write_auditor, "BYTES_AT_ONCE", 40_000)
    region = JournalRegion()
    for _ in range(5):
        region.changes.recorded(region.change(description=8_000 * "x"))
    await region.look()
    assert region.events() == []
    assert [len(report) for report in region.reports()] == [2, 2, 1]


async def test_call_that_changed_nothing_is_not_reported(autojump_clock: Any) -> None:
    region = JournalRegion()
    region.changes.recorded(bytes(16))
    await region.look()
    assert region.reports() == []


async def test_change_that_comes_during_a_look_has_one_record(autojump_clock: Any) -> None:
    """The scan may already have passed the write's row."""
    region = JournalRegion()
    for _ in range(3 * write_auditor.SCANNED):
        region.changes.recorded(region.change())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(region.look)
        for _ in range(20):
            await trio.lowlevel.checkpoint()
            region.changes.recorded(region.change())
    await region.look()
    assert region.events() == []
    assert region.spool.records == []


async def test_leader_does_not_record_again_what_it_reports_late(autojump_clock: Any) -> None:
    region = JournalRegion()
    reported, forgotten = region.change(), region.change()
    await region.look()
    await trio.sleep(STAND_IN_AFTER_S + 1)
    region.changes.recorded(reported)
    assert [record.event for record in await region.look()] == [forgotten]


async def test_record_of_a_change_shows_no_secret(autojump_clock: Any) -> None:
    """A command holds key tokens, sealed; its record mustn't."""
    region = JournalRegion()
    event = region.change()
    row = region.machine.state.get(Table.CHANGES, event)
    from keycluster.cluster.schema.audit.journal import ChangeRecord
    from keycluster.cluster.schema.records import decode_record

    region.changes._trail.note_change(event, decode_record(row, ChangeRecord))
    [record] = region.spool.records
    token = region.machine.key(record.resource.rpartition("/")[2]).current.token
    assert token not in msgspec.msgpack.encode(record)
