"""The order in which the driver performs a replica's actions, with stores that record their calls."""

from collections import deque
from collections.abc import Callable, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest
import trio
import trio.testing

from keycluster.cluster.consensus.replica import Replica, ReplicaPersist, ReplicaReady
from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.environment import Disk
from keycluster.cluster.raft.decisions import DecisionIndex
from keycluster.cluster.raft.messages import Entry, EntryKind, Membership, SnapshotMeta
from keycluster.cluster.raft.progress import ProgressState
from keycluster.cluster.raft.ready import IncomingChunk, SnapshotRead
from keycluster.cluster.schema.commands import Outcome
from keycluster.cluster.store.errors import SnapshotRefused
from keycluster.cluster.store.transaction import StateTx
from keycluster.cluster.types import MILLISECOND, SECOND, Instant, LogIndex, NodeId, Term, WallTime
from keycluster.node.kms.upkeep.consensus import raft_driver, snapshot_files
from keycluster.node.kms.upkeep.consensus.raft_driver import LogRetention, RaftDriver, Touched
from keycluster.node.kms.upkeep.consensus.store_executor import StoreExecutor
from keycluster.node.kms.upkeep.data_directory import Stores

N2, N3 = NodeId("n2"), NodeId("n3")
LONG_S = 4 * snapshot_files.FETCHED_S


def meta(index: int) -> SnapshotMeta:
    return SnapshotMeta(LogIndex(index), Term(1), Membership(voters=(NodeId("n1"),)), None)


def entry(index: int) -> Entry:
    return Entry(Term(1), LogIndex(index), EntryKind.COMMAND, b"")


class TrioClock:
    """A clock that reads trio's time."""

    def now(self) -> Instant:
        return Instant(int(trio.current_time() * SECOND))

    def wall(self) -> WallTime:
        return WallTime(self.now())

    def cpu_seconds(self) -> float:
        return 0.0


