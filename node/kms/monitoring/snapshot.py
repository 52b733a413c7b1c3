"""A point-in-time view of a node, for its metrics. Reading it never waits and has no side effects."""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property

from keycluster.cluster.cluster_time import ClockVerdict
from keycluster.cluster.environment import Children, Clock, ProcessUsage
from keycluster.cluster.raft.core import RaftCore
from keycluster.cluster.schema.region.clock import load_clock
from keycluster.cluster.schema.region.members import MemberRole, MemberState, load_members
from keycluster.cluster.schema.region.records import load_region
from keycluster.cluster.schema.region.voids import command_name, load_quarantines
from keycluster.cluster.types import SECOND, ClusterTime
from keycluster.cluster.wire.admin import ArchiveStatus, BackupExposure, BackupStatus, NodeCondition, RegionLink
from keycluster.node.common.system.certificate_files import CertificateFiles
from keycluster.node.kms.audit.delivery import DeliveryStatus
from keycluster.node.kms.config import NodeConfig
from keycluster.node.kms.member import Member
from keycluster.node.kms.processes.messages import ApiLoad
from keycluster.node.kms.processes.supervised import ServerState, SupervisedServer
from keycluster.node.kms.request_server import RequestServer
from keycluster.node.kms.services import NodeServices
from keycluster.node.kms.serving.api.response_counts import ResponseCounts
from keycluster.node.kms.serving.handlers.region.custody import custody_status
from keycluster.node.kms.serving.issuers.status import failing_issuers
from keycluster.node.kms.upkeep.archive.status import archive_status, archive_warnings
from keycluster.node.kms.upkeep.backup.status import backup_status
from keycluster.node.kms.upkeep.consensus.interface import MemberStatus

NO_LEASE = "it has no lease"
OLD_STATE = "it needs a majority of nodes with this release, to bring its data up to date"
WRONG_CLOCK = "its clock is off"
NO_LEADER = "it can't reach a leader"
NO_RECORDS = "it can't store audit records"
STOPPING = "it is stopping"
NO_CERTIFICATE = "it has no usable certificate for the AWS API"


@dataclass(frozen=True, slots=True)
class ApiMetrics:
    """Counters for one of the two APIs, summed over all the node's processes."""

    answers: ResponseCounts
    connections: int
    turned_away: int
    waiting: int


