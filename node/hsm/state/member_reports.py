"""The record in which each member publishes its version of the HSM link protocol.

The record tells peers which features a member enforces, even while that member is down. The record uses the generic
kind `OBJECT`, which even members with protocol version 1 can store without parsing.
"""

from typing import Final

import msgspec
from msgspec import Struct

from keycluster.cluster.types import NodeId
from keycluster.cluster.wire import hsm_features
from keycluster.cluster.wire.hsm import FIRST_RELEASES, HSM_LINK_VERSION, HsmCode, HsmRefusal
from keycluster.cluster.wire.hsm_facts import Fact, FactKind
from keycluster.cluster.wire.hsm_officer import TakeFacts, Taken
from keycluster.node.hsm.state.peer_connections import PeerConnections
from keycluster.node.hsm.state.replicated_state import ReplicatedState
from keycluster.node.hsm.state.restriction_records import Permission
from keycluster.node.hsm_protocol.facts import MEMBER_REPORT, content_of

VERSION_NAME: Final = b"cluster"
UNREPORTED: Final = 1
"""The protocol version that is assumed for a member which hasn't published its version."""


class MemberReport(Struct, frozen=True, array_like=True):
    link_version: int


async def write_report(sharing: ReplicatedState) -> Fact:
    """Stores a new record of this member's HSM link protocol version. Raises `HsmRefusal` if the disk is full."""
    content = msgspec.msgpack.encode(MemberReport(HSM_LINK_VERSION))
    return await sharing.say(FactKind.OBJECT, MEMBER_REPORT + sharing.me.node.encode(), content)


def reported_version(sharing: ReplicatedState, node: NodeId) -> int:
    record = sharing.store.get(FactKind.OBJECT, MEMBER_REPORT + node.encode())
    return UNREPORTED if record is None else content_of(record, MemberReport).link_version


def new_restriction(sharing: ReplicatedState, permission: Permission, *, until_s: int = 0) -> list[Fact]:
    """Signs, but doesn't store, a record that revokes a permission, such as access to a shared key.

    Returns a list with that one record. The list is empty if any HSM node might be too old to support such records.
    """
    versions = {reported_version(sharing, node) for node in sharing.others()}
    if sharing.store.link_version >= hsm_features.INTRODUCTIONS.since:
        versions.discard(UNREPORTED)  # Link version 1 gets no records any more, so this member has only just joined.
    # If an old node later granted the permission again, it wouldn't cancel the revocation record, and the newer nodes
    # would go on denying access.
    if any(version < hsm_features.RESTRICTION_RECORDS.since for version in versions):
        return []
    return [permission.restriction(sharing.store, sharing.me.node, sharing.sign, until_s)]


async def upgrade_advice(version: int, sharing: ReplicatedState, others: PeerConnections) -> str:
    """Returns a message that names the members which might not support `version` of the HSM link protocol, or "".

    Each member is asked for its version, because it may have been downgraded. If a member doesn't respond, the version
    that it last reported counts.
    """
    responses = await others.ask(TakeFacts((await write_report(sharing),), sharing.chain.id), Taken)
    members = sharing.others()
    advice, release = [], FIRST_RELEASES[version]
    if outdated := [node for node in members if node in responses and responses[node].link_version < version]:
        advice.append(f"{', '.join(outdated)} must first run release {release} or later, or be removed")
    if silent := [node for node in members if node not in responses and reported_version(sharing, node) < version]:
        advice.append(f"{', '.join(silent)} must first be reachable and run release {release} or later, or be removed")
    return "; ".join(advice)


async def require_version(sharing: ReplicatedState, others: PeerConnections, feature: str, *, version: int) -> None:
    """Raises `HsmRefusal` unless every member supports at least this version of the HSM link protocol.

    Call this before storing a record that older members can't decode. An older member stops replicating at the first
    record that it can't decode. If the database already has a record that needs `version`, older members are stuck
    anyway, so the check is skipped.
    """
    if sharing.store.link_version >= version:
        return
    if advice := await upgrade_advice(version, sharing, others):
        raise HsmRefusal(HsmCode.NOT_ENABLED, f"for {feature}, {advice}")
    if version == FactKind.VERSION_3.link_version:
        await others.tell([await sharing.say(FactKind.VERSION_3, VERSION_NAME, b"")])
