"""Collects the nodes' statuses, and derives the overview's diagram and warnings from them."""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from keycluster.client import errors
from keycluster.client.key_client import KeyClient
from keycluster.cluster.wire.admin import NodeStatusResponse, RegionLink
from keycluster.console.failures import Outcome, attempt_all
from keycluster.console.formatting import cli, duration, plural

STATUS_S_MAX: Final = 2.0
LAG_ENTRIES_MAX: Final = 1_000
"""The nodes are asked at slightly different moments, so a busy region always shows some lag."""
AUDIT_DELAY_S_MAX: Final = 15 * 60
BACKUP_AGE_S_MAX: Final = 36 * 3600
"""As in `keycluster status`: a nightly backup was missed."""
UNARCHIVED_S_MAX: Final = 120
LINK_LAG_S_MAX: Final = 60

_FULL_DISKS: Final = re.compile(r"disk nearly full on ([^:]+):")


@dataclass(frozen=True, slots=True)
class NodeHealth:
    id: str
    az: str
    role: str
    status: NodeStatusResponse | None
    """None if the node doesn't respond."""
    is_leader: bool
    lag: int
    """The number of log entries that the node is behind the most advanced one."""
    is_disk_full: bool

    @property
    def tone(self) -> str:
        if self.status is None:
            return "bad"
        return "ok" if self.status.serving and not self.is_disk_full else "warn"


@dataclass(frozen=True, slots=True)
class Problem:
    tone: str
    title: str
    advice: str
    command: str = ""


@dataclass(frozen=True, slots=True)
class RegionHealth:
    nodes: tuple[NodeHealth, ...]
    newest: NodeStatusResponse | None
    """The leader's status, or else the one with the highest term. None if no node responds."""

    @property
    def leader(self) -> NodeHealth | None:
        return next((node for node in self.nodes if node.is_leader), None)

    @property
    def serving(self) -> int:
        return sum(node.status is not None and node.status.serving for node in self.nodes)

    @property
    def audit_bytes(self) -> int:
        return sum(node.status.audit_bytes or 0 for node in self.nodes if node.status is not None)

    def age(self, moment: float | None) -> float:
        """Returns the seconds since `moment` on the region's clock, or 0 if either is unknown."""
        now = None if self.newest is None else self.newest.cluster_time
        return 0.0 if now is None or moment is None else now - moment

    def problems(self) -> list[Problem]:
        """Returns the warnings, most serious first."""
        found = list(self._quorum_problems())
        for node in self.nodes:
            found += self._node_problems(node)
        if self.newest is not None:
            found += self._backup_problems(self.newest)
            found += filter(None, map(_link_problem, self.newest.links))
        return sorted(found, key=lambda problem: problem.tone != "bad")

    def _quorum_problems(self) -> Iterator[Problem]:
        voters = [node for node in self.nodes if node.role == "voter"]
        responding, quorum = sum(node.status is not None for node in voters), len(voters) // 2 + 1
        if self.newest is None:
            yield Problem("bad", "No node responds", "Check the nodes and the console's network.", cli("status"))
        elif responding < quorum:
            advice = (
                f"{responding} of {len(voters)} voters respond, and a quorum needs {quorum}. Start the others. "
                "If they are lost permanently, follow the runbook for `keycluster region recover`."
            )
            yield Problem("bad", "The region has no quorum", advice, cli("status"))
        elif self.leader is None:
            advice = "An election takes a few seconds. If this lasts, check that the voters can reach each other."
            yield Problem("bad", "The region has no leader", advice, cli("status"))
        elif responding == quorum < len(voters):
            yield Problem("warn", "One more failure would stop the region", "Restart or replace the missing voters.")

    def _node_problems(self, node: NodeHealth) -> Iterator[Problem]:
        if node.status is None:
            title, advice = f"{node.id} doesn't respond", "Check its machine and its log, and restart it."
            if self.leader is not None and self.serving:
                yield Problem(
                    "bad", title, f"{advice} If it is lost permanently, remove it:", cli("node", "remove", node.id)
                )
            elif self.newest is not None:
                yield Problem("bad", title, advice)
            return
        if not node.status.serving and self.leader is not None:
            advice = "It serves again once it reaches the leader and has caught up. If this lasts, check its log."
            yield Problem("warn", f"{node.id} has no lease", advice)
        if node.lag > LAG_ENTRIES_MAX:
            yield Problem(
                "warn", f"{node.id} is {plural(node.lag, 'entry', 'entries')} behind", "Check its disk and network."
            )
        if (delay := self.age(node.status.audit_oldest)) > AUDIT_DELAY_S_MAX:
            advice = "Check its access to the object store. It stops serving when its audit spool is full."
            yield Problem("warn", f"{node.id} has delivered no audit records for {duration(delay)}", advice)

    def node_warnings(self) -> dict[str, list[str]]:
        """Maps each warning that nodes report themselves to those nodes. These warnings include their remedy."""
        found: dict[str, list[str]] = {}
        for node in self.nodes:
            for warning in () if node.status is None else node.status.warnings:
                found.setdefault(warning, []).append(node.id)
        return found

    def _backup_problems(self, status: NodeStatusResponse) -> Iterator[Problem]:
        if (backups := status.backups) is None:
            return
        backup = cli("backup", "create", "FILE")
        if backups.recovery_key is None:
            advice = "Create a recovery key, then take a backup."
            yield Problem("warn", "The region can't be backed up", advice, cli("recovery-key", "create"))
        elif backups.archive is not None and backups.is_archived:
            if backups.exposure is not None and (age := self.age(backups.exposure.oldest)) > UNARCHIVED_S_MAX:
                title = f"Key material has waited {duration(age)} for the archive"
                yield Problem("bad", title, "A disaster would lose it. Check the archive's store.", cli("status"))
            if (age := self.age(backups.archive.last_snapshot)) > BACKUP_AGE_S_MAX:
                title = f"The archive's last snapshot is {duration(age)} old"
                yield Problem("warn", title, "The leader's log says why.")
        elif backups.records_backups and backups.last_backup is None:
            yield Problem("warn", "There is no verified backup", "Take one, and schedule a nightly one.", backup)
        elif (age := self.age(backups.last_backup)) > BACKUP_AGE_S_MAX:
            yield Problem("warn", f"The last backup is {duration(age)} old", "Check the job that takes it.", backup)


