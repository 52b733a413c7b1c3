"""Builds and stores the status reports that two regions exchange while they replicate multi-Region keys.

A report lists the accounts whose keys the sender replicates, and the addresses of its nodes. It also has a fencing
token (`incarnation`), which distinguishes a region that was restored from a backup from the original.
"""

from msgspec.structs import replace

from keycluster.cluster.schema.commands import TIME_MAX, encode_command, region_caller
from keycluster.cluster.schema.multi_region.links import ADDRESSES_MAX, UpdateLinkedRegion
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.members import MemberState, load_members
from keycluster.cluster.schema.region.records import region_version
from keycluster.cluster.store.state import StateView
from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.errors import ConflictException
from keycluster.node.kms.upkeep.consensus.interface import ServerConsensus
from keycluster.node.kms.upkeep.links.keys import OpenLink
from keycluster.node.kms.upkeep.links.protocol import Report


def own_addresses(state: StateReader) -> tuple[str, ...]:
    """Returns the addresses at which linked regions reach this region's nodes, over Keycluster's native protocol."""
    members = (member for member in load_members(state) if member.state is not MemberState.REMOVED)
    return tuple(dict.fromkeys(member.native_address for member in members))[:ADDRESSES_MAX]


def own_report(link: OpenLink, view: StateView) -> Report:
    return Report(link.record.incarnation, link.record.accounts, own_addresses(view), view.applied_index)


def check_incarnation(link: OpenLink, incarnation: int) -> None:
    """Raises ConflictException if a message comes from an outdated copy of the linked region.

    `incarnation` is the sender's fencing token. A region that is restored from a backup gets a new one when its
    operator confirms the link.
    """
    if link.record.is_superseded(incarnation):
        raise ConflictException(
            f"A restored or recovered copy of {link.region} has taken over its link to {link.own_region}. Stop one of "
            "the two, and run `keycluster region link confirm` in the other."
        )


async def store_report(link: OpenLink, report: Report, *, node: NodeId, consensus: ServerConsensus) -> None:
    """Stores, through Raft, the accounts and addresses that a linked region has reported about itself.

    Does nothing unless the report is newer than the stored one and differs from it. Raises KmsError.
    """
    old, now = link.peer, consensus.cluster_time() or TIME_MAX  # If the time is unknown, no date is in the future.
    takes_over = link.record.yields_to(report.incarnation, now=now, version=region_version(consensus.view))
    if not takes_over:
        check_incarnation(link, report.incarnation)
    new = replace(old, incarnation=report.incarnation, accounts=report.accounts, addresses=report.addresses)
    if not takes_over and (new == old or report.index <= old.index):
        return
    body = UpdateLinkedRegion(link.region, replace(new, index=report.index))
    refusal = (await consensus.propose(encode_command(body, region_caller(node)))).error()
    # After a conflict the link's row is newer than `link`, and it is checked again for every message.
    if refusal is not None and not isinstance(refusal, ConflictException):
        raise refusal