class Bench:
    """A driver between a scripted replica and stores that record their calls."""

    def __init__(self) -> None:
        self.events: list[str] = []
        self.held: set[str] = set()
        self._released = trio.Event()
        self._ready: deque[ReplicaReady] = deque()
        self.wakeup_ns = 20 * MILLISECOND
        self.ticks: list[float] = []
        self.first_index = 1
        self.risen_at = LogIndex(0)
        self.next_snapshot = 0
        self.has_room = True
        self.has_reader = False
        config = SimpleNamespace(election_ns=300 * MILLISECOND)
        self.core = SimpleNamespace(
            progress={}, retain_above=LogIndex(10**9), config=config, decisions=DecisionIndex(), commit_index=0
        )
        self.voting = SimpleNamespace(own=None)
        self.settled_index = self.applied_index = LogIndex(0)
        self.view = SimpleNamespace(applied_index=LogIndex(0), digest=b"", get=lambda table, key: None)
        stores = SimpleNamespace(
            log=self,
            state=self,
            outgoing=Path("out"),
            incoming=Path("in"),
            folder=Path(),
            keyring=Keyring("r", {1: bytes(32)}, 1),
        )  # Each fake below is one of the methods that the driver calls on them.
        self.driver = RaftDriver(
            replica=cast(Replica, self),
            stores=cast(Stores, stores),
            clock=TrioClock(),
            disk=cast(Disk, self),
            work=StoreExecutor(cast(Disk, self), Path()),
            apply_entry=lambda tx, applied: Outcome(),
            send=lambda peer, message: self.note(f"send to {peer}"),
            listener=self,
            need_version=lambda version: self.note(f"version {version}"),
        )

    def note(self, event: str) -> None:
        self.events.append(event)

    def hand_out(self, **what: object) -> None:
        """Sets the next result of `ready`, and wakes the driver."""
        self._ready.append(ReplicaReady(**what))  # type: ignore[arg-type]  # Passed through.
        self.driver.pump()

    def release(self, event: str) -> None:
        self.held.discard(event)
        self._released.set()
        self._released = trio.Event()

    # The disk: blocking work runs immediately, and completes when the test allows.

    async def run[T](self, work: Callable[[], T]) -> T:
        await trio.lowlevel.checkpoint()
        result = work()
        last = self.events[-1] if self.events else ""
        while last in self.held:
            await self._released.wait()
        return result

    def size(self, path: Path) -> int:
        return 4096

    def write_at(self, path: Path, offset: int, content: bytes) -> None:
        self.note(f"store chunk at {offset}")

    def read_at(self, path: Path, offset: int, count: int) -> bytes:
        self.note(f"read chunk at {offset}")
        return b"x" * count

    def remove(self, path: Path) -> None:
        self.note(f"remove {path}")

    # The stores

    def write(self, *, entries: Sequence[Entry], **rest: object) -> None:
        self.note(f"write {len(entries)}")

    def compact(self, upto: LogIndex) -> None:
        self.first_index = upto + 1
        if self.risen_at <= upto:
            self.risen_at = LogIndex(0)
        self.note(f"compact {upto}")

    def scrub(self) -> bool:
        self.note("scrub")
        return not self.has_reader

    def reset_to(self, snapshot: SnapshotMeta) -> None:
        self.note(f"reset to {snapshot.index}")

    def apply(self, entries: Sequence[Entry], apply_one: Callable[[StateTx, Entry], Outcome]) -> SimpleNamespace:
        self.note(f"apply {entries[0].index}..{entries[-1].index}")
        self._applying = entries[-1].index
        return SimpleNamespace(index=entries[-1].index, results=[Outcome()] * len(entries), touched=frozenset())

    def refresh(self) -> None:
        self.view.applied_index = self._applying
        self.note("refresh")

    def write_snapshot(self, path: Path) -> SnapshotMeta:
        self.next_snapshot += 1
        self.note(f"make snapshot {self.next_snapshot}")
        return meta(self.next_snapshot)

    def fits_copy(self, folder: Path) -> bool:
        return self.has_room

    def verify(self) -> None:
        self.note("look at the state")

    def install_snapshot(self, path: Path, snapshot: SnapshotMeta, *, accept: object) -> None:
        self.note(f"install {snapshot.index}")
        if snapshot.index == 13:
            raise SnapshotRefused(path, "unlucky")
        self._applying = snapshot.index

    # The replica

    def ready(self) -> ReplicaReady:
        return self._ready.popleft() if self._ready else ReplicaReady()

    def tick(self, now: Instant, wall: WallTime) -> None:
        self.ticks.append(trio.current_time())

    def next_wakeup(self, now: Instant) -> Instant:
        return Instant(now + self.wakeup_ns)

    def persisted(self, ticket: int, now: Instant) -> None:
        self.note(f"persisted {ticket}")

    def applied(self, index: LogIndex, now: Instant, **rest: object) -> None:
        self.note(f"applied {index}")

    def offer_snapshot(self, peer: NodeId, snapshot: SnapshotMeta, *, size: int, now: Instant) -> None:
        self.note(f"offer {snapshot.index} to {peer}")

    def snapshot_chunk_read(self, peer: NodeId, snapshot: SnapshotMeta, **rest: object) -> None:
        self.note(f"chunk for {peer}")

    def snapshot_read_failed(self, peer: NodeId, now: Instant) -> None:
        self.note(f"no chunk for {peer}")

    def snapshot_chunk_stored(self, snapshot: SnapshotMeta, *, offset_next: int, now: Instant) -> None:
        self.note(f"stored up to {offset_next}")

    def snapshot_installed(self, snapshot: SnapshotMeta, now: Instant, **rest: object) -> None:
        self.note(f"installed {snapshot.index}")

    def snapshot_refused(self, snapshot: SnapshotMeta, now: Instant) -> None:
        self.note(f"refused {snapshot.index}")

    # The listener

    def state_moved(self, entries: Sequence[Entry], outcomes: Sequence[Outcome | None], touched: Touched) -> None:
        self.note("caches dropped")

    async def snapshot_received(self) -> None:
        pass

    def state_replaced(self) -> None:
        self.note("all caches dropped")

    def stepped(self) -> None:
        pass


@pytest.fixture
async def bench(nursery: trio.Nursery) -> Bench:
    made = Bench()
    await nursery.start(made.driver.run)
    await trio.testing.wait_all_tasks_blocked()
    made.events.clear()  # The scrubs at start-up.
    return made


async def settle_down() -> None:
    await trio.testing.wait_all_tasks_blocked(0.0001)


def persist(ticket: int, *entries: Entry) -> ReplicaPersist:
    return ReplicaPersist(ticket, None, None, entries, None)


async def test_messages_leave_before_the_disk_is_waited_for(bench: Bench) -> None:
    """A leader's entries are on their way while its own log is written."""
    bench.held = {"write 1"}
    bench.hand_out(messages=[(N2, object())], persist=persist(1, entry(1)))
    await settle_down()
    assert bench.events == [f"send to {N2}", "write 1"]
    bench.hand_out(persist=persist(2, entry(2)))
    bench.hand_out(persist=persist(3, entry(3)))
    bench.release("write 1")
    await settle_down()
    assert bench.events[2:] == ["persisted 1", "write 2", "persisted 3"]  # The waiting writes share one commit.


