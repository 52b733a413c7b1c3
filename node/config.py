"""A node's configuration: one TOML file, read strictly (`keycluster node --config FILE`).

Unknown names, wrong types and values that can't work are refused, with one line that names the file and the place in
it. The file never contains a secret: for the seal it has the path of a key file, or where to read a passphrase from.

The docstrings of the tables below are the manual's: `make api` writes them into docs/configuration.md.
"""

import difflib
import ipaddress
import json
import re
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Any, TypeVar

import msgspec
from msgspec import UNSET, Struct, UnsetType

from keycluster.cluster.environment import Bucket
from keycluster.cluster.raft.config import RaftConfig
from keycluster.cluster.schema.records import MemberRole
from keycluster.cluster.text import name_of, read_text
from keycluster.cluster.types import MILLISECOND, NodeId
from keycluster.node.addresses import AddressMalformed, split_address

CONFIG_BYTES_MAX = 65_536

NAME = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9_.-]{0,62}[A-Za-z0-9])?", re.ASCII)
"""Node ids and AZs: safe in file names and log lines. An X.509 common name has at most 64 characters (RFC 5280)."""

REGION = re.compile(r"[a-z](?:[a-z0-9-]{0,30}[a-z0-9])?", re.ASCII)
"""Region names, as in ARNs. With at most 32 characters, the common names of the region's CAs fit into 64."""

LEASE_MS_DEFAULT = 1_000
ELECTION_MS_DEFAULT = 300
HEARTBEAT_MS_DEFAULT = 60
TIMING_MS_MIN = 10
TIMING_MS_MAX = 60_000
ELECTION_MS_MAX = RaftConfig().disk_stall_ns // MILLISECOND - 1
"""Whoever has a stalled disk gives leadership away before others elect."""
HEARTBEATS_PER_ELECTION_MIN = 3
"""Two heartbeats in a row may be lost before a follower's election time-out ends."""

NATIVE_CONNECTIONS_MAX = 4_096
AWS_CONNECTIONS_MAX = 1_024
PEER_CONNECTIONS_MAX = 256
METRICS_CONNECTIONS_MAX = 16
CONNECTIONS_LIMIT = 100_000
"""The largest `connections_max` that the file may set. File descriptors run out before that."""

CACHE_BYTES_MIN = 1 << 20
CACHE_BYTES_LIMIT = 1 << 36

PROCESSES_MAX = 16
"""Each change waits for all of them. Beyond that, another node serves better."""

DIGEST_SECONDS_DEFAULT = 3_600
DIGEST_SECONDS_MAX = 86_400

METRICS_LISTEN_DEFAULT = "127.0.0.1:7900"
"""Where a node shows its metrics if the file doesn't say. A second node on the same machine has to be told another
port, and runs without metrics until then."""

DESCRIPTOR_MAX = 1_023

DELIVER_SECONDS_DEFAULT = 300
"""CloudTrail delivers about as often."""
DELIVER_SECONDS_MAX = 3_600
KEEP_DAYS_DEFAULT = 400
"""Auditors look back a year, and take a few weeks for it."""
KEEP_DAYS_MAX = 36_500
KEEP_BYTES_MIN = 1_000_000
KEEP_BYTES_MAX = 1 << 60

BUCKET_URL = re.compile(r"s3://([A-Za-z0-9][A-Za-z0-9._-]{1,62})(?:/([A-Za-z0-9/!_.*'()-]{0,500}))?", re.ASCII)
"""What S3 takes without escapes. Servers that speak its protocol allow capitals and _ in names of buckets."""
_URL = re.compile(r"[A-Za-z0-9+.-]+:/")

_AT_FAULT = re.compile(r"\(at line (\d+), column (\d+)\)$")

E = TypeVar("E", bound=StrEnum)


class ConfigError(Exception):
    """The configuration is refused. The message is one line: the file, the place in it, and what to write instead."""


class SealKind(StrEnum):
    KEY_FILE = "key-file"
    PASSPHRASE = "passphrase"  # noqa: S105


@dataclass(frozen=True, slots=True)
class SealConfig:
    """Where to get the seal from. The seal itself is never part of the configuration."""

    kind: SealKind
    path: Path | None = None
    """For a key file, its path. For a passphrase, a named pipe to read it from, or None for the terminal or stdin."""
    descriptor: int | None = None
    """For a passphrase, an open file descriptor to read it from instead."""