class MetricsSnapshot:
    """The source of metric values and readiness. A new instance is created for each monitoring request."""

    def __init__(
        self,
        config: NodeConfig,
        *,
        release: str,
        commit: str | None,
        member: Member,
        server: RequestServer,
        duties: NodeServices,
        others: Sequence[SupervisedServer] = (),
        clock: Clock,
        restarts: Callable[[], int],
        children: Children | None = None,
        is_stopping: bool = False,
        certificate: CertificateFiles | None = None,
    ) -> None:
        """`others` are the request servers besides `server`. Their statistics lag by up to half a second."""
        self.config = config
        self.duties = duties
        self.others = others
        self.release = release
        self.commit = commit or "unknown"
        self.member = member
        self.server = server
        self.now = clock.now()
        self.restarts = restarts()
        self._children = children
        self._is_stopping = is_stopping
        self._certificate = certificate

    def not_ready(self) -> str:
        """Returns why a load balancer should skip this node, or "" if it can serve both reads and writes."""
        consensus, node = self.member.consensus, self.config.node
        if self._is_stopping:
            return STOPPING
        if self._certificate is not None and self._certificate.is_missing:
            return NO_CERTIFICATE
        if not consensus.may_serve():
            return self._why_not_serving()
        if consensus.leader != node and consensus.leader not in self.member.peers.connected():
            return NO_LEADER
        # Safety rule 1: a store's outage fills all spools alike. If all nodes then left the load balancer, nobody could
        # revoke anything.
        room = self.server.room
        return NO_RECORDS if room.trouble or (room.is_full and self.member.another_has_spool_space()) else ""

    def _why_not_serving(self) -> str:
        if self.member.replica.clock_verdict is ClockVerdict.REFUSES:
            return f"{WRONG_CLOCK} by {self.clock_offset_s or 0:+.0f} s from cluster time: correct it (NTP)"
        has_state = load_region(self.member.consensus.view) is not None  # A new node has yet to receive it.
        return OLD_STATE if has_state and self.member.replica.has_old_state else NO_LEASE

    @cached_property
    def status(self) -> MemberStatus:
        return self.member.consensus.status()

    @property
    def core(self) -> RaftCore:
        return self.member.replica.core

    @property
    def apis(self) -> dict[str, ApiMetrics]:
        """Each API's counters, keyed by its name in the configuration."""
        apis = {}
        for name, api in self.server.apis.items():
            loads = [other.condition.apis.get(name, ApiLoad()) for other in self.others]
            apis[name] = ApiMetrics(
                api.counts,
                connections=api.connections.count + sum(load.connections for load in loads),
                turned_away=api.connections.refused + api.connections.evicted,
                waiting=api.in_flight.count + sum(load.waiting for load in loads),
            )
        return apis

    @property
    def servers_by_state(self) -> dict[ServerState, int]:
        states = [ServerState.READY, *(other.state for other in self.others)]
        return {state: states.count(state) for state in ServerState}

    @property
    def cache_bytes(self) -> int:
        own = self.server.context.cache.statistics().bytes_kept
        return own + sum(other.condition.cache_bytes for other in self.others)

    @cached_property
    def delivery(self) -> DeliveryStatus:
        return self.duties.delivery.status()

    @property
    def children_usage(self) -> ProcessUsage:
        return ProcessUsage() if self._children is None else self._children.usage()

    @cached_property
    def backups(self) -> BackupStatus:
        return backup_status(self.member.consensus.view)

    @cached_property
    def exposure(self) -> BackupExposure:
        return self.duties.exposure.exposure()

    @property
    def exposure_age_s(self) -> float | None:
        return 0 if self.exposure.keys == 0 else self.age_s(self.exposure.oldest)

    @cached_property
    def archive(self) -> ArchiveStatus | None:
        return archive_status(self.member.consensus.view, self.duties.archiver())

    @property
    def is_archive_failing(self) -> bool | None:
        condition = self.duties.archiver()
        return None if condition is None else condition.failure is not None

    @cached_property
    def condition(self) -> NodeCondition:
        return self.duties.condition()

    @property
    def voters_by_az(self) -> Counter[str]:
        voters = self.core.membership.voters
        return Counter(member.az for member in load_members(self.member.consensus.view) if member.node in voters)

    @property
    def custody_change_ages_s(self) -> dict[str, float]:
        return {kind.event: kind.age_seconds for kind in custody_status(self.member.consensus).changes}

    @property
    def standby_nodes(self) -> int:
        """The number of permanent learners in AZs that have no voter."""
        voters = self.voters_by_az
        return sum(
            member.state is MemberState.ACTIVE and member.wanted is MemberRole.LEARNER and member.az not in voters
            for member in load_members(self.member.consensus.view)
        )

    @property
    def warning_subjects(self) -> list[str]:
        has_archive_warning = any(archive_warnings(self.member.consensus.view, self.duties.archiver()))
        return [*(warning.about for warning in self.condition.warnings), *(["archive"] if has_archive_warning else [])]

    @cached_property
    def links(self) -> tuple[RegionLink, ...]:
        return self.duties.links.describe()

    @property
    def failing_issuers(self) -> int:
        return len(failing_issuers(self.member.consensus.view))

    @property
    def void_commands(self) -> dict[tuple[str, ...], int]:
        """The number of void commands of each quarantined type, by its name and whether it can revoke access."""
        quarantines = load_quarantines(self.member.consensus.view).values()
        return {(command_name(one.tag), str(one.may_revoke).lower()): one.count for one in quarantines}

    @property
    def backup_age_s(self) -> float | None:
        return self.age_s(self.backups.last_backup)

    def age_s(self, unix_seconds: float | None) -> float | None:
        return None if unix_seconds is None else self.seconds_since(ClusterTime(int(unix_seconds * SECOND)))

    def seconds_since(self, time: ClusterTime | None) -> float | None:
        """Returns the seconds of cluster time since `time`, or None if either time is unknown."""
        now = self.status.cluster_time
        return None if time is None or now is None else max(0, now - time) / SECOND

    @property
    def certificate_left_s(self) -> float | None:
        return None if self._certificate is None else self._certificate.seconds_left()

    @property
    def time_ahead_s(self) -> float | None:
        median = self.status.median_clock
        return None if median is None else self.seconds_since(ClusterTime(median))

    @property
    def unproven_s(self) -> float | None:
        clock = load_clock(self.member.consensus.view)
        return (clock.time - clock.proven) / SECOND if clock is not None and clock.is_correctable else None

    @property
    def clock_offset_s(self) -> float | None:
        offset = self.member.replica.clock_offset_ns(self.now)
        return None if offset is None else offset / SECOND