async def test_applied_is_said_once_it_is_visible(bench: Bench) -> None:
    """L5: the order is disk, view and caches, then replica. Later entries go in their own transaction."""
    bench.hand_out(committed=[entry(1), entry(2)])
    await settle_down()
    assert bench.events == ["apply 1..2", "refresh", "caches dropped", "applied 2"]


async def test_a_snapshot_is_installed_after_all_that_was_to_be_written_and_applied(bench: Bench) -> None:
    """Entries written after the log was reset would not follow it."""
    bench.held = {"write 1"}
    bench.hand_out(persist=persist(1, entry(1)), committed=[entry(1)])
    await settle_down()
    bench.hand_out(persist=persist(2, entry(2), entry(3)))
    bench.hand_out(snapshot_install=meta(9))
    await settle_down()
    assert "install 9" not in bench.events
    bench.release("write 1")
    await settle_down()
    done = [event for event in bench.events if event.split()[0] in {"persisted", "applied", "install", "reset"}]
    assert done == ["applied 1", "persisted 1", "persisted 2", "install 9", "reset to 9"]
    assert bench.events[-6:-3] == ["refresh", "all caches dropped", "installed 9"]
    assert sorted(bench.events[-3:]) == ["remove in", "scrub", "scrub"]


async def test_the_stores_are_scrubbed_after_an_upgrade_is_compacted(bench: Bench) -> None:
    """This must not depend on a request made earlier, which a scrub before the compaction could have used up."""
    bench.risen_at = LogIndex(1)
    bench.hand_out(committed=[entry(1)])
    await settle_down()
    assert [event for event in bench.events if event in {"compact 1", "scrub"}] == ["compact 1", "scrub", "scrub"]


async def test_the_stores_are_scrubbed_at_start_up(nursery: trio.Nursery) -> None:
    """Start-up recovery may have reset the log, whose files then still hold the old entries."""
    bench = Bench()
    await nursery.start(bench.driver.run)
    await settle_down()
    assert bench.events == ["scrub", "scrub"]


async def test_a_scrub_that_a_reader_blocks_is_retried_in_an_idle_region(
    nursery: trio.Nursery, autojump_clock: trio.testing.MockClock
) -> None:
    """Retries stop after the first success, and don't compact the log."""
    bench = Bench()
    bench.has_reader, bench.view.applied_index = True, LogIndex(10**6)
    await nursery.start(bench.driver.run)
    await trio.sleep(1.5 * raft_driver.SCRUB_RETRY_S)
    assert bench.events == ["scrub"] * 4  # Two attempts on each store.
    bench.has_reader = False
    await trio.sleep(3 * raft_driver.SCRUB_RETRY_S)
    assert bench.events == ["scrub"] * 6


async def test_a_purge_that_waits_delays_no_scrub(bench: Bench) -> None:
    """Otherwise a warning would go on blaming a reader that has left. The purge is followed by its own scrub."""
    bench.core.retain_above = LogIndex(0)
    bench.driver.purge(LogIndex(1))
    await settle_down()
    assert bench.events == ["scrub", "scrub"]
    bench.core.retain_above = LogIndex(1)
    bench.hand_out(committed=[entry(1)])
    await settle_down()
    assert bench.events[-3:] == ["compact 1", "scrub", "scrub"]


async def test_a_refused_snapshot_leaves_the_log_alone(bench: Bench) -> None:
    """Its file goes, and the replica asks for another."""
    bench.hand_out(snapshot_install=meta(13))
    await settle_down()
    assert bench.events == ["install 13", "refused 13", "remove in"]


async def test_making_a_snapshot_holds_up_nothing(bench: Bench) -> None:
    """It blocks neither apply nor the log, and a repeated request doesn't create a second snapshot."""
    bench.held = {"make snapshot 1"}
    bench.hand_out(snapshots_wanted=[N2])
    await settle_down()
    bench.hand_out(snapshots_wanted=[N2], committed=[entry(1)], persist=persist(1, entry(2)))
    await settle_down()
    assert {"applied 1", "persisted 1"} <= set(bench.events)
    bench.release("make snapshot 1")
    await settle_down()
    assert [event for event in bench.events if "offer" in event or "make" in event] == [
        "make snapshot 1",
        f"offer 1 to {N2}",
    ]