@dataclass(frozen=True, slots=True)
class ListenerConfig:
    """One port: the address it listens at, and the address that others reach it at. Both are `host:port`."""

    listen: str
    advertised: str
    tls: bool
    connections_max: int


@dataclass(frozen=True, slots=True)
class TimingConfig:
    """The times of leases and elections. They must be equal on all nodes of a region. design.md has the defaults."""

    lease_ns: int = LEASE_MS_DEFAULT * MILLISECOND
    election_ns: int = ELECTION_MS_DEFAULT * MILLISECOND
    heartbeat_ns: int = HEARTBEAT_MS_DEFAULT * MILLISECOND


@dataclass(frozen=True, slots=True)
class AuditConfig:
    """Where records of the audit trail go, and how."""

    objects: Path | Bucket | None = None
    """The folder or bucket for their files. None: `objects/` in the data folder."""
    sync: bool = True
    """Whether an answer waits until its record is synced. Otherwise a power cut may lose the newest ones."""
    keep_days: int = KEEP_DAYS_DEFAULT
    """How long files stay in a folder."""
    keep_bytes: int | None = None
    """How much a folder may hold. None: a tenth of its file system."""
    deliver_seconds: int = DELIVER_SECONDS_DEFAULT
    """The longest time that records are collected for a file."""
    digest_seconds: int = DIGEST_SECONDS_DEFAULT
    """How often the files of an account's trail are signed (the leader's counts), and how often nodes tell the region
    that they have used the same key again."""


@dataclass(frozen=True, slots=True)
class MetricsConfig:
    """The listener for monitoring systems. It has no log-in."""

    listen: str
    tls: bool = False
    connections_max: int = METRICS_CONNECTIONS_MAX
    is_default: bool = False
    """The file doesn't ask for it. So the node runs without it if the port is taken."""


@dataclass(frozen=True, slots=True)
class NodeConfig:
    """A checked configuration. All paths are absolute."""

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
    """None: there is no such listener."""
    cache_bytes: int | None = None
    """For keys and other rows that are in use. None: the file doesn't say."""
    processes: int | None = None
    """How many answer callers, the member's included. None: the file doesn't say."""


class SealTable(Struct, forbid_unknown_fields=True, kw_only=True):
    """What opens the node's secrets at each start."""

    kind: str
    """`"key-file"`, or `"passphrase"`: 12 bytes or more, read at each start."""
    path: str | UnsetType = UNSET
    """Of a key file: where it is, never in the data folder. Of a passphrase: a named pipe to read it from, instead of
    the terminal or the first line of standard input."""
    descriptor: int | UnsetType = UNSET
    """An open file descriptor to read the passphrase from."""


class ListenerTable(Struct, forbid_unknown_fields=True, kw_only=True):
    listen: str
    """`HOST:PORT` to listen at. `0.0.0.0` is every IPv4 address of the machine."""
    advertised: str | UnsetType = UNSET
    """`HOST:PORT` at which others reach it. Needed if `listen` names no address."""
    connections_max: int | UnsetType = UNSET
    """How many connections it takes, up to 100000."""


class _AwsListener(ListenerTable, forbid_unknown_fields=True, kw_only=True):
    """The port of the AWS API, for AWS's SDKs and tools."""

    tls: bool = False
    """Whether the port speaks TLS, under the region's own authority. Without it only a loopback address is served."""


class _Timing(Struct, forbid_unknown_fields=True, kw_only=True):
    """Leases and elections. All nodes of a region need the same values: nodes with others don't talk to each other."""

    lease_ms: int = LEASE_MS_DEFAULT
    """How long a node may serve without hearing from the leader. A dead node holds up changes for so long, once."""
    election_ms: int = ELECTION_MS_DEFAULT
    """How long a leader may be silent, at least, before another one is elected. At least three heartbeats, at most a
    lease and 1999."""
    heartbeat_ms: int = HEARTBEAT_MS_DEFAULT
    """How often the leader is heard from. One without callers waits for 0.48 of `election_ms`."""