def _link_problem(link: RegionLink) -> Problem | None:
    name = f"The link to {link.peer_region}"
    if link.state == "held":
        advice = "This region was restored or recovered. Check the link's accounts, then confirm it."
        return Problem("warn", f"{name} is held", advice, cli("region", "link", "confirm", link.peer_region))
    if link.state != "offered" and (link.connected is False or link.error):
        advice = f"{link.error or 'The other region does not respond'}. Both regions keep serving their own keys."
        return Problem("bad", f"{name} is down", advice, cli("region", "link", "list"))
    if (link.lag_seconds or 0) > LINK_LAG_S_MAX:
        return Problem("warn", f"{name} is {duration(link.lag_seconds or 0)} behind", "Check the other region.")
    return None


def assess(known: Mapping[str, str], statuses: Sequence[NodeStatusResponse]) -> RegionHealth:
    """Combines the statuses. `known` maps the client's nodes to their AZs, in case that no node responds."""
    newest = max(statuses, key=lambda each: (each.term, each.leader == each.node_id, each.serving), default=None)
    if newest is None:
        return RegionHealth(tuple(NodeHealth(name, az, "", None, False, 0, False) for name, az in known.items()), None)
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
            # Followers go on naming a dead leader until they hold an election.
            is_leader=member.node_id == newest.leader == newest.node_id,
            lag=0 if status is None else applied - status.applied_index,
            is_disk_full=member.node_id in full,
        )
        for member in newest.members
    )
    return RegionHealth(nodes, newest)


async def region_health(client: KeyClient) -> RegionHealth:
    """Asks all nodes concurrently. Raises `AccessDeniedException` unless the caller is an operator."""
    known = {str(node.node): node.az for node in client.statistics()}
    outcomes: list[Outcome[NodeStatusResponse]] = await attempt_all(
        *(client.at(name).node_status(timeout=STATUS_S_MAX) for name in known)
    )
    for outcome in outcomes:
        if outcome.failure is not None and outcome.failure.is_denied:
            raise errors.AccessDeniedException(outcome.failure.message)
    return assess(known, [outcome.value for outcome in outcomes if outcome.value is not None])
