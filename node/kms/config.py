"""A node's configuration: one strictly validated TOML file (`keycluster node run --config FILE`).

Unknown names, wrong types and unusable values are rejected with a one-line error that names the file and the setting.
The file never contains a secret: for the seal it gives the path of a key file, or where to read a passphrase from.

`make api` copies the docstrings of the tables below into docs/reference/configuration.md.
"""

import ipaddress
import os
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
from msgspec import UNSET, Struct, UnsetType

from keycluster.cluster.environment import Bucket
from keycluster.cluster.raft.config import RaftConfig
from keycluster.cluster.region_names import REGION_NAME, REGION_NAME_RULE
from keycluster.cluster.schema.region.members import MemberRole
from keycluster.cluster.types import MILLISECOND, NodeId
from keycluster.cluster.versions import FIRST, KNOWN
from keycluster.node.common.settings.addresses import split_address
from keycluster.node.common.settings.listeners import (
    METRICS_CONNECTIONS_MAX,
    CertificatePaths,
    ListenerConfig,
    ListenerTable,
    MetricsConfig,
    checked_listener,
    checked_metrics,
    ip_address_has,
    listener_table,
    metrics_table,
)
from keycluster.node.common.settings.retention import KEEP_DAYS_DEFAULT, KEEP_DAYS_MAX
from keycluster.node.common.settings.seals import (
    SealConfig,
    SealTable,
    checked_seal,
    seal_tables,
)
from keycluster.node.common.settings.toml_file import (
    ConfigError,
    convert_table,
    load_toml,
    read_toml,
    refuse_unknown_names,
    toml_table,
    write_toml,
)
from keycluster.node.common.settings.values import NAME, NAME_TEXT, check_name, checked_path, one_of, parse_objects

DEV_SETTINGS = "dev.json"
"""The file that marks a `keycluster dev` directory, whose nodes are in REGION/NODE/ below it."""


LEASE_MS_DEFAULT = 1_000
ELECTION_MS_DEFAULT = 300
HEARTBEAT_MS_DEFAULT = 60
TIMING_MS_MIN = 10
TIMING_MS_MAX = 60_000
ELECTION_MS_MAX = RaftConfig().disk_stall_ns // MILLISECOND - 1
"""Keeps the election timeout below the time after which a leader with a stalled disk transfers leadership."""
HEARTBEATS_PER_ELECTION_MIN = 3
"""Two consecutive heartbeats can be lost before a follower's election timeout expires."""

NATIVE_CONNECTIONS_MAX = 4_096
AWS_CONNECTIONS_MAX = 1_024
PEER_CONNECTIONS_MAX = 256

CACHE_BYTES_MIN = 1 << 20
CACHE_BYTES_LIMIT = 1 << 36

PROCESSES_MAX = 16
"""Maximum number of request server processes. Every write waits for all of them; beyond this, add a node instead."""

DIGEST_SECONDS_DEFAULT = 3_600
DIGEST_SECONDS_MAX = 86_400

METRICS_LISTEN_DEFAULT = "127.0.0.1:7900"
"""Default address of the metrics port. A second node on the same machine runs without metrics until it is given another
port."""


DRAIN_SECONDS_MAX = 60
"""Leaves time for the rest of a shutdown within the systemd unit's `TimeoutStopSec`."""
AWS_NAMES_MAX = 64
PROXIES_MAX = 256

HOST_NAME = re.compile(r"(?=.{1,253}$)(?:\*\.)?(?:[A-Za-z0-9_-]{1,63}\.)*(?![0-9]+$)[A-Za-z0-9_-]{1,63}", re.ASCII)
"""Host names in certificates. The first label may be a wildcard, and the last one is not a number."""

DELIVER_SECONDS_DEFAULT = 300
"""Default interval between audit file deliveries, similar to CloudTrail's."""
DELIVER_SECONDS_MAX = 3_600
ARCHIVE_DAYS_DEFAULT = 14
KEEP_BYTES_MIN = 1_000_000
KEEP_BYTES_MAX = 1 << 60


