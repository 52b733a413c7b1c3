"""Key deletion in whole nodes follows cluster time, which the majority's clocks determine."""

from dataclasses import replace
from pathlib import Path

import pytest
import trio

from keycluster.cluster.schema.keys.lifecycle import ScheduleKeyDeletion
from keycluster.cluster.schema.keys.records import KeyState
from keycluster.cluster.schema.limits import DAY
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.clock import ConfirmTime
from keycluster.cluster.types import KeyId
from keycluster.node.kms.upkeep import maintenance
from tests.support.node.kms.region_in_process import region_in_process
from tests.support.virtual_time import current_environment, new_clock

NAMES = ("n0", "n1", "n2")


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_key_is_deleted_when_the_majority_says_it_is_time(tmp_path: Path) -> None:
    """One wrong clock deletes nothing. If all clocks jump, an operator is asked to confirm the time first. Then every
    node deletes the row, and no file contains the key's token."""
    clocks = {name: new_clock() for name in NAMES}
    async with region_in_process(tmp_path) as region:
        for name, clock in clocks.items():
            region.environments[name] = replace(current_environment(), clock=clock)
        await region.found("n0")
        for name in ("n1", "n2"):
            await region.join(name, az=name)
        await region.all_serve(voters=3)
        doomed, kept = await region.create_key("n0"), await region.create_key("n1")
        await region.carry_out("n1", ScheduleKeyDeletion(doomed, 7))

        def is_doomed(key: KeyId) -> bool:
            rows = [region.stored(name, key) for name in NAMES]
            return all(row is not None and row.state is KeyState.PENDING_DELETION for row in rows)

        clocks["n0"].jump_wall(8 * DAY)
        await trio.sleep(3 * maintenance.LOOK_EVERY_S)
        assert is_doomed(doomed)
        assert "destruction" not in region.node("n1").member.warnings()  # It isn't even due.
        for name in ("n1", "n2"):
            clocks[name].jump_wall(8 * DAY)
        await region.until(lambda: doomed in region.node("n1").member.warnings().get("destruction", ""))
        await trio.sleep(3 * maintenance.LOOK_EVERY_S)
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
