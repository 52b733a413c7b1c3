"""Checks, when an entry is first considered committed, that no member without it could win an election.

Leader Completeness in `safety.py` covers the leaders that were elected. This covers all that could be elected if the
right machines crashed now. It follows from the same proof (dissertation 3.6.3): the log of a member without the entry
is less up to date than those of a majority. Only disks are compared, since a crash loses everything else.
"""

from collections.abc import Iterable

from keycluster.cluster.raft.messages import Entry, EntryKind, Membership, decode_membership_entry
from keycluster.simulations.core.checks.findings import Violation
from keycluster.simulations.core.checks.safety import LEADER_COMPLETENESS
from keycluster.simulations.core.machine import Machine
from keycluster.simulations.core.replica_process import Disk


def memberships_on(disk: Disk) -> list[Membership]:
    """Returns the applied membership, followed by the later ones in the log. A member that starts from this disk uses
    the last."""
    behind = disk.log.held[max(0, disk.state.index - disk.log.base) :]
    return [
        disk.state.membership,
        *(decode_membership_entry(e.payload).membership for e in behind if e.kind is EntryKind.MEMBERSHIP),
    ]


def require_unelectable(entry: Entry, machines: Iterable[Machine]) -> None:
    """Raises `Violation` if a machine without `entry` could be elected. Ignores machines with a rolled-back disk, which
    neither vote nor campaign."""
    whole = [machine for machine in machines if not machine.is_rolled_back]
    logs = {machine.node: machine.disk.log for machine in whole}
    ends = {node: (log.term(log.last_index), log.last_index) for node, log in logs.items()}
    for machine in whole:
        log, end = logs[machine.node], ends[machine.node]
        if log.base > entry.index or log.has(entry.index, entry.term):
            continue
        votes = [node for node, other in ends.items() if other <= end]
        membership = memberships_on(machine.disk)[-1]
        if membership.is_voter(machine.node) and membership.has_quorum(votes):
            raise Violation(
                LEADER_COMPLETENESS,
                f"{machine.node} lacks the committed {entry}, and could be elected by {' '.join(sorted(votes))}",
            )
