"""The catalogue of a node's metrics: each one's name, description and source.

Values are read at scrape time, so a metric costs nothing between scrapes. `make api` writes the same table to
docs/reference/metrics.md.

Anyone who can reach the port can read the metrics, so no label names an account, a key, an access key or a custom key
store.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import Final

from keycluster.node.common.monitoring.metric import Kind, Labels, Metric, Times
from keycluster.node.kms.audit.spool_capacity import UNLIMITED

# `make api` imports this table, so it must not depend on generated code.
lazy from keycluster.cluster.wire.admin import ArchiveStatus, NodeInspection
lazy from keycluster.node.kms.monitoring.snapshot import MetricsSnapshot

PREFIX: Final = "keycluster_"
TAKEN: Final = ""
"""The value of the `code` label for a successful request."""


def _one(
    name: str, text: str, read: Callable[[MetricsSnapshot], float | None], *, kind: Kind = Kind.GAUGE
) -> Metric[MetricsSnapshot]:
    """Defines a metric without labels. It is omitted while its value is None."""

    def values(seen: MetricsSnapshot) -> Mapping[Labels, float | Times]:
        value = read(seen)
        return {} if value is None else {(): value}

    return Metric(PREFIX + name, text, kind, (), values)


def _of_archive(name: str, text: str, read: Callable[[ArchiveStatus], float | None]) -> Metric[MetricsSnapshot]:
    return _one(name, text, lambda seen: None if seen.archive is None else read(seen.archive))


def _inspected(name: str, text: str, read: Callable[[NodeInspection], float]) -> Metric[MetricsSnapshot]:
    return _one(name, text, lambda seen: None if seen.condition.inspection is None else read(seen.condition.inspection))


def _count(name: str, text: str, read: Callable[[MetricsSnapshot], float]) -> Metric[MetricsSnapshot]:
    return _one(name, text, read, kind=Kind.COUNTER)


def _each(
    name: str,
    text: str,
    labels: Labels,
    read: Callable[[MetricsSnapshot], Mapping[Labels, float | Times]],
    *,
    kind: Kind = Kind.GAUGE,
) -> Metric[MetricsSnapshot]:
    return Metric(PREFIX + name, text, kind, labels, read)


def _requests(seen: MetricsSnapshot) -> Iterator[tuple[Labels, float]]:
    for api, counted in seen.apis.items():
        for operation, times in counted.answers.times.items():
            yield (api, operation, TAKEN), sum(times[:-1])
        for (operation, code), count in counted.answers.refused.items():
            yield (api, operation, code), count


METRICS: Final = (
    _each(
        "node_info",
        "Always 1. The labels identify the node, its release and the commit of its code",
        ("region", "node", "az", "release", "commit"),
        lambda seen: {(seen.config.region, seen.config.node, seen.config.az, seen.release, seen.commit): 1},
    ),
    _one(
        "ready", "1 if the node can serve reads and writes, as reported by `/ready`", lambda seen: not seen.not_ready()
    ),
    _each(
        "warnings",
        "1 for each subject with an active warning. `keycluster status` shows the full message",
        ("about",),
        lambda seen: {(subject,): 1 for subject in seen.warning_subjects},
    ),
    _count("actor_restarts_total", "Restarts of failed components within the node", lambda seen: seen.restarts),
    _each(
        "void_commands",
        "Commands that the region skipped because of a bug. A series ends 24 running hours after its last one",
        ("command", "revokes"),
        lambda seen: seen.void_commands,
    ),
    _each(
        "seals",
        "The node's seals by the result of their last test: `ok`, `failed` or `untested`",
        ("state",),
        lambda seen: {(state,): count for state, count in seen.duties.seals().counts().items()},
    ),
    _inspected(
        "key_files_on_data_disk",
        "The seals' key files that are on the same disk as the data directory",
        lambda inspection: len(inspection.key_files_on_data_disk),
    ),
    _one("voter", "1 if the node is a voter", lambda seen: seen.config.node in seen.core.membership.voters),
    _one(
        "voter_locked_out",
        "1 if the node is a voter and all its seals fail, so that it couldn't restart",
        lambda seen: seen.duties.seals().is_locked_out and seen.config.node in seen.core.membership.voters,
    ),
    # Requests.
    _each(
        "requests_total",
        "Requests by API, operation and error code. The code is empty for a successful request",
        ("api", "operation", "code"),
        lambda seen: dict(_requests(seen)),
        kind=Kind.COUNTER,
    ),
    _each(
        "request_seconds",
        "Latency of successful requests, from arrival until the response is sent",
        ("api", "operation"),
        lambda seen: {
            (api, operation): times
            for api, counted in seen.apis.items()
            for operation, times in counted.answers.times.items()
        },
        kind=Kind.HISTOGRAM,
    ),
    _each(
        "requests_waiting",
        "Requests waiting for consensus, for an HSM, or for their client to read",
        ("api",),
        lambda seen: {(api,): counted.waiting for api, counted in seen.apis.items()},
    ),
    _each(
        "connections",
        "Open client connections",
        ("api",),
        lambda seen: {(api,): counted.connections for api, counted in seen.apis.items()},
    ),
    _each(
        "connections_refused_total",
        "Connections closed because a connection limit was reached",
        ("api",),
        lambda seen: {(api,): counted.turned_away for api, counted in seen.apis.items()},
        kind=Kind.COUNTER,
    ),
    _one(
        "aws_certificate_remaining_seconds",
        "Time until the certificate in use expires, if it is from the `certificate` setting of `[aws]`",
        lambda seen: seen.certificate_left_s,
    ),
    _each(
        "request_servers",
        "Request server processes by state: `ready`, `late`, `starting` or `down`",
        ("state",),
        lambda seen: {(state.value,): count for state, count in seen.servers_by_state.items()},
    ),
    _count(
        "request_server_restarts_total",
        "Restarts of request servers that exited or hung",
        lambda seen: sum(other.restarts for other in seen.others),
    ),
    # Leases and leader.
    _one("lease", "1 while the node holds a lease, which it needs to serve requests", lambda seen: seen.status.serving),
    _count("lease_lapses_total", "Leases that expired before they were renewed", lambda seen: seen.status.lapses),
    _one("leader", "1 if this node is the Raft leader", lambda seen: seen.core.is_leader),
    _one("leader_known", "1 if the node knows the current leader", lambda seen: seen.status.leader is not None),
    _one("term", "The Raft term, which increases with each election", lambda seen: seen.status.term),
    _each(
        "members",
        "Members of the region by role: `voter` or `learner`",
        ("role",),
        lambda seen: {
            ("voter",): len(seen.core.membership.voters),
            ("learner",): len(seen.core.membership.learners),
        },
    ),
    _each(
        "az_voters",
        "The region's voters in each availability zone",
        ("az",),
        lambda seen: {(az,): count for az, count in seen.voters_by_az.items()},
    ),
    _one(
        "standby_nodes",
        "The region's permanent learners in availability zones without a voter",
        lambda seen: seen.standby_nodes,
    ),
    _each(
        "custody_change_age_seconds",
        "The time since the newest custody change of each kind. Absent after 30 days",
        ("event",),
        lambda seen: {(event,): age_s for event, age_s in seen.custody_change_ages_s.items()},
    ),
    _one(
        "peers_connected",
        "Other members that this node is connected to",
        lambda seen: len(seen.member.peers.connected()),
    ),
    _one(
        "version",
        "The region's version. It increases once all nodes run a release that supports the next one",
        lambda seen: seen.core.version,
    ),
    # The log.
    _one("log_index", "Index of the last entry in this node's log", lambda seen: seen.core.last_index),
    _one("log_committed_index", "Index of the last committed entry", lambda seen: seen.core.commit_index),
    _one(
        "log_applied_index",
        "Index of the last entry that this node has applied",
        lambda seen: seen.member.replica.applied_index,
    ),
    _one(
        "log_settled_index",
        "Index of the last entry that all serving nodes have applied",
        lambda seen: seen.status.settled_index,
    ),
    _each(
        "member_lag_entries",
        "Replication lag of each member, in log entries. Reported only by the leader",
        ("member",),
        lambda seen: {
            (member,): seen.core.last_index - progress.match for member, progress in seen.core.progress.items()
        },
    ),
    # Clock, disk and caches.
    _one(
        "clock_offset_seconds",
        "This machine's clock minus the voters' median. Beyond 60 s in either direction the node rejects requests",
        lambda seen: seen.clock_offset_s,
    ),
    _one(
        "cluster_time_ahead_seconds",
        "Cluster time minus the median of the voters' clocks, at least 0. Above 60, the clocks are slow or were fast",
        lambda seen: seen.time_ahead_s,
    ),
    _one(
        "unproven_time_seconds",
        "The downtime and forward clock jumps since the time was last confirmed",
        lambda seen: seen.unproven_s,
    ),
    _one("disk_free_bytes", "Free space on the data directory's disk", lambda seen: seen.member.free_bytes),
    _one(
        "log_sync_seconds",
        "Median duration of the last 15 synced writes to the Raft log, within 10 minutes. 0 if there were none",
        lambda seen: seen.member.driver.sync_times.median_s,
    ),
    _one(
        "store_verification_age_seconds",
        "Time since the start of the last verification that the log and the state passed. They are verified daily",
        lambda seen: seen.member.upkeep.verification_age_s,
    ),
    _one(
        "cache_bytes",
        "Memory used by cached keys and rows",
        lambda seen: seen.cache_bytes,
    ),
    _one(
        "cache_max_bytes",
        "Memory limit for cached keys and rows",
        lambda seen: seen.server.context.cache.bytes_max * (1 + len(seen.others)),
    ),
    _count(
        "cache_loads_total",
        "Cache misses: keys and rows that had to be read from the store",
        lambda seen: seen.server.context.cache.loads + sum(other.cache_loads for other in seen.others),
    ),
    # The audit trail.
    _one(
        "audit_spool_bytes",
        "Size of the undelivered audit records on this node",
        lambda seen: seen.server.room.total,
    ),
    _one(
        "audit_spool_max_bytes",
        "Spool size at which no account can use its keys at this node",
        lambda seen: None if seen.server.room.limit == UNLIMITED else seen.server.room.data_max,
    ),
    _one(
        "audit_spool_remaining_seconds",
        "Time until a full spool refuses the first account's calls, or 0 if it does. Absent unless records pile up",
        lambda seen: seen.duties.spool_limit.seconds_left(),
    ),
    _one(
        "audit_spool_failing",
        "1 if the node can't store audit records, or their disk has under 64 MiB free. It rejects accounts' requests",
        lambda seen: bool(seen.server.room.trouble),
    ),
    _one(
        "audit_undelivered_seconds",
        "Age of the oldest undelivered audit record, or 0 if there is none",
        lambda seen: seen.seconds_since(seen.delivery.oldest) if seen.delivery.oldest else 0,
    ),
    _one(
        "audit_delivery_failing",
        "1 if delivery to the audit store is failing",
        lambda seen: seen.duties.delivery.failure is not None,
    ),
    _inspected(
        "audit_on_machine",
        "1 if the node delivers audit files to a directory that is on no network file system",
        lambda inspection: inspection.trail_on_machine,
    ),
    _count(
        "audit_minimal_records_total",
        "Audit records that couldn't be rendered, and were delivered in a minimal form",
        lambda seen: seen.delivery.minimal_records,
    ),
    _one(
        "audit_signed_seconds",
        "Time for which the oldest unsigned audit file has waited for a digest, or 0 if there is none",
        lambda seen: seen.seconds_since(since) if (since := seen.duties.unsigned_since()) else 0,
    ),
    _one(
        "issuers_failing",
        "Issuers of identity tokens whose keys the leader couldn't fetch at its latest attempt",
        lambda seen: seen.failing_issuers,
    ),
    # Links to other regions.
    _each(
        "link_state",
        "1 for the state of each link to another region: `offered`, `syncing`, `active` or `held`",
        ("peer", "state"),
        lambda seen: {(link.peer_region, link.state): 1 for link in seen.links},
    ),
    _each(
        "link_connected",
        "1 if the linked region responds. Only the leader reports it",
        ("peer",),
        lambda seen: {(link.peer_region,): link.connected for link in seen.links if link.connected is not None},
    ),
    _each(
        "link_lag_seconds",
        "Age of the oldest write that the linked region hasn't acknowledged, or 0 if there is none",
        ("peer",),
        lambda seen: {(link.peer_region,): link.lag_seconds for link in seen.links if link.lag_seconds is not None},
    ),
    _each(
        "multi_region_problem_keys",
        "Multi-Region keys that disagree with a related key until somebody acts. `keycluster status` names them",
        ("cause", "peer"),
        lambda seen: seen.duties.key_problems.counts(),
    ),
    # Backups.
    _one(
        "recovery_key",
        "1 if the region has a recovery key. Without one it can't be backed up or restored",
        lambda seen: seen.backups.recovery_key is not None,
    ),
    _one(
        "backup_verified",
        "1 if there is a verified backup for the current recovery key",
        lambda seen: seen.backups.last_backup is not None,
    ),
    _one("backup_age_seconds", "Age of the last verified backup, if there is one", lambda seen: seen.backup_age_s),
    _one(
        "unprotected_keys",
        "Keys that a restore would lose, or lose material of. Absent while the node counts",
        lambda seen: seen.exposure.keys,
    ),
    _one(
        "unprotected_key_materials",
        "Key materials that neither the archive nor the last verified backup has. Material in HSMs isn't counted, and "
        "is in no region backup",
        lambda seen: seen.exposure.materials,
    ),
    _one(
        "unprotected_age_seconds",
        "Age of the oldest unprotected key or key material, or 0 if there is none",
        lambda seen: seen.exposure_age_s,
    ),
    # The archive. Its place is no label, because anyone who can reach the port could read it.
    _of_archive(
        "archive_restorable",
        "1 if the archive has a snapshot to restore from. Absent if the region has no archive",
        lambda archive: archive.archived_index is not None,
    ),
    _of_archive(
        "archive_needs_own_key",
        "1 if the store encrypts the archive with one of this region's keys",
        lambda archive: archive.own_key is not None,
    ),
    _of_archive("archive_index", "Log index up to which the archive reaches", lambda archive: archive.archived_index),
    _of_archive(
        "archive_lag_seconds",
        "Time for which the oldest write has waited for the archive, or 0 if there is none",
        lambda archive: archive.lag_seconds,
    ),
    _of_archive(
        "archive_waiting_keys",
        "Keys whose rotation waits for the archive, counted up to 1,000",
        lambda archive: archive.waiting_keys,
    ),
    _one(
        "archive_snapshot_age_seconds",
        "Age of the archive's last snapshot",
        lambda seen: None if seen.archive is None else seen.age_s(seen.archive.last_snapshot),
    ),
    _one("archive_failing", "1 if this node's last access to the archive failed", lambda seen: seen.is_archive_failing),
    # Custom key stores.
    _each(
        "hsm_links",
        "HSMs of connected custom key stores, by this node's connection state. Only `ready` ones are usable",
        ("state",),
        lambda seen: {
            (state,): count
            for state, count in Counter(hsm.state.value for hsm in seen.server.key_stores.statistics()).items()
        },
    ),
)
