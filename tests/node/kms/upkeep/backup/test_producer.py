"""A node's copies of the state for backups: who may get one, and their cleanup."""

import errno
import os
from collections.abc import Callable
from pathlib import Path

import pytest
import trio
import trio.testing

from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.raft.messages import Membership, SnapshotMeta
from keycluster.cluster.schema.records import ONLY_ROW, Table, encode_record
from keycluster.cluster.schema.region.backups import RecoveryKeyRecord
from keycluster.cluster.schema.region.records import RegionRecord
from keycluster.cluster.types import ClusterTime, NodeId, Term
from keycluster.cluster.versions import KNOWN
from keycluster.cluster.wire.errors import (
    ConflictException,
    KMSInternalException,
    LimitExceededException,
    NotFoundException,
)
from keycluster.node.common.identity.recovery_key import derive_recovery_key
from keycluster.node.common.system.environment import RealDisk, RealEntropy
from keycluster.node.kms.upkeep.backup.format import PART_BYTES
from keycluster.node.kms.upkeep.backup.producer import BackupProducer, measure_copy
from keycluster.node.kms.upkeep.consensus.interface import NoSpaceForCopy, StateCopy
from keycluster.node.kms.upkeep.identity.recovery_wraps import seal_recovery_key
from tests.support.context_on_memory import NOW, REGION, MemoryState, StillConsensus

GENERATIONS = ((1, b"\7" * 32),)
KEYRING = Keyring(REGION, dict(GENERATIONS), 1)


class CopyingConsensus(StillConsensus):
    """Copies a 1 MB state, unless the disk is full."""

    has_room = True

    async def copy_state(self, path: Path) -> StateCopy:
        if not self.has_room:
            raise NoSpaceForCopy
        RealDisk().write_at(path, 0, bytes(1_000_000))
        snapshot = SnapshotMeta(self.view.applied_index, Term(1), Membership((NodeId("node-a"),)), None)
        return measure_copy(RealDisk(), path, snapshot)


class InlineDisk(RealDisk):
    """A disk without threads, because a mock clock doesn't wait for them."""

    async def run[T](self, work: Callable[[], T]) -> T:
        await trio.lowlevel.checkpoint()
        return work()


@pytest.fixture
def consensus() -> CopyingConsensus:
    """Returns a fake consensus for a region that has a recovery key."""
    state = MemoryState()
    key = derive_recovery_key(b"\1" * 32).for_nodes
    command = seal_recovery_key(key, GENERATIONS, replaces=b"", keyring=KEYRING, entropy=RealEntropy())
    record = RecoveryKeyRecord(command.public_key, command.authentication_sealed, ClusterTime(1), command.wraps)
    state.put(Table.RECOVERY_KEY, ONLY_ROW, encode_record(record))
    state.put(Table.REGION, ONLY_ROW, encode_record(RegionRecord(REGION, NOW, 1, version=KNOWN.newest)))
    return CopyingConsensus(state)


@pytest.fixture
def maker(tmp_path: Path, consensus: CopyingConsensus) -> BackupProducer:
    return BackupProducer(
        region=REGION,
        path=tmp_path / "copy",
        consensus=consensus,
        keyring=KEYRING,
        entropy=RealEntropy(),
        disk=InlineDisk(),
    )


async def test_a_copy_that_changes_after_its_verification_is_not_sent(maker: BackupProducer, tmp_path: Path) -> None:
    backup = await maker.begin()
    await maker.read(backup.id, 0)
    RealDisk().write_at(tmp_path / "copy", 999_999, b"\1")
    with pytest.raises(KMSInternalException, match="damaged the backup"):
        await maker.read(backup.id, 1)
    assert not (tmp_path / "copy").exists()


