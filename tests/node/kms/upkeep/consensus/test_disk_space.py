"""When the region rejects writes that add data, based on its members' disk reports."""

from pathlib import Path
from typing import cast

import trio
import trio.testing

from keycluster.cluster.consensus.peer_messages import RoomLeft
from keycluster.cluster.environment import Disk, Inodes
from keycluster.cluster.raft.messages import Membership
from keycluster.cluster.types import NodeId
from keycluster.node.kms.upkeep.consensus.disk_space import FLOOR_BYTES, MEASURE_EVERY_S, DiskSpaceMonitor
from keycluster.node.kms.upkeep.consensus.store_executor import StoreExecutor

N1, N2, N3, LEARNER = (NodeId(name) for name in ("n1", "n2", "n3", "n4"))
FULL, ROOMY = RoomLeft(FLOOR_BYTES - 1), RoomLeft(FLOOR_BYTES)


class FillingDisk:
    """A disk whose free space the test sets."""

    def __init__(self) -> None:
        self.bytes_free = FLOOR_BYTES
        self.inodes_left = Inodes(0, 0)

    async def run(self, work):
        return work()

    def free(self, folder: Path) -> int:
        return self.bytes_free

    def inodes(self, folder: Path) -> Inodes:
        return self.inodes_left


class Voter:
    """One node of three voters and a learner."""

    def __init__(self) -> None:
        self.disk = FillingDisk()
        self.sent: list[tuple[NodeId, RoomLeft]] = []
        self.room = DiskSpaceMonitor(
            node=N1,
            work=StoreExecutor(cast(Disk, self.disk), Path()),
            membership=lambda: Membership(voters=(N1, N2, N3), learners=(LEARNER,)),
            connected=lambda: [N2, LEARNER],
            send=lambda peer, left: self.sent.append((peer, left)),
        )


def test_the_region_grows_while_a_majority_has_room() -> None:
    """One full disk delays nobody. With a second one no write might be stored any more. Learners don't count."""
    voter = Voter()
    for member, left, may_grow in (
        (N2, FULL, True),
        (LEARNER, FULL, True),
        (N3, FULL, False),
        (N3, ROOMY, True),
    ):
        voter.room.be_told(member, left)
        assert voter.room.may_grow() is may_grow
        assert (voter.room.warning() is None) is may_grow


def test_the_warning_names_the_full_disks() -> None:
    """This tells the reader where to free space."""
    voter = Voter()
    voter.room.be_told(N3, FULL)
    voter.room.be_told(N2, FULL)
    warning = voter.room.warning()
    assert warning is not None
    assert "n2, n3" in warning


async def test_members_are_told_regularly(nursery: trio.Nursery, autojump_clock: trio.testing.MockClock) -> None:
    """All members get reports, so that a new leader knows immediately."""
    voter = Voter()
    await nursery.start(voter.room.run)
    await trio.testing.wait_all_tasks_blocked()
    assert voter.sent == [(N2, ROOMY), (LEARNER, ROOMY)]
    voter.disk.bytes_free = 5
    await trio.sleep(MEASURE_EVERY_S * 1.5)
    assert voter.sent[2:] == [(N2, RoomLeft(5)), (LEARNER, RoomLeft(5))]


async def test_a_disk_without_inodes_is_nearly_full() -> None:
    """A file system that sets no limit, or a large one with many left, is not."""
    disk = FillingDisk()
    disk.bytes_free, work = 1 << 40, StoreExecutor(cast(Disk, disk), Path())
    for disk.inodes_left in (Inodes(0, 0), Inodes(4_000, 40_000), Inodes(200_000, 10**8)):
        await work.measure()
        assert work.warning() is None
    disk.inodes_left = Inodes(3_999, 40_000)
    await work.measure()
    assert "only 3,999 inodes left" in str(work.warning())
