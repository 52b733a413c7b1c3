"""Announcements tell the region of every delivered file, even if it is busy."""

from pathlib import Path
from typing import Any

import pytest
import trio

from keycluster.cluster.schema.records import Table
from keycluster.cluster.state_machine.audit.digests import FILES_PER_COMMAND_MAX
from keycluster.cluster.wire.errors import ThrottlingException
from keycluster.node.kms.audit.digests.announcements import TRY_AGAIN_S, FileAnnouncer
from keycluster.node.kms.audit.digests.content import FOLDERS
from keycluster.node.kms.audit.packing import PackedFile
from keycluster.node.kms.upkeep.consensus.interface import NoLeader
from tests.support.context_on_memory import ACCOUNT, NOW
from tests.support.node.kms.audit.digests.signed_region import SPOOL, SignedRegion


def packed(number: int) -> PackedFile:
    return PackedFile(f"AWSLogs/{number}.json.gz", b"", ACCOUNT, "ab" * 32, 1, NOW, NOW)


def announcements(region: SignedRegion, folder: Path = SPOOL) -> FileAnnouncer:
    return FileAnnouncer(
        folder=folder, disk=region.disk.mount(), place=FOLDERS, node=region.context.node, consensus=region.consensus
    )


def known(region: SignedRegion) -> int:
    return len(region.machine.rows().get(Table.AUDIT_FILES, {}))


async def test_region_learns_of_files_at_once(nursery: trio.Nursery, autojump_clock: Any) -> None:
    """The node sends as many commands as needed, and then leaves nothing on disk."""
    region = SignedRegion()
    told = announcements(region)
    await nursery.start(told.run)
    await told.announce([packed(number) for number in range(FILES_PER_COMMAND_MAX + 1)])
    await told.announce([])
    await trio.testing.wait_all_tasks_blocked()
    assert known(region) == FILES_PER_COMMAND_MAX + 1
    assert region.disk.list(SPOOL) == []


async def test_region_learns_of_them_once_it_has_a_leader_again(nursery: trio.Nursery, autojump_clock: Any) -> None:
    """Until then delivery goes on. The node may be restarted meanwhile."""

    async def refuse(_command: bytes) -> None:
        raise NoLeader

    region = SignedRegion()
    propose, region.consensus.propose = region.consensus.propose, refuse
    told = announcements(region)
    await told.announce([packed(1)])
    assert not await told.tell()
    region.disk.crash()
    await nursery.start(announcements(region).run)
    await trio.sleep(3 * TRY_AGAIN_S)
    assert known(region) == 0
    region.consensus.propose = propose
    await trio.sleep(2 * TRY_AGAIN_S)
    assert known(region) == 1


async def test_disk_that_fails_is_waited_for(nursery: trio.Nursery, autojump_clock: Any) -> None:
    """A disk failure must not restart digest creation, which runs alongside. Nothing is announced twice."""
    region = SignedRegion()
    told = announcements(region)
    await told.announce([packed(1)])
    region.disk.fails = True
    await nursery.start(told.run)
    await trio.sleep(3 * TRY_AGAIN_S)
    region.disk.fails = False
    await trio.sleep(2 * TRY_AGAIN_S)
    assert known(region) == 1
    assert region.disk.list(SPOOL) == []


async def test_what_the_region_refuses_is_told_again() -> None:
    """It may be busy, or have no leader."""
    region = SignedRegion()
    told, real = announcements(region), region.consensus.propose
    await told.announce([packed(1)])

    async def busy(command: bytes) -> Any:
        raise ThrottlingException("Rate exceeded")

    region.consensus.propose = busy  # type: ignore[method-assign]  # Of this one only.
    assert not await told.tell()
    region.consensus.propose = real  # type: ignore[method-assign]  # Of this one only.
    assert await told.tell()
    assert known(region) == 1


@pytest.mark.parametrize("rot", [b"\xff", b"\x91\x96\xa1\xb4"], ids=["no files", "no UTF-8"])
async def test_damaged_announcement_holds_up_no_other(rot: bytes) -> None:
    """Verification reports the affected files as unsigned."""
    region = SignedRegion()
    region.disk.make_folder(SPOOL)
    region.disk.replace(SPOOL / "0.files", rot)
    told = announcements(region)
    await told.announce([packed(1)])
    assert await told.tell()
    assert known(region) == 1
    assert region.disk.list(SPOOL) == []
