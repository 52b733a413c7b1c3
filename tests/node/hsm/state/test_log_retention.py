"""An HSM node's log loses files only for their age, for a limit that was set, or to a shortage that is reported."""

from contextlib import asynccontextmanager
from dataclasses import replace

import pytest
import trio

from keycluster.cluster.environment import Inodes
from keycluster.cluster.types import SECOND
from keycluster.node.hsm.state import log_retention
from keycluster.node.hsm.state.log_files import LogChecker, LogEntry
from tests.support.node.hsm.cluster_in_process import hsm_cluster

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

GIB, DAY_S = 1 << 30, 86_400
FILES, ENTRY_BYTES = 8, 300_000


class Member:
    """The first member of a cluster, on a disk whose free space the test sets."""

    def __init__(self, hsm, monkeypatch):
        self.hsm, self.free, self.capacity = hsm, 100 * GIB, 100 * GIB
        self.folder, disk = hsm.configs[0].data / "log", type(hsm.environment.audit_disk)
        monkeypatch.setattr(disk, "free", lambda *_: self.free - self.size())
        monkeypatch.setattr(disk, "capacity", lambda *_: self.capacity)
        monkeypatch.setattr(disk, "inodes", lambda *_: Inodes(0, 0))

    def size(self):
        return sum(path.stat().st_size for path in self.folder.glob("*.log"))

    async def restart(self, **settings):
        await self.hsm.stop(0)
        self.hsm.configs[0] = replace(self.hsm.configs[0], **settings)
        await self.hsm.start(0)
        await self.hsm.until_all_serve()

    async def write_file(self, name, *, days_ago=0):
        log, time = self.hsm.running[0].log, self.hsm.environment.clock.wall() - days_ago * DAY_S * SECOND
        log.put(LogEntry(max(time, 0), "test", "", "", name, "x" * ENTRY_BYTES, "", ""))
        await log.kept()
        await self.restart()

    async def after_a_sweep(self):
        """Returns the names of the test's remaining entries, and the member's warning."""
        await trio.sleep(log_retention.EVERY_S + 1)
        checker = LogChecker()
        entries = [each for path in sorted(self.folder.glob("*.log")) for each in checker.take("", path.read_bytes())]
        assert checker.entries == self.hsm.running[0].log.entries
        status = (await self.hsm.officer.statuses())["hsm-a"]
        return "".join(each.operation for each in entries if each.client == "test"), status.log_warning


@asynccontextmanager
async def member_with_log(directory, monkeypatch):
    async with hsm_cluster(directory) as hsm:
        member = Member(hsm, monkeypatch)
        await member.restart()
        for number in range(FILES):
            await member.write_file(str(number))
        yield member


async def test_only_a_shortage_costs_young_entries_and_is_reported_for_a_month(tmp_path, monkeypatch):
    async with member_with_log(tmp_path, monkeypatch) as member:
        member.capacity, member.free = 10 * ENTRY_BYTES, 3 * GIB + 9 * ENTRY_BYTES
        assert await member.after_a_sweep() == ("01234567", "")
        member.free = 3 * GIB + 6 * ENTRY_BYTES
        kept, warning = await member.after_a_sweep()
        assert kept == "34567"
        assert "was short of space" in warning
        await member.restart()
        assert await member.after_a_sweep() == (kept, warning)
        member.hsm.clock_errors_s["hsm-a"] = 31 * DAY_S
        assert await member.after_a_sweep() == (kept, "")


async def test_a_program_that_fills_the_disk_does_not_erase_the_log(tmp_path, monkeypatch):
    async with member_with_log(tmp_path, monkeypatch) as member:
        member.capacity, member.free = 40 * ENTRY_BYTES, member.size()
        assert (await member.after_a_sweep())[0] == "567"
        member.capacity = 1
        assert (await member.after_a_sweep())[0] == "7", "the chain continues from the last file"


async def test_a_limit_that_was_set_needs_no_warning(tmp_path, monkeypatch):
    async with member_with_log(tmp_path, monkeypatch) as member:
        await member.restart(log_bytes=1 << 20)
        assert await member.after_a_sweep() == ("567", "")


async def test_entries_expire_by_two_clocks(tmp_path, monkeypatch):
    async with member_with_log(tmp_path, monkeypatch) as member:
        errors_s = member.hsm.clock_errors_s
        await member.write_file("u", days_ago=40_000)  # The clock wasn't set.
        await member.write_file("l", days_ago=-10)
        await member.write_file("z", days_ago=-10)
        await member.restart(log_days=20)
        for errors, kept in (((25, 0), "01234567ulz"), ((0, 25), "01234567ulz"), ((25, 25), "ulz"), ((35, 35), "z")):
            errors_s["hsm-a"], errors_s["hsm-b"] = (days * DAY_S for days in errors)
            assert await member.after_a_sweep() == (kept, ""), errors