@dataclass(frozen=True, slots=True)
class BalancingConfig:
    """The `[aws]` settings for serving at an address that all nodes share (load-balancing.md)."""

    certificate: CertificatePaths | None = None
    """The operator's certificate, or None to present the one from the region's CA."""
    names: tuple[str, ...] = ()
    """Additional host names and IP addresses for the certificate from the region's CA."""
    proxies: tuple[str, ...] = ()
    """The IP addresses and networks whose connections begin with a PROXY header."""
    drain_seconds: int = 0


@dataclass(frozen=True, slots=True)
class TimingConfig:
    """Lease and election timing, which must be the same on all nodes of a region. design.md explains the defaults."""

    lease_ns: int = LEASE_MS_DEFAULT * MILLISECOND
    election_ns: int = ELECTION_MS_DEFAULT * MILLISECOND
    heartbeat_ns: int = HEARTBEAT_MS_DEFAULT * MILLISECOND


@dataclass(frozen=True, slots=True)
class AuditConfig:
    """Settings for storing and delivering audit records."""

    objects: Path | Bucket | None = None
    """The directory or bucket for audit files. None means `objects/` in the data directory."""
    sync: bool = True
    """Whether the spool syncs its records to disk. If not, a power failure may lose the newest ones."""
    keep_days: int = KEEP_DAYS_DEFAULT
    """Retention period for audit files in a directory."""
    keep_bytes: int | None = None
    """Size limit for the audit directory. With None, files go early only if their disk runs short."""
    spool_bytes: int | None = None
    """Size limit for undelivered records. None means half of the disk."""
    deliver_seconds: int = DELIVER_SECONDS_DEFAULT
    """The longest time for which records are batched into one file."""
    digest_seconds: int = DIGEST_SECONDS_DEFAULT
    """Interval at which each account's audit files are signed (the leader's value applies), and at which a node reports
    repeated use of the same key to the region."""
    prices: Path | None = None
    """The price file for the costs in usage reports."""


@dataclass(frozen=True, slots=True)
class ArchiveConfig:
    """Settings for the region's continuous archive."""

    objects: Path | Bucket
    keep_days: int = ARCHIVE_DAYS_DEFAULT


@dataclass(frozen=True, slots=True)
class NodeConfig:
    """A validated node configuration. All paths are absolute."""

    region: str
    node: NodeId
    az: str
    role: MemberRole
    data: Path
    seal: SealConfig
    peer: ListenerConfig
    native: ListenerConfig
    aws: ListenerConfig
    timing: TimingConfig = TimingConfig()
    audit: AuditConfig = AuditConfig()
    metrics: MetricsConfig | None = None
    """The metrics listener, or None if it is disabled."""
    cache_bytes: int | None = None
    """Memory for cached keys and other rows, or None if the file doesn't set it."""
    processes: int | None = None
    """Number of processes that serve requests, including the member process, or None if the file doesn't set it."""
    balancing: BalancingConfig = BalancingConfig()
    hold_version: int | None = None
    """The region version above which this node doesn't let its region rise, or None."""
    archive: ArchiveConfig | None = None

    @property
    def stores(self) -> dict[str, Path | Bucket]:
        """The configured directories and buckets, by the name of their table: `audit` or `archive`."""
        places = {"audit": self.audit.objects, "archive": None if self.archive is None else self.archive.objects}
        return {table: place for table, place in places.items() if place is not None}

    @property
    def store_directories(self) -> list[Path]:
        return [place for place in self.stores.values() if isinstance(place, Path)]

    @property
    def listeners(self) -> dict[str, ListenerConfig]:
        """The listeners for peers and clients, by the name of their table."""
        return {"peer": self.peer, "native": self.native, "aws": self.aws}

    @property
    def has_bucket(self) -> bool:
        return any(isinstance(place, Bucket) for place in self.stores.values())