async def test_a_snapshot_serves_all_who_want_one_while_it_joins_up(bench: Bench) -> None:
    """A member gets a new snapshot if it couldn't use the old one, or if the log no longer continues from it.

    The node then checks its own state, which may be the cause, but not repeatedly.
    """
    bench.hand_out(snapshots_wanted=[N2, N3])
    await settle_down()
    assert bench.events == ["make snapshot 1", f"offer 1 to {N2}", f"offer 1 to {N3}"]
    bench.hand_out(snapshots_wanted=[N2])
    await settle_down()
    assert bench.events[3:] == ["look at the state", "remove out", "make snapshot 2", f"offer 2 to {N2}"]
    bench.first_index = 100
    bench.hand_out(snapshots_wanted=[N3])
    await settle_down()
    assert bench.events[7:] == ["remove out", "make snapshot 3", f"offer 3 to {N3}"]
    bench.hand_out(snapshot_reads=[SnapshotRead(N2, meta(2), 0, 10), SnapshotRead(N3, meta(3), 0, 10)])
    await settle_down()
    assert bench.events[10:] == [f"no chunk for {N2}", "read chunk at 0", f"chunk for {N3}"]


async def test_no_snapshot_is_made_that_would_fill_the_disk(bench: Bench) -> None:
    """A returning member must not fill a healthy member's disk. It asks again later, when there may be space."""
    bench.has_room = False
    bench.hand_out(snapshots_wanted=[N2])
    await settle_down()
    assert bench.events == []
    bench.has_room = True
    bench.hand_out(snapshots_wanted=[N2])
    await settle_down()
    assert bench.events == ["make snapshot 1", f"offer 1 to {N2}"]


async def test_old_snapshot_does_not_take_the_space_of_the_next(bench: Bench) -> None:
    """No member can use it once the log has gone past it."""
    bench.hand_out(snapshots_wanted=[N2])
    await settle_down()
    bench.first_index, bench.has_room = 100, False
    bench.hand_out(snapshots_wanted=[N3])
    await settle_down()
    assert bench.events[2:] == ["remove out"]


async def test_log_is_kept_while_a_snapshot_is_made(bench: Bench) -> None:
    """A large snapshot takes long. Compacting the log meanwhile would make it useless, and the next one too."""
    bench.held = {"make snapshot 1"}
    bench.hand_out(snapshots_wanted=[N2])
    await settle_down()
    bench.driver.retention = LogRetention(kept=0, kept_longest=1000, slack=1)
    bench.hand_out(committed=[entry(1)])
    await settle_down()
    assert not [event for event in bench.events if "compact" in event]
    bench.release("make snapshot 1")
    bench.hand_out(committed=[entry(2)])
    await settle_down()
    assert "compact 2" in bench.events


async def test_a_snapshot_nobody_wants_is_erased(bench: Bench) -> None:
    """Old copies contain data that has since been deleted (security.md, 3). One that is being fetched stays."""
    wants = SimpleNamespace(state=ProgressState.SNAPSHOT, heard_at=TrioClock().now())
    bench.core.progress = {N2: wants}
    bench.hand_out(snapshots_wanted=[N2])
    bench.hand_out(committed=[entry(1)])
    await settle_down()
    assert "remove out" not in bench.events
    wants.state = ProgressState.REPLICATE
    bench.hand_out(committed=[entry(2)])
    await settle_down()
    assert "remove out" in bench.events
    bench.hand_out(snapshot_reads=[SnapshotRead(N2, meta(1), 0, 10)])
    await settle_down()
    assert bench.events[-1] == f"no chunk for {N2}"


async def test_chunks_are_stored_one_after_the_other(bench: Bench) -> None:
    """Each chunk is acknowledged once it is stored. A snapshot that is being received isn't erased."""
    for offset in (0, 4):
        chunk = IncomingChunk(meta(9), 8, offset, b"data", done=False)
        bench.hand_out(snapshot_chunk=chunk)
        await settle_down()
        bench.hand_out(committed=[entry(1)])
        await settle_down()
    assert [event for event in bench.events if "chunk" in event or "up to" in event or "remove" in event] == [
        *("store chunk at 0", "stored up to 4", "store chunk at 4", "stored up to 8"),
    ]


async def test_a_transfer_that_entries_overtook_leaves_no_copy(bench: Bench) -> None:
    """Another leader still had the entries, so the member abandons the snapshot."""
    bench.hand_out(snapshot_chunk=IncomingChunk(meta(9), 8, 0, b"data", done=False))
    bench.hand_out(committed=[entry(8)])
    await settle_down()
    assert "remove in" not in bench.events
    bench.hand_out(committed=[entry(9)])
    await settle_down()
    assert "remove in" in bench.events


