"""A simulated region moves its votes to other nodes and back."""

import pytest
import trio

from keycluster.cluster.raft.messages import Membership
from keycluster.cluster.schema.region.members import MemberRole
from tests.support.simulations.region.quiet_region import in_region


@pytest.mark.slow
def test_a_switchover_waits_for_a_dead_node_outlives_its_leader_and_goes_back() -> None:
    async def body(region):
        async def until_roles(voters, learners):
            wanted = Membership(voters=voters, learners=learners)
            with trio.fail_after(30):
                await region.until(lambda: region.membership() == wanted and len(region.serving()) == 4)

        main = tuple(region.known_voters())
        standby = await region.join("n3", az="standby", role=MemberRole.LEARNER)
        await until_roles(main, ("n3",))
        region.frozen.add("n3")
        standby.crash("a test")
        await trio.sleep(2)
        await region.operate("SetVoters", node_ids=("n3",))
        await trio.sleep(2)
        status = await region.ask(leader := region.leader(), "NodeStatus")
        assert [(one.role, one.next_role) for one in status.members] == [("voter", "learner")] * 3 + [
            ("learner", "voter")
        ]
        region.frozen.add(leader.name)
        leader.crash("a test")
        await trio.sleep(0.1)
        region.frozen.clear()
        for node in (standby, leader):
            node.start()
        await until_roles(("n3",), main)
        await region.operate("SetVoters", node_ids=main)
        await until_roles(main, ("n3",))
        assert not region.checks.failures

    in_region(body)
