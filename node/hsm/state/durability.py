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
    """Whether the HSM nodes that this node can't reach (`unheard`) could have revoked a user's access without it.

    `azs` maps every node of the cluster to its AZ.
    """
    heard = [node for node in azs if node not in unheard]
    # There are two cases. If this node and the peers that it reaches are all in one AZ, the officer may have given that
    # AZ up and removed its nodes, leaving `unheard` as the whole cluster. And if `unheard` spans two AZs, those nodes
    # can commit among themselves, because a revocation is acknowledged once two AZs have stored it.
    return bool(unheard) and (not is_durable(azs, missing=unheard) or is_durable(azs, missing=heard))


def absence_obstacle(absent_azs: Mapping[NodeId, str]) -> str:
    """Returns the reason why the cluster's CA can't be rotated without the HSM nodes in `absent_azs`, or "" if it can.

    All absent nodes must be in the same AZ, or the rotation could lose an acknowledged write.
    """
    # A rotation undoes any write that only absent nodes have. A write is acknowledged once two AZs have stored it, so
    # absent nodes in two AZs could hold its only copies.
    if len(set(absent_azs.values())) < AZS_MIN:
        return ""
    return (
        f"only the members of one AZ may miss a rotation, but {', '.join(sorted(absent_azs))} aren't connected and "
        "serving: start or remove them"
    )
