"""Decides whether a revocation or deletion is durable, and whether an HSM node may have missed such an update.

A revocation takes effect at each node on arrival, and is never rolled back. But if all nodes with the revocation are
lost, the revoked user or key still works at the remaining nodes. So clients are told of success only once enough nodes
have stored the revocation (`is_durable`).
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

    A revocation is acknowledged to the client once two AZs have stored it. So the result is true if `unheard` spans two
    AZs: those nodes could have acknowledged a revocation among themselves.

    The result is also true if this node and the peers that it reaches are all in one AZ, and some node is unreachable.
    The administrator may believe that this AZ is lost, and have removed its nodes. The nodes in `unheard` would then be
    the whole cluster, and could acknowledge revocations even from a single AZ.
    """
    heard = [node for node in azs if node not in unheard]
    return bool(unheard) and (not is_durable(azs, missing=unheard) or is_durable(azs, missing=heard))


def absence_obstacle(absent_azs: Mapping[NodeId, str]) -> str:
    """Returns the reason why the cluster's CA can't be rotated without the HSM nodes in `absent_azs`, or "" if it can.

    All absent nodes must be in the same AZ. A write is acknowledged once two AZs have stored it, so absent nodes in two
    AZs could hold its only copies. That write would then be undone, because a node that missed a rotation stops using
    the updates that the participants lack.
    """
    if len(set(absent_azs.values())) < AZS_MIN:
        return ""
    return (
        f"only the members of one AZ may miss a rotation, but {', '.join(sorted(absent_azs))} aren't connected and "
        "serving: start or remove them"
    )