class _AwsListener(ListenerTable, forbid_unknown_fields=True, kw_only=True):
    """The port of the AWS API, for AWS's SDKs and tools ([operate/load-balancing.md](../operate/load-balancing.md))."""

    tls: bool = False
    """Whether the port uses TLS, by default with a certificate from the region's own CA. Required unless `listen` is a
    loopback address."""
    certificate: str | UnsetType = UNSET
    """A PEM file with your own certificate for this port, followed by its intermediate certificates. It is reloaded
    when it changes. Needs `private_key` and `tls`."""
    private_key: str | UnsetType = UNSET
    """A PEM file with the unencrypted private key of `certificate`. Both may be the same file."""
    names: tuple[str, ...] = ()
    """Up to 64 additional host names or IP addresses for the certificate from the region's CA, such as a load
    balancer's."""
    proxies: tuple[str, ...] = ()
    """Up to 256 IP addresses or networks (`10.0.0.0/28`) of load balancers. Their connections must begin with a PROXY
    protocol header, whose client address the node trusts. Other connections must not have one."""
    drain_seconds: int = 0
    """Time for which a stopping node keeps serving while `/ready` reports 503, up to 60. Set it above the time that
    your load balancer takes to notice. A node that can't serve, or is being removed, doesn't wait."""


class _Timing(Struct, forbid_unknown_fields=True, kw_only=True):
    """Lease and election timing. All nodes of a region need the same values, or they refuse to connect."""

    lease_ms: int = LEASE_MS_DEFAULT
    """Time for which a node may serve without hearing from the leader. A dead node delays writes once, by up to this
    long."""
    election_ms: int = ELECTION_MS_DEFAULT
    """Minimum time without a heartbeat before a new leader is elected. At least three times `heartbeat_ms`; at most
    `lease_ms`, and at most 1999."""
    heartbeat_ms: int = HEARTBEAT_MS_DEFAULT
    """Interval between the leader's heartbeats. An idle leader uses 0.48 times `election_ms` instead."""


class _Audit(Struct, forbid_unknown_fields=True, kw_only=True):
    """Storage and delivery of the node's [audit trail](../audit/trail.md). A bucket needs [variables](#buckets).

    A directory's disk is *short* if less than a fifth of its bytes and less than 3 GiB are free, or less than a fifth
    of its inodes and fewer than 200,000. On the data directory's file system, less than 3 GiB is always short. The
    largest accounts then lose their oldest files until they are of equal size, and `status` warns for 30 days. A
    shortage never cuts the trail below a tenth of the file system. Each region in a directory has its own limit.

    The spool leaves 1 GiB free, and three times the size of the log and the state, but may always take 128 MiB. A call
    on another account's key has two records, and both count against the caller's share. While a
    [full spool](../incidents/outages.md#bucket-unreachable) refuses an account the use of keys, each server process
    allows each of its principals 500 other calls, and one more every 10 s. Operators' commands aren't limited. A full
    node leaves the load balancer only while another voter has space.
    """

    objects: str | UnsetType = UNSET
    """The directory or bucket for audit files: a path, or `s3://BUCKET[/PREFIX]`. Defaults to `objects/` in the data
    directory."""
    sync: bool = True
    """Whether audit records are synced to disk. With `false`, they survive a killed process, but a power failure may
    lose the newest ones."""
    keep_days: int | UnsetType = UNSET
    """Number of days for which audit files are kept in a directory, up to 36500. Not for buckets."""
    keep_bytes: int | UnsetType = UNSET
    """Size limit for the audit directory, at least 1000000. Without it, files are deleted early only if their
    disk is short. Not for buckets."""
    spool_bytes: int | UnsetType = UNSET
    """Size limit for the spool, which holds undelivered records, at least 1000000.
    Defaults to half of the data directory's file system. Either limit shrinks if the disk runs short."""
    deliver_seconds: int = DELIVER_SECONDS_DEFAULT
    """Time for which records are batched into one file, up to 3600. A spool file that reaches 16 MiB is delivered
    immediately."""
    digest_seconds: int = DIGEST_SECONDS_DEFAULT
    """Interval at which each account's audit files are signed, up to 86400; the leader's setting applies. Files are
    signed at least hourly, because `audit verify` reports unsigned ones after two hours. Also the interval at
    which a node reports repeated use of the same key to the region."""
    prices: str | UnsetType = UNSET
    """The [price file](../audit/usage.md#price-file) from which `GetUsage` and the console compute costs. Without it
    they show only calls and key-hours. `keycluster dev` uses `DIR/prices.toml` if it exists."""


