"""A restored region holds its links until they are confirmed, and then supersedes its original."""

from unittest.mock import patch

import pytest
from msgspec.structs import replace

from keycluster import errors
from keycluster.cluster.schema.multi_region.links import LinkState
from keycluster.cluster.state_machine.multi_region import links
from tests.support.node.kms.linked_regions import (
    EAST,
    NEW_KEY,
    WEST,
    backup_of,
    linked_regions,
    operator_of,
    until_described,
    until_state,
)
from tests.support.node.kms.region_in_process import ACCOUNT, client_of, region_in_process

REVOKED = "999999999999"


def start_in_the_future(transition, link):
    links.put_link(transition.state, replace(link, state=LinkState.SYNCING, incarnation=2 * transition.now))


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize("had_fast_clocks", [False, True])
async def test_restored_copy_is_held_and_then_takes_over_the_link(tmp_path, had_fast_clocks):
    async with linked_regions(tmp_path) as (east, west), region_in_process(tmp_path, EAST) as copy:
        async with operator_of(east) as operator:
            await operator.update_region_link(peer_region=WEST, add_accounts=[REVOKED])
            backup = await backup_of(operator, tmp_path / "backup")
            original = await operator.offer_region_link(peer_region=WEST)
            if had_fast_clocks:
                with patch.object(links, "_start_incarnation", start_in_the_future):
                    await operator.confirm_region_link(peer_region=WEST)
                await until_state(east, WEST, LinkState.ACTIVE)
        await copy.restore("m0", backup, NEW_KEY)
        await until_state(copy, WEST, LinkState.HELD)
        async with client_of(copy, "m0", NEW_KEY) as operator:
            assert any("is held" in line for line in (await operator.node_status()).warnings)
            with pytest.raises(errors.ValidationException, match="restored copy"):
                await operator.offer_region_link(peer_region=EAST, accounts=[ACCOUNT])
            with pytest.raises(errors.ValidationException, match="restored copy"):
                await operator.accept_region_link(
                    peer_region=EAST, offer=original.offer, fingerprint=original.fingerprint
                )
            with pytest.raises(errors.ConflictException, match="Confirm the restore first"):
                await operator.confirm_region_link(peer_region=WEST)
            await operator.replay_revocation(kind="RemoveLinkAccount", target=WEST, name=REVOKED)
            await operator.confirm_restore(revocations_repeated=True)
            await until_described(west, lambda link: link.addresses == (east.config("n0").native.advertised,))
            await operator.confirm_region_link(peer_region=WEST)
        await until_state(copy, WEST, LinkState.ACTIVE)
        moved = await until_described(west, lambda link: link.addresses == (copy.config("m0").native.advertised,))
        assert moved.peer_accounts == (ACCOUNT,)
        await until_described(east, lambda link: "has taken over" in (link.error or ""))