class _Audit(Struct, forbid_unknown_fields=True, kw_only=True):
    """Where the node's audit records go ([audit.md](audit.md))."""

    objects: str | UnsetType = UNSET
    """The folder or bucket for their files: a path, or `s3://BUCKET[/PREFIX]`. Without it, `objects/` in the data
    folder."""
    sync: bool = True
    """Whether an answer waits until its record is synced. With `false`, records outlive a killed process, but a power
    cut may take the newest."""
    keep_days: int | UnsetType = UNSET
    """How long files stay in a folder, up to 36500. Not for buckets."""
    keep_bytes: int | UnsetType = UNSET
    """How much a folder may hold, from 1000000. Without it, a tenth of the file system. Not for buckets."""
    deliver_seconds: int = DELIVER_SECONDS_DEFAULT
    """How long records are collected for a file, up to 3600. A spool file of 16 MiB is delivered at once."""
    digest_seconds: int = DIGEST_SECONDS_DEFAULT
    """How often the files of an account's trail are signed, up to 86400; the leader's setting counts. Also how often a
    node tells the region that it has used the same key again."""


class _Metrics(Struct, forbid_unknown_fields=True, kw_only=True):
    """The port for monitoring systems ([monitoring.md](monitoring.md)). It has no log-in."""

    listen: str = METRICS_LISTEN_DEFAULT
    """Its address. `""`: there is none. Without this section a node runs without it if the port is taken."""
    tls: bool = False
    """Whether it speaks TLS. Other than loopback addresses need it."""
    connections_max: int = METRICS_CONNECTIONS_MAX
    """Connections at a time."""


class _Serve(Struct, forbid_unknown_fields=True, kw_only=True):
    """What the node may take for its callers ([performance.md](performance.md))."""

    cache_bytes: int | UnsetType = UNSET
    """Memory for keys and policies that are in use, 1048576 to 68719476736, divided among the processes. A symmetric
    key counts about 3,500 bytes in each that uses it. Without it, an eighth of the machine's or the container's memory,
    but for each process 40 MiB at least and 1 GiB at most."""
    processes: int | UnsetType = UNSET
    """How many processes answer callers, 1 to 16. Without it, one for each core and for each 512 MiB of the machine or
    the container, up to 4."""


class _File(Struct, forbid_unknown_fields=True, kw_only=True):
    region: str
    """The region's name, as in ARNs: a-z, 0-9 and `-`, at most 32 characters."""
    node: str
    """This node's name, unique in the region for ever: letters, digits and `_.-`, at most 64 characters."""
    az: str
    """The failure domain that the node is in: a room, a power feed, a building."""
    role: str = MemberRole.VOTER.value
    """`"voter"`, or `"learner"`: one that serves and doesn't vote."""
    data: str
    """The node's data folder. `init` and `join` make it."""
    seal: SealTable
    peer: ListenerTable
    """The port for the region's other nodes."""
    native: ListenerTable
    """The port of the native API, for `KeyClient` and the command line. New nodes join at it, too."""
    aws: _AwsListener
    timing: _Timing = msgspec.field(default_factory=_Timing)
    audit: _Audit = msgspec.field(default_factory=_Audit)
    metrics: _Metrics | UnsetType = UNSET
    serve: _Serve = msgspec.field(default_factory=_Serve)


NODE_TABLES: dict[str, type[Struct]] = {
    "": _File, "seal": SealTable, "peer": ListenerTable, "native": ListenerTable, "aws": _AwsListener,
    "timing": _Timing, "audit": _Audit, "metrics": _Metrics, "serve": _Serve,
}  # fmt: skip


def load_config(path: Path) -> NodeConfig:
    """Reads and checks the file. Relative paths in it start at the file's folder. Raises `ConfigError`."""
    try:
        content = path.read_bytes()
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}") from None
    try:
        return parse_config(content, folder=path.absolute().parent)
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from None


def parse_config(content: bytes, *, folder: Path) -> NodeConfig:
    """Parses and checks a file's content. Raises `ConfigError` without the file's name.

    Relative paths start at `folder`.
    """
    return config_of(read_toml(content), folder=folder)


def config_of(table: dict[str, Any], *, folder: Path) -> NodeConfig:
    """Checks what a file says. Raises `ConfigError` without the file's name."""
    refuse_unknown_names(table, NODE_TABLES)
    try:
        file = msgspec.convert(table, _File)
    except msgspec.ValidationError as error:
        raise ConfigError(str(error).replace("`$.", "`")) from None
    return _checked(file, folder)


