"""Which member stops if states differ (`cluster/consensus/divergence.py`), with whole nodes in a simulated region."""

import pytest
import trio

from keycluster.cluster.consensus.divergence import MAJORITY_WAIT_NS
from keycluster.cluster.raft.messages import EntryKind
from keycluster.cluster.types import SECOND
from keycluster.simulations.region.node import NodeState
from keycluster.simulations.region.region import RegionShape
from tests.support.node.kms.archive_scene import play, soon
from tests.support.simulations.region.quiet_region import in_region

pytestmark = pytest.mark.slow
WAIT_S = MAJORITY_WAIT_NS / SECOND
UNUSED_TABLE = 255


async def diverge(region, *nodes, verifies=True):
    """Gives each node a digest of its own: by a row that a bug has added, or else by a sum that its rows don't have."""
    for node in nodes:
        driver, node.is_damaged = node.running.member.driver, True

        def apply_entry(tx, entry, node=node, original=driver._apply_entry):
            if entry.kind is EntryKind.COMMAND:
                tx.put(UNUSED_TABLE, b"", node.name.encode())
                tx.total += not verifies
            return original(tx, entry)

        driver._apply_entry = apply_entry
    await region.operate("ConfirmTime")


def roles(region):
    leader = region.leader()
    return leader, *(node for node in region.up() if node is not leader)


def run(body, **options):
    """Returns the messages with which nodes have stopped."""
    endings = []

    async def main(region):
        region.checks.ended = lambda _node, ending: endings.append(ending.text)
        await body(region, *roles(region))

    in_region(main, **options)
    assert all('"Damaged store" in the runbook' in text for text in endings), endings
    return endings


@pytest.mark.parametrize("place", [0, 1], ids=["leader", "follower"])
def test_the_member_that_differs_from_a_majority_stops_and_the_archive_gets_a_new_snapshot(place):
    async def body(scene):
        region, odd = scene.region, roles(scene.region)[place]
        await diverge(region, odd)
        index = region.checks.settled
        await soon(lambda: odd.running is None, 1)
        await soon(lambda: len(region.serving()) == 2, 3)
        await soon(lambda: scene.archive.chain.snapshot.index >= index)
        await scene.assert_restores_exactly()
        odd.state = NodeState.DOWN
        odd.start()  # It is outvoted again, which must not cause a snapshot each time.
        await trio.sleep(WAIT_S)
        assert len(region.serving()) == len(scene.names("snapshots")) == 2

    play(body)


def test_without_a_majority_a_leader_whose_store_fails_stops():
    async def body(region, leader, follower, away):
        away.crash()
        await diverge(region, leader, verifies=False)
        await trio.sleep(2 * WAIT_S)
        assert region.up() == [follower]
        away.start()
        await soon(lambda: follower.serves and away.serves)

    [ending] = run(body)
    assert "state.db is damaged" in ending


def test_without_a_majority_the_follower_does_not_serve_and_stops_if_both_stores_pass():
    async def body(region, leader, follower, away):
        away.crash()
        await diverge(region, follower)
        await trio.sleep(WAIT_S - 1)
        assert region.serving() == [leader]
        assert any("start the missing voters" in text for text in (await region.ask(follower, "NodeStatus")).warnings)
        await soon(lambda: region.up() == [leader], 3)

    [ending] = run(body)
    assert "both nodes' stores verify" in ending


def test_the_follower_waits_for_a_slow_verification_and_a_late_voter_still_decides():
    async def body(region, leader, follower, away):
        away.crash()
        leader.running.member.upkeep.verify = trio.sleep_forever
        await diverge(region, leader)
        await trio.sleep(2 * WAIT_S)
        away.start()
        await soon(lambda: leader.running is None and follower.serves and away.serves)

    [ending] = run(body)
    assert "a majority of the voters" in ending


def test_three_different_states_do_not_stop_all_voters():
    async def body(region, leader, *followers):
        await diverge(region, *followers)
        await trio.sleep(2 * WAIT_S)
        assert region.up() == [leader]

    assert len(run(body)) == 2


def test_a_damaged_sole_voter_does_not_stop_its_learner():
    async def body(region, leader, learner):
        await diverge(region, leader, verifies=False)
        await trio.sleep(2 * WAIT_S)
        assert region.up() == [learner]

    assert len(run(body, shape=RegionShape(voters=1, learners=1))) == 1