class _Archive(Struct, forbid_unknown_fields=True, kw_only=True):
    """The region's [continuous archive](../operate/backups.md#the-archive). Give all nodes the same settings.

    A bucket uses the audit trail's variables, and needs `s3:PutObject`, `s3:GetObject` and `s3:ListBucket`. Without
    `s3:DeleteObject` the archive only grows. The evidence of an account's erasure needs `s3:ListBucketVersions`.

    A directory belongs on a network file system, and the node's user needs the same uid on all machines. Mount it, and
    run `keycluster setup`, which lets the service write there, and records the mount point in `node.mounts`. Delete
    that file if the directory moves to another file system. While the directory isn't mounted, the archive counts as
    unreachable. The archive leaves 1 GiB of its file system free, or a tenth if that is less.
    """

    objects: str
    """`s3://BUCKET[/PREFIX]`, or a directory that all nodes share and that outlives their disks."""
    strict: bool = False
    """Ignored: new key material always waits for the archive."""
    keep_days: int = ARCHIVE_DAYS_DEFAULT
    """Number of days for which every point in time stays restorable, up to 36500. Defaults to 14. A lower value
    takes effect a day later. Downtime and clock jumps count only after `region confirm-time`. The newest snapshot is
    never deleted."""


class _Metrics(Struct, forbid_unknown_fields=True, kw_only=True):
    """The port for monitoring systems ([operate/monitoring.md](../operate/monitoring.md)). It has no authentication.
    It reveals the volume of requests by operation, but no account, key, user or custom key store.

    | path | response |
    | --- | --- |
    | `/health` | 200 while the process is responsive, whatever the region's state. Otherwise restart the node |
    | `/ready` | 200 if the node serves, reaches the leader and can store audit records, or else 503 with the reason |
    | `/metrics` | all [metrics](metrics.md), at most a second old, in Prometheus' text format or in OpenMetrics |

    `/ready` also gives 503 while the node is sealed, is stopping, or lacks its certificate. If all voters' spools are
    full, they stay ready for revocations. With `tls`, the port stays closed while the node is sealed. An HSM node is
    ready if it has caught up with its cluster, its token and its log work, and its certificate is valid.
    """

    listen: str = METRICS_LISTEN_DEFAULT
    """`HOST:PORT` to listen on, or `""` to disable the port. Defaults to `127.0.0.1:7900`, so nodes that share a
    machine each need their own. If this section is absent and the default port is in use, the node runs without it."""
    tls: bool = False
    """Whether the port uses TLS. Required unless `listen` is a loopback address."""
    connections_max: int = METRICS_CONNECTIONS_MAX
    """Maximum number of concurrent connections. Defaults to 16."""


class _Serve(Struct, forbid_unknown_fields=True, kw_only=True):
    """The resources that the node may use to serve requests ([performance.md](performance.md))."""

    cache_bytes: int | UnsetType = UNSET
    """Memory for cached keys and policies, 1048576 to 68719476736, divided among the processes. A symmetric key takes
    about 3,500 bytes in each process that uses it. Defaults to an eighth of the machine's or container's memory, but at
    least 40 MiB and at most 1 GiB per process."""
    processes: int | UnsetType = UNSET
    """Number of processes that serve requests, 1 to 16. Defaults to one per core, but at most one per 512 MiB of the
    machine's or container's memory, and at most 4. The node budgets 192 MiB for each, besides `cache_bytes`, and the
    rest for its helper processes."""