def read_toml(content: bytes) -> dict[str, Any]:
    """What a configuration says, unchecked. Raises `ConfigError`."""
    if len(content) > CONFIG_BYTES_MAX:
        raise ConfigError(f"longer than {CONFIG_BYTES_MAX} bytes")
    try:
        text = read_text(content)
    except ValueError as error:
        raise ConfigError(str(error)) from None
    try:
        return tomllib.loads(text)
    except (tomllib.TOMLDecodeError, RecursionError) as error:
        raise ConfigError(f"not TOML: {error}{_odd_character(str(error), text)}") from None


def _odd_character(error: str, text: str) -> str:
    """Names the character at fault. It may look like one that TOML takes: a quotation mark, a blank."""
    found = _AT_FAULT.search(error)
    if found is None:
        return ""
    line = text.split("\n")[int(found[1]) - 1]
    character = line[int(found[2]) - 1 :][:1]
    return f": {name_of(character)}" if character.strip(" ") else ""


def write_config(config: NodeConfig) -> str:
    """The content of a file that `parse_config` reads as `config`."""
    lines = [
        toml_line("region", config.region),
        toml_line("node", config.node),
        toml_line("az", config.az),
        toml_line("role", config.role.value),
        toml_line("data", str(config.data)),
        "\n[seal]\n",
        toml_line("kind", config.seal.kind.value),
    ]
    if config.seal.path is not None:
        lines.append(toml_line("path", str(config.seal.path)))
    if config.seal.descriptor is not None:
        lines.append(toml_line("descriptor", config.seal.descriptor))
    for name, server in (("peer", config.peer), ("native", config.native), ("aws", config.aws)):
        lines += [f"\n[{name}]\n", toml_line("listen", server.listen), toml_line("advertised", server.advertised)]
        lines.append(toml_line("connections_max", server.connections_max))
        if name == "aws":
            lines.append(toml_line("tls", server.tls))
    lines.append("\n[timing]\n")
    for name in ("lease", "election", "heartbeat"):
        lines.append(toml_line(f"{name}_ms", getattr(config.timing, f"{name}_ns") // MILLISECOND))
    lines += [*_audit_lines(config.audit), *_metrics_lines(config.metrics)]
    serve = {"cache_bytes": config.cache_bytes, "processes": config.processes}
    if said := [toml_line(name, value) for name, value in serve.items() if value is not None]:
        lines += ["\n[serve]\n", *said]
    return "".join(lines)


def _audit_lines(audit: AuditConfig) -> Iterator[str]:
    yield "\n[audit]\n"
    if audit.objects is not None:
        yield toml_line("objects", str(audit.objects))
    yield toml_line("sync", audit.sync)
    if not isinstance(audit.objects, Bucket):
        yield toml_line("keep_days", audit.keep_days)
        if audit.keep_bytes is not None:
            yield toml_line("keep_bytes", audit.keep_bytes)
    yield toml_line("deliver_seconds", audit.deliver_seconds)
    yield toml_line("digest_seconds", audit.digest_seconds)


def _metrics_lines(metrics: MetricsConfig | None) -> Iterator[str]:
    if metrics is not None and metrics.is_default:
        return
    yield "\n[metrics]\n"
    yield toml_line("listen", "" if metrics is None else metrics.listen)
    if metrics is not None:
        yield toml_line("tls", metrics.tls)
        yield toml_line("connections_max", metrics.connections_max)


def toml_line(name: str, value: str | int | Sequence[str]) -> str:
    # A JSON string is also a TOML basic string, except that TOML requires U+007F to be escaped.
    return f"{name} = {json.dumps(value, ensure_ascii=False)}\n".replace("\x7f", "\\u007f")


def refuse_unknown_names(table: dict[str, Any], tables: Mapping[str, type[Struct]]) -> None:
    """msgspec would refuse unknown names too. This also suggests the name that was probably meant."""
    for _, _, error in unknown_names(table, tables):
        raise ConfigError(error)


def unknown_names(
    table: dict[str, Any], tables: Mapping[str, type[Struct]]
) -> Iterator[tuple[dict[str, Any], str, str]]:
    """Each unknown name: the table that it is in, the name, and the complaint. `tables` has the first table under an
    empty name."""
    for place, kind in tables.items():
        inner = table if not place else table.get(place)
        known = [field.encode_name for field in msgspec.structs.fields(kind)]
        if not isinstance(inner, dict):
            continue
        for name in inner:
            if name not in known:
                close = difflib.get_close_matches(name, known, n=1)
                meant = f"did you mean {close[0]!r}?" if close else f"known are {', '.join(known)}"
                where = f"[{place}]" if place else "the first table"
                yield inner, name, f"unknown name {name!r} in {where}; {meant}"


def _checked(file: _File, folder: Path) -> NodeConfig:
    check_name("region", file.region, REGION, "a-z, 0-9 and -, at most 32, a letter first")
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
        aws=checked_listener("aws", file.aws, tls=file.aws.tls, connections_default=AWS_CONNECTIONS_MAX),
        timing=_timing(file.timing),
        audit=_audit(file.audit, folder),
        metrics=_metrics(file.metrics),
        cache_bytes=_optional("serve.cache_bytes", file.serve.cache_bytes, CACHE_BYTES_MIN, CACHE_BYTES_LIMIT),
        processes=_optional("serve.processes", file.serve.processes, 1, PROCESSES_MAX),
    )


NAME_TEXT = "letters of ASCII, digits and any of _ . -, at most 64, a letter or digit first and last"


def check_name(place: str, value: str, allowed: re.Pattern[str], allowed_text: str) -> None:
    if not allowed.fullmatch(value):
        raise ConfigError(f"{place}: {value[:100]!r} is not a name; allowed are {allowed_text}")


def one_of(place: str, value: str, choices: type[E]) -> E:
    try:
        return choices(value)
    except ValueError:
        known = " or ".join(json.dumps(choice.value) for choice in choices)
        raise ConfigError(f"{place}: {value[:100]!r} is not {known}") from None


def checked_path(place: str, value: str, folder: Path) -> Path:
    if not value or "\0" in value:
        raise ConfigError(f"{place}: a path is needed")
    return folder / value


def checked_seal(seal: SealTable, folder: Path, data: Path) -> SealConfig:
    path = None if isinstance(seal.path, UnsetType) else checked_path("seal.path", seal.path, folder)
    descriptor = None if isinstance(seal.descriptor, UnsetType) else seal.descriptor
    kind = one_of("seal.kind", seal.kind, SealKind)
    if kind is SealKind.KEY_FILE:
        if path is None or descriptor is not None:
            raise ConfigError("seal: a key-file needs a path and no descriptor")
        if path.resolve().is_relative_to(data.resolve()):
            raise ConfigError("seal.path: the key file is inside the data folder; who steals one would have both")
    elif path is not None and descriptor is not None:
        raise ConfigError("seal: a passphrase comes from a path or a descriptor, not from both")
    elif descriptor is not None and not 0 <= descriptor <= DESCRIPTOR_MAX:
        raise ConfigError("seal.descriptor: the number of an open file descriptor is needed")
    return SealConfig(kind=kind, path=path, descriptor=descriptor)


def checked_listener(place: str, server: ListenerTable, *, tls: bool, connections_default: int) -> ListenerConfig:
    connections = connections_default if isinstance(server.connections_max, UnsetType) else server.connections_max
    _check_port(place, server.listen, tls=tls, connections=connections)
    advertised = server.listen if isinstance(server.advertised, UnsetType) else server.advertised
    if _is(_host(f"{place}.advertised", advertised), "is_unspecified"):
        raise ConfigError(f"{place}.advertised: write the address that others reach this node at, not {advertised!r}")
    return ListenerConfig(listen=server.listen, advertised=advertised, tls=tls, connections_max=connections)


def _metrics(metrics: _Metrics | UnsetType) -> MetricsConfig | None:
    if isinstance(metrics, UnsetType):
        return MetricsConfig(METRICS_LISTEN_DEFAULT, is_default=True)
    if not metrics.listen:
        return None
    _check_port("metrics", metrics.listen, tls=metrics.tls, connections=metrics.connections_max)
    return MetricsConfig(metrics.listen, metrics.tls, metrics.connections_max)


def _check_port(place: str, listen: str, *, tls: bool, connections: int) -> None:
    host = _host(f"{place}.listen", listen)
    if not tls and not (host == "localhost" or _is(host, "is_loopback")):
        raise ConfigError(f"{place}.listen: without TLS only a loopback address is served, not {listen!r}")
    if not 1 <= connections <= CONNECTIONS_LIMIT:
        raise ConfigError(f"{place}.connections_max: 1 to {CONNECTIONS_LIMIT}, not {connections}")


def _host(place: str, address: str) -> str:
    try:
        host, port = split_address(address)
    except AddressMalformed as error:
        raise ConfigError(f"{place}: {error}") from None
    if port == 0:
        raise ConfigError(f"{place}: {address!r} needs a port of its own: others must find it again")
    return host


def _is(host: str, what: str) -> bool:
    try:
        return bool(getattr(ipaddress.ip_address(host), what))
    except ValueError:  # The host is a name, not an IP address.
        return False


def _timing(timing: _Timing) -> TimingConfig:
    for name in ("lease_ms", "election_ms", "heartbeat_ms"):
        if not TIMING_MS_MIN <= getattr(timing, name) <= TIMING_MS_MAX:
            raise ConfigError(f"timing.{name}: {TIMING_MS_MIN} to {TIMING_MS_MAX}, not {getattr(timing, name)}")
    if timing.heartbeat_ms * HEARTBEATS_PER_ELECTION_MIN > timing.election_ms:
        raise ConfigError(f"timing.election_ms: at least {HEARTBEATS_PER_ELECTION_MIN} times heartbeat_ms")
    if timing.election_ms > ELECTION_MS_MAX:
        raise ConfigError(f"timing.election_ms: at most {ELECTION_MS_MAX}")
    if timing.lease_ms < timing.election_ms:
        raise ConfigError("timing.lease_ms: at least election_ms")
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
        raise ConfigError("audit: keep_days and keep_bytes are for folders; give the bucket a lifecycle rule instead")
    if not 1 <= keep_days <= KEEP_DAYS_MAX:
        raise ConfigError(f"audit.keep_days: 1 to {KEEP_DAYS_MAX}, not {keep_days}")
    if keep_bytes is not None and not KEEP_BYTES_MIN <= keep_bytes <= KEEP_BYTES_MAX:
        raise ConfigError(f"audit.keep_bytes: {KEEP_BYTES_MIN} to {KEEP_BYTES_MAX}, not {keep_bytes}")
    if not 1 <= audit.deliver_seconds <= DELIVER_SECONDS_MAX:
        raise ConfigError(f"audit.deliver_seconds: 1 to {DELIVER_SECONDS_MAX}, not {audit.deliver_seconds}")
    if not 1 <= audit.digest_seconds <= DIGEST_SECONDS_MAX:
        raise ConfigError(f"audit.digest_seconds: 1 to {DIGEST_SECONDS_MAX}, not {audit.digest_seconds}")
    return AuditConfig(
        objects=objects,
        sync=audit.sync,
        keep_days=keep_days,
        keep_bytes=keep_bytes,
        deliver_seconds=audit.deliver_seconds,
        digest_seconds=audit.digest_seconds,
    )


def _optional(place: str, said: int | UnsetType, least: int, most: int) -> int | None:
    if isinstance(said, UnsetType):
        return None
    if not least <= said <= most:
        raise ConfigError(f"{place}: {least} to {most}, not {said}")
    return said


def parse_objects(place: str, value: str, folder: Path) -> Path | Bucket:
    """A folder's path, which starts at `folder` if it is relative, or a bucket's URL. Raises `ConfigError`."""
    if not _URL.match(value):
        return checked_path(place, value, folder)
    found = BUCKET_URL.fullmatch(value)
    prefix = (found[2] or "").removesuffix("/") if found else ""
    if found is None or (prefix and {"", ".", ".."} & set(prefix.split("/"))):
        raise ConfigError(f"{place}: {value[:100]!r} is neither a path nor s3://BUCKET[/PREFIX]")
    return Bucket(found[1], prefix)


def node_hosts(config: NodeConfig) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """The host names for a node's two certificates: the peer port's, and the one that both APIs show."""
    peer, native, aws = (split_address(server.advertised)[0] for server in (config.peer, config.native, config.aws))
    return (peer,), (native, aws)
