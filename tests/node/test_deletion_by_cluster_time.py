"""Key deletion in whole nodes follows cluster time, which the majority's clocks determine."""

from dataclasses import replace
from pathlib import Path

import pytest

from keycluster.cluster.schema.keys.lifecycle import ScheduleKeyDeletion
from keycluster.cluster.schema.keys.records import KeyState
from keycluster.cluster.schema.limits import DAY
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.clock import ClockRecord, ConfirmTime, load_clock
from keycluster.cluster.types import KeyId, WallTime
from keycluster.node.audit import write_auditor
from keycluster.node.operations import maintenance
from keycluster.node.system.environment import RealClock, real_environment
from tests.support.node.region_in_process import RegionInProcess, region_in_process

NAMES = ("n0", "n1", "n2")


class SetClock(RealClock):
    """A clock whose wall time the test can set. Its monotonic time is unaffected."""

    ahead_ns = 0

    def wall(self) -> WallTime:
        return WallTime(super().wall() + self.ahead_ns)


def clock_of(region: RegionInProcess, name: str) -> ClockRecord:
    clock = load_clock(region.node(name).request_server.context.view)
    assert clock is not None
    return clock


async def some_looks(region: RegionInProcess) -> None:
    """Returns after a few ticks of maintenance, which looks for work after each."""
    for _ in range(3):
        await a_tick(region, clock_of(region, "n1").running_ns)


async def a_tick(region: RegionInProcess, before: int) -> None:
    await region.until(lambda: clock_of(region, "n1").running_ns > before)


@pytest.mark.slow
async def test_a_key_is_deleted_when_the_majority_says_it_is_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One wrong clock deletes nothing. If all clocks jump, an operator is asked to confirm the time first. Then every
    node deletes the row, and no file contains the key's token."""
    monkeypatch.setattr(maintenance, "LOOK_EVERY_S", 0.1)
    monkeypatch.setattr(write_auditor, "LOOK_EVERY_S", 0.1)  # The journal holds CreateKey's token until it is audited.
    monkeypatch.setattr(write_auditor, "STAND_IN_AFTER_S", 0)
    clocks = {name: SetClock() for name in NAMES}
    async with region_in_process(tmp_path) as region:
        for name, clock in clocks.items():
            region.environments[name] = replace(real_environment(), clock=clock)
        await region.found("n0")
        for name in ("n1", "n2"):
            await region.join(name, az=name)
        await region.all_serve(voters=3)
        doomed, kept = await region.create_key("n0"), await region.create_key("n1")
        await region.carry_out("n1", ScheduleKeyDeletion(doomed, 7))

        def is_doomed(key: KeyId) -> bool:
            rows = [region.stored(name, key) for name in NAMES]
            return all(row is not None and row.state is KeyState.PENDING_DELETION for row in rows)

        clocks["n0"].ahead_ns = 8 * DAY
        await some_looks(region)
        assert is_doomed(doomed)
        assert "destruction" not in region.node("n1").member.warnings()  # It isn't even due.
        clocks["n1"].ahead_ns = clocks["n2"].ahead_ns = 8 * DAY
        await region.until(lambda: doomed in region.node("n1").member.warnings().get("destruction", ""))
        await some_looks(region)
        assert is_doomed(doomed)
        assert [text for text in region.node("n1").member.warnings().values() if "confirm-time" in text]
        token = region.stored("n1", doomed).current.token
        files = [path for name in NAMES for path in region.data(name).glob("*/*.db*")]
        await region.until(lambda: not region.node("n1").member.consensus.view.count(Table.CHANGES))
        assert any(token in path.read_bytes() for path in files)
        await region.carry_out("n1", ConfirmTime())
        await region.until(lambda: all(region.stored(name, doomed) is None for name in NAMES))
        assert not [text for text in region.node("n1").member.warnings().values() if "confirm-time" in text]
        assert all(region.has(name, kept) and not region.has(name, doomed) for name in NAMES)
        await region.until(lambda: not any(token in path.read_bytes() for path in files))