class _File(Struct, forbid_unknown_fields=True, kw_only=True):
    region: str
    """The region's name, as in ARNs: a-z, 0-9 and `-`, at most 32 characters."""
    node: str
    """This node's name: letters, digits and `_.-`, at most 64 characters. It must be unique in the region and can never
    be reused."""
    az: str
    """The node's availability zone (failure domain), such as a room, a power feed or a building."""
    role: str = MemberRole.VOTER.value
    """`"voter"` or `"learner"`. A learner serves requests but doesn't vote. Only joining uses it: afterwards the region
    stores the role, and `region switchover` changes it."""
    data: str
    """The node's data directory. `region init` and `node join` create it."""
    hold_version: int | UnsetType = UNSET
    """Keeps the region's version from rising above this one, so that an upgrade
    [can be rolled back](../operate/upgrade.md#keep-a-way-back). By default it rises once all nodes are upgraded."""
    seal: SealTable | tuple[SealTable, ...]
    peer: ListenerTable
    """The port for the region's other nodes."""
    native: ListenerTable
    """The port of the native API, for `KeyClient` and the CLI. New nodes also join through it."""
    aws: _AwsListener
    timing: _Timing = msgspec.field(default_factory=_Timing)
    audit: _Audit = msgspec.field(default_factory=_Audit)
    archive: _Archive | UnsetType = UNSET
    metrics: _Metrics | UnsetType = UNSET
    serve: _Serve = msgspec.field(default_factory=_Serve)


NODE_TABLES: dict[str, type[Struct]] = {
    "": _File, "seal": SealTable, "peer": ListenerTable, "native": ListenerTable, "aws": _AwsListener,
    "timing": _Timing, "audit": _Audit, "archive": _Archive, "metrics": _Metrics, "serve": _Serve,
}  # fmt: skip


def load_config(path: Path) -> NodeConfig:
    """Reads and validates a configuration file.

    Relative paths are resolved from its directory. Raises `ConfigError`.
    """
    try:
        return config_of(load_toml(path), folder=path.absolute().parent)
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from None


def parse_config(content: bytes, *, folder: Path) -> NodeConfig:
    """Parses and validates a configuration file's content. Raises `ConfigError` without the file's name.

    Relative paths are resolved from `folder`.
    """
    return config_of(read_toml(content), folder=folder)


def config_of(table: dict[str, Any], *, folder: Path) -> NodeConfig:
    """Validates a parsed TOML table. Raises `ConfigError` without the file's name."""
    refuse_unknown_names(table, NODE_TABLES)
    return _checked(convert_table(table, _File), folder)


def write_config(config: NodeConfig) -> str:
    """Returns TOML that `parse_config` reads back as `config`."""
    return write_toml(config_table(config))


def config_table(config: NodeConfig) -> dict[str, Any]:
    """The inverse of `config_of`."""
    balancing, timing, audit, archive = config.balancing, config.timing, config.audit, config.archive
    paths, has_retention = balancing.certificate, not isinstance(audit.objects, Bucket)
    return toml_table(
        region=config.region,
        node=config.node,
        az=config.az,
        role=config.role.value,
        data=config.data,
        hold_version=config.hold_version,
        seal=seal_tables(config.seal),
        peer=listener_table(config.peer),
        native=listener_table(config.native),
        aws=listener_table(
            config.aws,
            tls=config.aws.tls,
            certificate=paths and paths.certificate,
            private_key=paths and paths.private_key,
            names=balancing.names or None,
            proxies=balancing.proxies or None,
            drain_seconds=balancing.drain_seconds or None,
        ),
        timing=toml_table(
            lease_ms=timing.lease_ns // MILLISECOND,
            election_ms=timing.election_ns // MILLISECOND,
            heartbeat_ms=timing.heartbeat_ns // MILLISECOND,
        ),
        audit=toml_table(
            objects=audit.objects,
            sync=audit.sync,
            keep_days=audit.keep_days if has_retention else None,
            keep_bytes=audit.keep_bytes if has_retention else None,
            spool_bytes=audit.spool_bytes,
            deliver_seconds=audit.deliver_seconds,
            digest_seconds=audit.digest_seconds,
            prices=audit.prices,
        ),
        archive=archive and toml_table(objects=archive.objects, keep_days=archive.keep_days),
        metrics=None if config.metrics and config.metrics.is_default else metrics_table(config.metrics),
        serve=toml_table(cache_bytes=config.cache_bytes, processes=config.processes) or None,
    )


