"""A node's own list exists before any other node's list can name it."""

from keycluster.node.common.system.environment import RealDisk
from keycluster.node.kms.audit.node_list_writer import NodeListWriter
from keycluster.node.kms.audit.node_lists import NODE_LISTS
from tests.support.context_on_memory import MemoryState


async def test_a_joining_node_writes_its_list_before_it_knows_any_member(tmp_path):
    await NodeListWriter(tmp_path, owner="region_n2", disk=RealDisk(), state=MemoryState).update()
    assert (tmp_path / NODE_LISTS / "region_n2.json").read_text() == "{}"
