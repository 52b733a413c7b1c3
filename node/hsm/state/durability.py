"""When a revocation or deletion may be reported as done, and when a member may have missed one.

A revocation takes effect at every member that it reaches, and is never rolled back. But if all of those members are
lost, the revoked user or key works again at the others. So every interface reports success only once `is_durable`.
"""

from collections.abc import Collection, Mapping
from typing import Final

from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.hsm import HsmCode, HsmRefusal

AZS_MIN: Final = 2
"""Number of AZs that must have a key before it may be used, and a revocation before it is acknowledged."""


def is_durable(azs: Mapping[NodeId, str], *, missing: Collection[NodeId]) -> bool:
    """Whether an update is durable: stored in two AZs or, if the whole cluster is in one AZ, on all of its members.

    `azs` has the AZ of each current member, and `missing` the members that aren't known to have the update on disk.
    """
    holders = [az for node, az in azs.items() if node not in missing]
    return len(set(holders)) >= AZS_MIN or 0 < len(holders) == len(azs)


def require_durable(azs: Mapping[NodeId, str], *, missing: Collection[NodeId]) -> None:
    """Raises `HsmRefusal` unless an update is stored in two AZs or, if the cluster has only one AZ, on all members.

    `azs` has each member's AZ, and `missing` the members that aren't known to have the update.
    """
    if not is_durable(azs, missing=missing):
        raise HsmRefusal(HsmCode.TOO_FEW_COPIES, not_durable_text(azs, missing=missing))


def not_durable_text(azs: Mapping[NodeId, str], *, missing: Collection[NodeId]) -> str:
    holders = ", ".join(sorted(node for node in azs if node not in missing))
    return (
        f"this is in effect only at {holders}, and isn't durable yet: repeat it when "
        f"{', '.join(sorted(missing))} can be reached, or after the officer has removed any member that is lost"
    )


def is_cut_off(azs: Mapping[NodeId, str], *, unheard: Collection[NodeId]) -> bool:
    """Whether this HSM node may have missed an acknowledged revocation, given that it can't reach the nodes `unheard`.

    A revocation is acknowledged once two AZs have stored it, so the result is true if `unheard` spans two AZs. It is
    also true if this node's side of the partition is too small to acknowledge a revocation. The officer may have
    removed the nodes on this side as lost, after which the other side acknowledges revocations without them.
    """
    heard = [node for node in azs if node not in unheard]
    return bool(unheard) and (not is_durable(azs, missing=unheard) or is_durable(azs, missing=heard))


def absence_obstacle(absent_azs: Mapping[NodeId, str]) -> str:
    """Returns the reason why a CA rotation can't proceed while members in these AZs are absent, or "".

    The absent members must all be in one AZ. A member that missed a rotation later undoes the updates that the rotated
    members lack. An update is acknowledged once two AZs have it, so absent members in two AZs could end up undoing an
    acknowledged update.
    """
    if len(set(absent_azs.values())) < AZS_MIN:
        return ""
    return (
        f"only the members of one AZ may miss a rotation, but {', '.join(sorted(absent_azs))} aren't connected and "
        "serving: start or remove them"
    )