def _checked(file: _File, folder: Path) -> NodeConfig:
    check_name("region", file.region, REGION_NAME, REGION_NAME_RULE)
    check_name("node", file.node, NAME, NAME_TEXT)
    check_name("az", file.az, NAME, NAME_TEXT)
    data = checked_path("data", file.data, folder)
    return NodeConfig(
        region=file.region,
        node=NodeId(file.node),
        az=file.az,
        role=one_of("role", file.role, MemberRole),
        data=data,
        seal=checked_seal(file.seal, folder, data),
        peer=checked_listener("peer", file.peer, tls=True, connections_default=PEER_CONNECTIONS_MAX),
        native=checked_listener("native", file.native, tls=True, connections_default=NATIVE_CONNECTIONS_MAX),
        aws=checked_listener(
            "aws", file.aws, tls=file.aws.tls, connections_default=AWS_CONNECTIONS_MAX, is_dev=_is_in_dev(folder)
        ),
        timing=_timing(file.timing),
        audit=_audit(file.audit, folder),
        metrics=_metrics(file.metrics),
        cache_bytes=_optional("serve.cache_bytes", file.serve.cache_bytes, CACHE_BYTES_MIN, CACHE_BYTES_LIMIT),
        processes=_optional("serve.processes", file.serve.processes, 1, PROCESSES_MAX),
        balancing=_balancing(file.aws, folder),
        hold_version=_optional("hold_version", file.hold_version, FIRST, KNOWN.newest),
        archive=None if isinstance(file.archive, UnsetType) else _archive(file.archive, folder, data),
    )


def _is_in_dev(folder: Path) -> bool:
    return os.path.isfile(folder.parent.parent / DEV_SETTINGS)  # Unlike pathlib, also without permission to look.


def _balancing(aws: _AwsListener, folder: Path) -> BalancingConfig:
    for place, entries, most in (("names", aws.names, AWS_NAMES_MAX), ("proxies", aws.proxies, PROXIES_MAX)):
        if len(entries) > most:
            raise ConfigError(f"aws.{place}: must have at most {most} entries, not {len(entries)}")
    for name in aws.names:
        if not HOST_NAME.fullmatch(name) and not ip_address_has(name, "version"):
            raise ConfigError(f"aws.names: {name[:100]!r} is not an ASCII host name or an IP address, without a port")
    for proxy in aws.proxies:
        _check_proxy(proxy)
    if not 0 <= aws.drain_seconds <= DRAIN_SECONDS_MAX:
        raise ConfigError(f"aws.drain_seconds: must be 0 to {DRAIN_SECONDS_MAX}, not {aws.drain_seconds}")
    return BalancingConfig(_certificate_paths(aws, folder), aws.names, aws.proxies, aws.drain_seconds)


def _certificate_paths(aws: _AwsListener, folder: Path) -> CertificatePaths | None:
    if aws.certificate is UNSET and aws.private_key is UNSET:
        return None
    if isinstance(aws.certificate, UnsetType) or isinstance(aws.private_key, UnsetType):
        raise ConfigError("aws: certificate and private_key must be set together")
    if not aws.tls:
        raise ConfigError("aws.certificate: needs tls = true")
    return CertificatePaths(
        certificate=checked_path("aws.certificate", aws.certificate, folder),
        private_key=checked_path("aws.private_key", aws.private_key, folder),
    )


def _check_proxy(proxy: str) -> None:
    try:
        network = ipaddress.ip_network(proxy)
    except ValueError:
        raise ConfigError(
            f"aws.proxies: {proxy[:100]!r} is not an IP address or a network such as 10.0.0.0/28"
        ) from None
    if network.prefixlen == 0:
        raise ConfigError(f"aws.proxies: {proxy!r} would let any client choose its own source address")


def _metrics(metrics: _Metrics | UnsetType) -> MetricsConfig | None:
    if isinstance(metrics, UnsetType):
        return MetricsConfig(METRICS_LISTEN_DEFAULT, is_default=True)
    return checked_metrics(MetricsConfig(metrics.listen, metrics.tls, metrics.connections_max))