async def test_former_leaders_snapshot_goes_while_another_comes_in(bench: Bench) -> None:
    """The incoming snapshot is kept."""
    bench.hand_out(snapshots_wanted=[N2])
    await settle_down()
    bench.hand_out(snapshot_chunk=IncomingChunk(meta(9), 8, 0, b"data", done=False))
    bench.hand_out(committed=[entry(1)])
    await settle_down()
    assert "remove out" in bench.events
    assert "remove in" not in bench.events


@pytest.mark.slow
@pytest.mark.parametrize("has_done", [True, False])
async def test_member_that_can_use_no_snapshot_takes_none_from_others(
    bench: Bench, autojump_clock: trio.testing.MockClock, has_done: bool
) -> None:
    """However long they fetch it; it gets another one when they are done, or have stopped."""
    progress = SimpleNamespace(state=ProgressState.SNAPSHOT, heard_at=Instant(10**15))
    bench.core.progress = {N2: progress}
    bench.hand_out(snapshots_wanted=[N2, N3])
    for _ in range(LONG_S):
        bench.hand_out(snapshots_wanted=[N3], snapshot_reads=[SnapshotRead(N2, meta(1), 0, 10)])
        await trio.sleep(1)
    assert bench.events.count(f"chunk for {N2}") == LONG_S
    bench.hand_out(snapshots_wanted=[N3])
    await settle_down()
    assert f"offer 2 to {N3}" not in bench.events
    if has_done:
        progress.state = ProgressState.REPLICATE
    else:
        await trio.sleep(snapshot_files.FETCHED_S + 1)
    bench.hand_out(snapshots_wanted=[N3])
    await settle_down()
    assert bench.events[-3:] == ["remove out", "make snapshot 2", f"offer 2 to {N3}"]


async def test_compaction_holds_up_no_applying(bench: Bench) -> None:
    """It also never removes entries that responsive members still need."""
    bench.driver.retention = LogRetention(kept=10, slack=5)
    bench.core.retain_above = LogIndex(7)
    bench.held = {"compact 7"}
    bench.hand_out(committed=[entry(index) for index in range(1, 31)])
    await settle_down()
    assert bench.events[-1] == "compact 7"
    bench.hand_out(committed=[entry(31)])
    await settle_down()
    assert bench.events[-1] == "applied 31"
    bench.core.retain_above = LogIndex(100)
    bench.release("compact 7")
    await settle_down()
    assert bench.events[-1] == "compact 21"


async def test_a_log_is_compacted_at_last_whoever_lags(bench: Bench) -> None:
    """A responsive member that never catches up eventually gets a snapshot."""
    bench.driver.retention = LogRetention(kept=10, kept_longest=20, slack=5)
    bench.core.retain_above = LogIndex(0)
    bench.hand_out(committed=[entry(index) for index in range(1, 31)])
    await settle_down()
    assert bench.events[-1] == "compact 20"


@pytest.mark.slow
async def test_the_tick_comes_when_the_replica_wants_it(bench: Bench, autojump_clock: trio.testing.MockClock) -> None:
    """Timed actions, such as a lease's expiry or a heartbeat, happen on time whatever the loop was waiting for."""
    await trio.testing.wait_all_tasks_blocked()
    began = trio.current_time()
    bench.wakeup_ns = 2 * MILLISECOND
    bench.hand_out()
    await trio.sleep(0.0025)
    assert began < bench.ticks[-1] <= began + 0.0022


async def test_nothing_is_ticked_that_has_nothing_to_do(bench: Bench, autojump_clock: trio.testing.MockClock) -> None:
    """No tick comes before the requested instant, unless it was requested earlier, and none comes hours late."""
    await trio.testing.wait_all_tasks_blocked()
    await trio.sleep(raft_driver.TICK_S_MAX)
    bench.ticks.clear()
    bench.wakeup_ns = 100 * MILLISECOND
    for _ in range(10):
        bench.hand_out()
        await trio.sleep(0.02)
    assert len(bench.ticks) == 2
    bench.wakeup_ns = 10**13
    await trio.sleep(10)
    regular = [later - earlier for earlier, later in zip(bench.ticks, bench.ticks[1:], strict=False)]
    assert max(regular) <= raft_driver.TICK_S_MAX + 0.001
