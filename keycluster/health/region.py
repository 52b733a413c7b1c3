"""Combines the nodes' statuses into one view of their region."""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from keycluster.cluster.wire.admin import (
    AccessKeyEntry,
    DescribeRotationResponse,
    NodeCondition,
    NodeInspection,
    NodeStatusResponse,
    NodeWarning,
    OperatorBinding,
)
from keycluster.cluster.wire.errors import NOT_READY

UNKNOWN_SUBJECT: Final = ""
"""The subject of the warnings from a release that doesn't report subjects."""

SEALED: Final = "it runs, but is sealed"
"""The trouble of a node that waits for a seal."""

_FULL_DISKS: Final = re.compile(r"disk nearly full on ([^:]+):")


@dataclass(frozen=True, slots=True)
class NodeHealth:
    id: str
    az: str
    role: str = ""
    status: NodeStatusResponse | None = None
    """None if the node doesn't respond."""
    trouble: str = ""
    """The reason why there is no status, if it is known."""
    host: str = ""
    is_leader: bool = False
    lag: int = 0
    """The number of log entries that the node is behind the most advanced one."""
    is_disk_full: bool = False

    @property
    def condition(self) -> NodeCondition | None:
        return None if self.status is None else self.status.condition

    @property
    def inspection(self) -> NodeInspection | None:
        return None if self.condition is None else self.condition.inspection

    @property
    def warnings(self) -> tuple[NodeWarning, ...]:
        if self.condition is not None:
            return self.condition.warnings
        texts = () if self.status is None else self.status.warnings
        return tuple(NodeWarning(about=UNKNOWN_SUBJECT, text=text) for text in texts)

    @property
    def is_sealed(self) -> bool:
        return self.trouble == SEALED

    @property
    def awaits_confirmation(self) -> bool:
        """Whether the node refused the access key because its region was rolled back or restored."""
        return NOT_READY in self.trouble

    @property
    def release(self) -> str | None:
        return None if self.condition is None else self.condition.release

    @property
    def commit(self) -> str | None:
        return None if self.condition is None else self.condition.commit

    @property
    def pending_release(self) -> str | None:
        """The installed release, if the node doesn't run it yet."""
        installed = None if self.inspection is None else self.inspection.installed_release
        return None if installed == self.release else installed

    @property
    def serves(self) -> bool:
        return self.status is not None and self.status.serving


@dataclass(frozen=True, slots=True)
class AddressTest:
    """The outcome of signed requests to the region's public address."""

    url: str | None
    """None if the region has no public address."""
    attempts: int = 0
    failures: tuple[str, ...] = ()
    certificate_remaining_s: float | None = None
    missed: tuple[str, ...] = ()
    """The serving nodes that no request reached, although none failed."""


@dataclass(frozen=True, slots=True)
class CaFile:
    """The observer's copy of the region's client CA."""

    path: str
    expires: float
    has_current_key: bool = True


@dataclass(frozen=True, slots=True)
class Operators:
    keys: Sequence[AccessKeyEntry]
    """The operators' active permanent keys."""
    bindings: Sequence[OperatorBinding]


@dataclass(frozen=True, slots=True)
class RegionHealth:
    nodes: tuple[NodeHealth, ...]
    newest: NodeStatusResponse | None
    """The leader's status, or else the one with the highest term. None if no node responds."""
    address: AddressTest | str = "only `keycluster status` and `doctor` test it"
    """A string says why the address wasn't tested."""
    rotation: DescribeRotationResponse | str = "only `keycluster doctor` asks for them"
    """The region's CAs. A string says why they are unknown."""
    own_clock_offset_s: float | None = None
    """The observer's clock minus cluster time, if it was measured."""
    ca_file: CaFile | None = None
    operators: Operators | str | None = None
    """None if the observer didn't ask. A string says why they are unknown."""
    open_theft_items: Mapping[str, int] | str = "only `keycluster doctor` asks for them"
    """Their numbers by kind. A string says why they are unknown."""
    undeclared_thefts: tuple[str, ...] = ()
    """The nodes that were stolen while the region couldn't record a theft."""
    is_self_tested: bool = False
    """Whether the observer has just requested self-tests. Otherwise the nodes' `peer_dials` may be outdated."""

    @property
    def voters(self) -> list[NodeHealth]:
        return [node for node in self.nodes if node.role == "voter"]

    @property
    def quorum(self) -> int:
        return len(self.voters) // 2 + 1

    @property
    def leader(self) -> NodeHealth | None:
        return next((node for node in self.nodes if node.is_leader), None)

    @property
    def sealed_text(self) -> str:
        """Names the nodes that wait for a seal. Empty if there are none."""
        sealed = [node.id for node in self.nodes if node.is_sealed]
        return f"{', '.join(sealed)} {'is' if len(sealed) == 1 else 'are'} sealed" if sealed else ""

    @property
    def serving(self) -> int:
        return sum(node.serves for node in self.nodes)

    @property
    def audit_bytes(self) -> int:
        return sum(status.audit_bytes or 0 for _, status in self.statuses())

    def statuses(self) -> Iterator[tuple[str, NodeStatusResponse]]:
        return ((node.id, node.status) for node in self.nodes if node.status is not None)

    def conditions(self) -> Iterator[tuple[str, NodeCondition]]:
        return ((node.id, node.condition) for node in self.nodes if node.condition is not None)

    def inspections(self) -> Iterator[tuple[str, NodeInspection]]:
        return ((node.id, node.inspection) for node in self.nodes if node.inspection is not None)

    def age(self, moment: float | None) -> float:
        """Returns the seconds since `moment` on the region's clock, or 0 if either is unknown."""
        return 0.0 if self.newest is None else age_s(self.newest, moment) or 0.0


def age_s(status: NodeStatusResponse, moment: float | None) -> float | None:
    """Returns the seconds since `moment` on the region's clock, or None if either is unknown."""
    return None if moment is None or status.cluster_time is None else max(0.0, status.cluster_time - moment)


def _has_disk_warning(status: NodeStatusResponse) -> bool:
    return status.condition is not None and any(warning.about == "disk" for warning in status.condition.warnings)


def assess(
    known: Mapping[str, str], statuses: Sequence[NodeStatusResponse], troubles: Mapping[str, str] | None = None
) -> RegionHealth:
    """Combines the statuses. `known` maps the client's nodes to their AZs, in case that no node responds.

    `troubles` maps nodes to the reason why they gave no status.
    """
    troubles = troubles or {}
    newest = max(statuses, key=lambda each: (each.term, each.leader == each.node_id, each.serving), default=None)
    if newest is None:
        return RegionHealth(
            tuple(NodeHealth(name, az, trouble=troubles.get(name, "")) for name, az in known.items()), None
        )
    by_node = {status.node_id: status for status in statuses}
    applied = max(status.applied_index for status in statuses)
    reports = (_FULL_DISKS.match(warning) for status in statuses for warning in status.warnings)
    full = {name for report in reports if report for name in report[1].split(", ")}
    nodes = tuple(
        NodeHealth(
            id=member.node_id,
            az=member.az,
            role=member.role or member.state,
            status=(status := by_node.get(member.node_id)),
            trouble=troubles.get(member.node_id, ""),
            host=member.native_address.rpartition(":")[0],
            # Followers go on naming a dead leader until they hold an election.
            is_leader=member.node_id == newest.leader == newest.node_id,
            lag=0 if status is None else applied - status.applied_index,
            is_disk_full=member.node_id in full or bool(status and _has_disk_warning(status)),
        )
        for member in newest.members
    )
    return RegionHealth(nodes, newest)