def _timing(timing: _Timing) -> TimingConfig:
    for name in ("lease_ms", "election_ms", "heartbeat_ms"):
        if not TIMING_MS_MIN <= getattr(timing, name) <= TIMING_MS_MAX:
            raise ConfigError(f"timing.{name}: must be {TIMING_MS_MIN} to {TIMING_MS_MAX}, not {getattr(timing, name)}")
    if timing.heartbeat_ms * HEARTBEATS_PER_ELECTION_MIN > timing.election_ms:
        raise ConfigError(f"timing.election_ms: must be at least {HEARTBEATS_PER_ELECTION_MIN} times heartbeat_ms")
    if timing.election_ms > ELECTION_MS_MAX:
        raise ConfigError(f"timing.election_ms: must be at most {ELECTION_MS_MAX}")
    if timing.lease_ms < timing.election_ms:
        raise ConfigError("timing.lease_ms: must be at least election_ms")
    return TimingConfig(
        lease_ns=timing.lease_ms * MILLISECOND,
        election_ns=timing.election_ms * MILLISECOND,
        heartbeat_ns=timing.heartbeat_ms * MILLISECOND,
    )


def _audit(audit: _Audit, folder: Path) -> AuditConfig:
    objects = None if isinstance(audit.objects, UnsetType) else parse_objects("audit.objects", audit.objects, folder)
    keep_days = KEEP_DAYS_DEFAULT if isinstance(audit.keep_days, UnsetType) else audit.keep_days
    keep_bytes = None if isinstance(audit.keep_bytes, UnsetType) else audit.keep_bytes
    if isinstance(objects, Bucket) and (audit.keep_days, audit.keep_bytes) != (UNSET, UNSET):
        raise ConfigError("audit: keep_days and keep_bytes apply only to directories; use a bucket lifecycle rule")
    if not 1 <= keep_days <= KEEP_DAYS_MAX:
        raise ConfigError(f"audit.keep_days: must be 1 to {KEEP_DAYS_MAX}, not {keep_days}")
    spool_bytes = None if isinstance(audit.spool_bytes, UnsetType) else audit.spool_bytes
    for name, size in (("keep_bytes", keep_bytes), ("spool_bytes", spool_bytes)):
        if size is not None and not KEEP_BYTES_MIN <= size <= KEEP_BYTES_MAX:
            raise ConfigError(f"audit.{name}: must be {KEEP_BYTES_MIN} to {KEEP_BYTES_MAX}, not {size}")
    if not 1 <= audit.deliver_seconds <= DELIVER_SECONDS_MAX:
        raise ConfigError(f"audit.deliver_seconds: must be 1 to {DELIVER_SECONDS_MAX}, not {audit.deliver_seconds}")
    if not 1 <= audit.digest_seconds <= DIGEST_SECONDS_MAX:
        raise ConfigError(f"audit.digest_seconds: must be 1 to {DIGEST_SECONDS_MAX}, not {audit.digest_seconds}")
    return AuditConfig(
        objects=objects,
        sync=audit.sync,
        keep_days=keep_days,
        keep_bytes=keep_bytes,
        spool_bytes=spool_bytes,
        deliver_seconds=audit.deliver_seconds,
        digest_seconds=audit.digest_seconds,
        prices=None if isinstance(audit.prices, UnsetType) else checked_path("audit.prices", audit.prices, folder),
    )


def _archive(archive: _Archive, folder: Path, data: Path) -> ArchiveConfig:
    objects = parse_objects("archive.objects", archive.objects, folder)
    if isinstance(objects, Path):
        objects = Path(os.path.normpath(objects))  # The nodes compare their places as strings.
        if objects.is_relative_to(os.path.normpath(data)):
            raise ConfigError("archive.objects: must be outside the data directory, whose loss it is meant to survive")
    if not 1 <= archive.keep_days <= KEEP_DAYS_MAX:
        raise ConfigError(f"archive.keep_days: must be 1 to {KEEP_DAYS_MAX}, not {archive.keep_days}")
    return ArchiveConfig(objects, archive.keep_days)


def _optional(place: str, said: int | UnsetType, least: int, most: int) -> int | None:
    if isinstance(said, UnsetType):
        return None
    if not least <= said <= most:
        raise ConfigError(f"{place}: must be {least} to {most}, not {said}")
    return said


def node_hosts(config: NodeConfig) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Returns the host names for a node's two certificates: the peer port's, and the one that both APIs present."""
    peer, native, aws = (split_address(server.advertised)[0] for server in (config.peer, config.native, config.aws))
    return (peer,), (native, aws, *config.balancing.names)