async def test_a_copy_goes_once_nobody_reads_it(
    maker: BackupProducer, tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    """Soon after its last part was read, or a minute after its reader has gone away."""
    async with trio.open_nursery() as nursery:
        await nursery.start(maker.run)
        backup = await maker.begin()
        assert backup.parts == 2
        await trio.sleep(50)
        first = await maker.read(backup.id, 0)
        await trio.sleep(50)
        assert await maker.read(backup.id, 0) == first
        with pytest.raises(ConflictException, match="being fetched"):
            await maker.begin()
        await maker.read(backup.id, 1)
        await trio.sleep(11)
        assert not (tmp_path / "copy").exists()
        with pytest.raises(NotFoundException):
            await maker.read(backup.id, 1)
        abandoned = await maker.begin()
        await trio.sleep(80)
        assert not (tmp_path / "copy").exists()
        with pytest.raises(NotFoundException):
            await maker.read(abandoned.id, 0)
        nursery.cancel_scope.cancel()


async def test_the_next_backup_needn_t_wait_for_one_that_is_done(maker: BackupProducer) -> None:
    first = await maker.begin()
    for number in range(first.parts):
        await maker.read(first.id, number)
    second = await maker.begin()
    assert second.id != first.id
    for backup_id, number in ((first.id, 0), (second.id, second.parts)):
        with pytest.raises(NotFoundException):
            await maker.read(backup_id, number)


async def test_only_another_backup_is_a_conflict(maker: BackupProducer) -> None:
    """A caller waits while the previous copy is erased, but not while another caller's copy is made."""

    async def begin_during(other):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(other)
            while not maker._turn.locked():
                await trio.lowlevel.checkpoint()
            try:
                return await maker.begin()
            except ConflictException:
                return None

    assert await begin_during(maker.begin) is None
    await maker.discard()
    assert await begin_during(maker.discard) is not None


def no_room(consensus: CopyingConsensus) -> None:
    consensus.has_room = False


def no_lease(consensus: CopyingConsensus) -> None:
    consensus.serving = False


def no_recovery_key(consensus: CopyingConsensus) -> None:
    consensus.state.delete(Table.RECOVERY_KEY, ONLY_ROW)


@pytest.mark.parametrize(
    ("trouble", "refusal", "text"),
    [
        (no_room, LimitExceededException, "too little free space"),
        (no_lease, KMSInternalException, "another node"),
        (no_recovery_key, ConflictException, "recovery-key create"),
    ],
)
async def test_no_backup_is_better_than_a_bad_one(
    maker: BackupProducer,
    consensus: CopyingConsensus,
    trouble: Callable[[CopyingConsensus], None],
    refusal: type[Exception],
    text: str,
) -> None:
    """Each error gives the remedy, and blocks no other caller."""
    trouble(consensus)
    with pytest.raises(refusal, match=text):
        await maker.begin()
    with pytest.raises(refusal, match=text):
        await maker.begin()


def fail(*_):
    raise OSError(errno.EMFILE, "Too many open files")


async def back_up(maker: BackupProducer) -> None:
    backup = await maker.begin()
    for number in range(backup.parts):
        await maker.read(backup.id, number)


@pytest.mark.parametrize(
    ("harm", "error"),
    [(os.unlink, "can't read its copy"), (lambda path: os.truncate(path, PART_BYTES), "has damaged the backup")],
    ids=["deleted", "truncated"],
)
async def test_a_copy_harmed_after_its_verification_costs_only_its_backup(
    maker: BackupProducer, consensus: CopyingConsensus, tmp_path: Path, monkeypatch, harm, error
) -> None:
    """A bare OSError would restart the archiver as if it had a bug, and a `StoreError` would stop the node."""

    async def settled(index):
        harm(tmp_path / "copy")

    with monkeypatch.context() as patch:
        patch.setattr(consensus, "settled", settled)
        with pytest.raises(KMSInternalException, match=error):
            await back_up(maker)
    await back_up(maker)


async def test_a_copy_that_cant_be_erased_is_erased_later(
    maker: BackupProducer, tmp_path: Path, monkeypatch, autojump_clock
) -> None:
    async with trio.open_nursery() as nursery:
        await nursery.start(maker.run)
        await maker.begin()
        with monkeypatch.context() as patch:
            patch.setattr(InlineDisk, "remove", fail)
            await maker.discard()
            await trio.sleep(25)
            with pytest.raises(KMSInternalException, match="can't erase"):
                await maker.begin()
        await trio.sleep(11)
        assert not (tmp_path / "copy").exists()
        nursery.cancel_scope.cancel()


async def test_the_copy_of_a_backup_that_never_began_is_erased(
    maker: BackupProducer, consensus: CopyingConsensus, tmp_path: Path, monkeypatch, autojump_clock
) -> None:
    """The request's deadline passes after the copy is made."""

    async def never(index):
        await trio.sleep_forever()

    monkeypatch.setattr(consensus, "settled", never)
    async with trio.open_nursery() as nursery:
        await nursery.start(maker.run)
        with trio.move_on_after(5):
            await maker.begin()
        assert (tmp_path / "copy").exists()
        await trio.sleep(11)
        assert not (tmp_path / "copy").exists()
        nursery.cancel_scope.cancel()
