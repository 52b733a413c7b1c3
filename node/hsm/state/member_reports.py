"""The record in which each member publishes its version of the HSM link protocol.

The record tells peers which features a member enforces, even while that member is down. A stored record may name a
version below `OLDEST_LINK_VERSION`, or be missing. Such a member is refused until it has been upgraded, so that
version's features needn't wait for it.
"""

import msgspec
from msgspec import Struct

from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.hsm import HSM_LINK_VERSION
from keycluster.cluster.wire.hsm_facts import Fact, FactKind
from keycluster.node.common.hsm_protocol.facts import MEMBER_REPORT, content_of
from keycluster.node.hsm.state.replicated_state import ReplicatedState


class MemberReport(Struct, frozen=True, array_like=True):
    link_version: int


async def write_report(sharing: ReplicatedState) -> Fact:
    """Stores a new record of this member's HSM link protocol version. Raises `HsmRefusal` if the disk is full."""
    content = msgspec.msgpack.encode(MemberReport(HSM_LINK_VERSION))
    return await sharing.say(FactKind.OBJECT, MEMBER_REPORT + sharing.me.node.encode(), content)


def reported_version(sharing: ReplicatedState, node: NodeId) -> int:
    """Returns the link version that the member last published, or 0 if it has published none."""
    record = sharing.store.get(FactKind.OBJECT, MEMBER_REPORT + node.encode())
    return 0 if record is None else content_of(record, MemberReport).link_version
