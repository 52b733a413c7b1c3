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
    """Whether two AZs have an update, or all members of a cluster in one AZ.

    `azs` has the AZ of each current member, and `missing` the members that aren't known to have the update on disk.
    """
    holders = [az for node, az in azs.items() if node not in missing]
    return len(set(holders)) >= AZS_MIN or 0 < len(holders) == len(azs)


def require_durable(azs: Mapping[NodeId, str], *, missing: Collection[NodeId]) -> None:
    """Raises `HsmRefusal` unless two AZs have an update, or all members of a cluster that is in one AZ."""
    if not is_durable(azs, missing=missing):
        raise HsmRefusal(HsmCode.TOO_FEW_COPIES, not_durable_text(azs, missing=missing))


def not_durable_text(azs: Mapping[NodeId, str], *, missing: Collection[NodeId]) -> str:
    holders = ", ".join(sorted(node for node in azs if node not in missing))
    return (
        f"this is in effect only at {holders}, and isn't durable yet: repeat it when "
        f"{', '.join(sorted(missing))} can be reached, or after the officer has removed any member that is lost"
    )


def is_cut_off(azs: Mapping[NodeId, str], *, unheard: Collection[NodeId]) -> bool:
    """Whether a member that has no contact with the members in `unheard` may have missed a successful revocation.

    A revocation succeeds once two AZs have it, so this is true if `unheard` spans two AZs. It is also true if the
    members still in contact are too few for a revocation of their own: the officer may have removed them as lost, after
    which the others no longer need them.
    """
    heard = [node for node in azs if node not in unheard]
    return bool(unheard) and (not is_durable(azs, missing=unheard) or is_durable(azs, missing=heard))


def absence_obstacle(absent_azs: Mapping[NodeId, str]) -> str:
    """Returns the reason why a CA rotation can't proceed while members in these AZs are absent, or "".

    Absent members must all be in one AZ. When they return, they undo the updates that only they have, and members in
    two AZs could already have reported such an update as successful.
    """
    if len(set(absent_azs.values())) < AZS_MIN:
        return ""
    return (
        f"only the members of one AZ may miss a rotation, but {', '.join(sorted(absent_azs))} aren't connected and "
        "serving: start or remove them"
    )
