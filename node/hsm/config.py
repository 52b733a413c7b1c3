"""An HSM node's configuration: one TOML file, read as strictly as a KMS node's (`node/kms/config.py`).

node = "hsm-a"
az = "a"
data = "hsm-a"

[seal]
kind = "key-file"
path = "hsm-a.key"

[token]
kind = "pkcs11"
module = "/usr/lib/softhsm/libsofthsm2.so"

[link]
listen = "0.0.0.0:7400"
advertised = "hsm-a.example.com:7400"

[kmip]                                  # If KMIP is served.
advertised = "hsm-a.example.com:5696"
active_keys_of = ["vcenter"]
"""

import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec import UNSET, Struct, UnsetType

from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.hsm_facts import OFFICER
from keycluster.node.common.settings.device import DeviceConfig, DeviceTable, checked_device, device_table
from keycluster.node.common.settings.listeners import (
    METRICS_CONNECTIONS_MAX,
    ListenerConfig,
    ListenerTable,
    MetricsConfig,
    checked_listener,
    checked_metrics,
    listener_table,
    metrics_table,
)
from keycluster.node.common.settings.retention import KEEP_DAYS_DEFAULT, KEEP_DAYS_MAX
from keycluster.node.common.settings.seals import VARIABLE, SealConfig, SealTable, checked_seal, seal_tables
from keycluster.node.common.settings.toml_file import (
    ConfigError,
    convert_table,
    load_toml,
    read_toml,
    refuse_unknown_names,
    toml_table,
    write_toml,
)
from keycluster.node.common.settings.values import NAME, NAME_TEXT, check_name, checked_path, one_of
from keycluster.node.hsm.token.interface import TokenKind

LINK_CONNECTIONS_MAX: Final = 1_024
KMIP_PORT: Final = 5696
"""KMIP's default port, as registered with IANA."""
KMIP_CONNECTIONS_MAX: Final = 256
METRICS_LISTEN_DEFAULT: Final = "127.0.0.1:7901"
"""The default address of the monitoring port. It differs from a KMS node's, so that both can run on one machine."""
USES_PER_SECOND_DEFAULT: Final = 10_000
USES_PER_SECOND_MAX: Final = 10_000_000
LOG_BYTES_FORMER_DEFAULT: Final = 4 << 30
"""Releases up to 0.7.0 wrote this `log_bytes` into every file that they generated, so nobody has chosen it."""
LOG_BYTES_MIN: Final = 1 << 20
LOG_BYTES_LIMIT: Final = 1 << 50
CUT_OFF_SECONDS_MIN, CUT_OFF_SECONDS_MAX = 10, 30 * 86_400
LABEL_BYTES_MAX: Final = 32
"""Maximum length of a PKCS #11 token's label."""


@dataclass(frozen=True, slots=True)
class TokenConfig:
    kind: TokenKind
    label: str
    module: Path | None = None
    """Path of the PKCS #11 module's library."""
    variables: tuple[tuple[str, str], ...] = ()
    """Environment variables for the module, such as SOFTHSM2_CONF. The node passes on only its search paths."""


@dataclass(frozen=True, slots=True)
class HsmConfig:
    """A validated HSM node configuration. All paths are absolute."""

    node: NodeId
    az: str
    data: Path
    seal: SealConfig
    token: TokenConfig
    link: ListenerConfig
    kmip: ListenerConfig | None = None
    """The KMIP listener, or None if KMIP is disabled."""
    active_keys_of: tuple[str, ...] = ()
    """KMIP clients, or groups of them, whose new keys are activated immediately."""
    uses_per_second: int = USES_PER_SECOND_DEFAULT
    """Rate limit for encryptions and decryptions on this node."""
    log_days: int = KEEP_DAYS_DEFAULT
    log_bytes: int | None = None
    """Maximum total size of the node's log files, or None if only the disk limits it."""
    metrics: MetricsConfig | None = None
    """The monitoring port, or None if it is disabled."""
    cut_off_seconds: int = 0
    """Maximum time that this node serves while it is cut off from the other members. 0 means no limit."""
    device: DeviceConfig | None = None

    @property
    def listeners(self) -> dict[str, ListenerConfig]:
        """The listeners for members and clients, by the name of their table."""
        return {"link": self.link} | ({} if self.kmip is None else {"kmip": self.kmip})


class _Token(Struct, forbid_unknown_fields=True, kw_only=True):
    """The member's key storage: a software token or a PKCS #11 token. All members must have the same kind."""

    kind: str
    """`"pkcs11"`, or `"software"` for encrypted files in the data directory. It can't be changed later."""
    label: str | UnsetType = UNSET
    """The PKCS #11 token's label, at most 32 bytes."""
    module: str | UnsetType = UNSET
    """Path of the PKCS #11 module's library. Required if `kind` is `"pkcs11"`."""
    variables: dict[str, str] = msgspec.field(default_factory=dict)
    """Environment variables for the module, such as `SOFTHSM2_CONF`. The node passes on only its search paths."""


class _Kmip(ListenerTable, forbid_unknown_fields=True, kw_only=True):
    """The listener for KMIP clients ([hsm/kmip.md](../hsm/kmip.md)). Omit this table to disable KMIP."""

    listen: str = f"0.0.0.0:{KMIP_PORT}"
    """`HOST:PORT` to listen on."""
    active_keys_of: tuple[str, ...] = ()
    """Clients or groups whose new keys are activated immediately, as vSphere needs. Use the same list on all members.
    """


class _Metrics(Struct, forbid_unknown_fields=True, kw_only=True):
    """The port for monitoring systems ([operate/monitoring.md](../operate/monitoring.md#hsm-nodes)). Omit this table to
    disable it."""

    listen: str = METRICS_LISTEN_DEFAULT
    """`HOST:PORT` to listen on."""
    tls: bool = False
    """Whether the port uses TLS. Required unless `listen` is a loopback address."""
    connections_max: int = METRICS_CONNECTIONS_MAX
    """Maximum number of concurrent connections."""


class _Limits(Struct, forbid_unknown_fields=True, kw_only=True):
    uses_per_second: int = USES_PER_SECOND_DEFAULT
    """Rate limit for encryptions and decryptions on this node. Each crypto user has its own, of the same size."""
    log_days: int = KEEP_DAYS_DEFAULT
    """Number of days for which the node's own [log](../hsm/cluster.md#the-log) is kept, up to 36500. The default
    is 400. A file expires only once another member's clock agrees."""
    log_bytes: int | UnsetType = UNSET
    """Size limit for the log, at least 1048576. Without it, files are deleted early, with a warning, only if less
    than 3 GiB of their disk is free and they take over a tenth of it. Exactly 4294967296, which earlier releases wrote
    by themselves, counts as not set."""
    cut_off_seconds: int = 0
    """Maximum time that this node serves while it is [cut off](../reference/hsm.md#partitions) from the other members,
    and so may miss revocations: 10 to 2592000, or 0 for no limit."""


class _File(Struct, forbid_unknown_fields=True, kw_only=True):
    node: str
    """This node's name, unique in the cluster: letters, digits and `_.-`, at most 64 characters."""
    az: str
    """The node's availability zone (failure domain). A key becomes usable once it is stored in two."""
    data: str
    """The node's data directory. `hsm init` and `hsm join` create it."""
    seal: SealTable | tuple[SealTable, ...]
    token: _Token
    link: ListenerTable
    """The listener for the other members, the officer, and the regions that use the keys."""
    device: DeviceTable | UnsetType = UNSET
    kmip: _Kmip | UnsetType = UNSET
    metrics: _Metrics | UnsetType = UNSET
    limits: _Limits = msgspec.field(default_factory=_Limits)


HSM_TABLES: Final[dict[str, type[Struct]]] = {
    "": _File, "seal": SealTable, "token": _Token, "link": ListenerTable, "kmip": _Kmip, "metrics": _Metrics,
    "device": DeviceTable, "limits": _Limits,
}  # fmt: skip


def load_hsm_config(path: Path) -> HsmConfig:
    """Reads and validates the file. Relative paths are resolved against its directory. Raises `ConfigError`."""
    try:
        return hsm_config_of(load_toml(path), folder=path.absolute().parent)
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from None


def parse_hsm_config(content: bytes, *, folder: Path) -> HsmConfig:
    """Parses and validates a file's content. Raises `ConfigError`, whose message doesn't name the file."""
    return hsm_config_of(read_toml(content), folder=folder)


def hsm_config_of(table: dict[str, Any], *, folder: Path) -> HsmConfig:
    """Validates a parsed TOML table. Raises `ConfigError`, whose message doesn't name the file."""
    refuse_unknown_names(table, HSM_TABLES)
    return _checked(convert_table(table, _File), folder)


def write_hsm_config(config: HsmConfig) -> str:
    """Serialises `config` as TOML; the inverse of `parse_hsm_config`."""
    token = config.token
    table = toml_table(
        node=config.node,
        az=config.az,
        data=config.data,
        seal=seal_tables(config.seal),
        token=toml_table(
            kind=token.kind.value, label=token.label, module=token.module, variables=dict(token.variables) or None
        ),
        device=config.device and device_table(config.device),
        link=listener_table(config.link),
        kmip=config.kmip and listener_table(config.kmip, active_keys_of=config.active_keys_of),
        metrics=config.metrics and metrics_table(config.metrics),
        limits=toml_table(
            uses_per_second=config.uses_per_second,
            cut_off_seconds=config.cut_off_seconds or None,
            log_days=None if config.log_days == KEEP_DAYS_DEFAULT else config.log_days,
            log_bytes=config.log_bytes,
        ),
    )
    return write_toml(table)


def _checked(file: _File, folder: Path) -> HsmConfig:
    check_name("node", file.node, NAME, NAME_TEXT)
    if file.node == OFFICER:
        raise ConfigError(f"node: {OFFICER!r} is reserved for the officer")
    check_name("az", file.az, NAME, NAME_TEXT)
    limits, data = file.limits, checked_path("data", file.data, folder)
    if not 1 <= limits.uses_per_second <= USES_PER_SECOND_MAX:
        raise ConfigError(f"limits.uses_per_second: must be 1 to {USES_PER_SECOND_MAX}, not {limits.uses_per_second}")
    if not 1 <= limits.log_days <= KEEP_DAYS_MAX:
        raise ConfigError(f"limits.log_days: must be 1 to {KEEP_DAYS_MAX}, not {limits.log_days}")
    log_bytes = None if limits.log_bytes is UNSET or limits.log_bytes == LOG_BYTES_FORMER_DEFAULT else limits.log_bytes
    if log_bytes is not None and not LOG_BYTES_MIN <= log_bytes <= LOG_BYTES_LIMIT:
        raise ConfigError(f"limits.log_bytes: must be {LOG_BYTES_MIN} to {LOG_BYTES_LIMIT}, not {log_bytes}")
    if limits.cut_off_seconds and not CUT_OFF_SECONDS_MIN <= limits.cut_off_seconds <= CUT_OFF_SECONDS_MAX:
        allowed = f"0, or {CUT_OFF_SECONDS_MIN} to {CUT_OFF_SECONDS_MAX}"
        raise ConfigError(f"limits.cut_off_seconds: must be {allowed}, not {limits.cut_off_seconds}")
    kmip, active_keys_of = None, tuple[str, ...]()
    if not isinstance(file.kmip, UnsetType):
        active_keys_of = file.kmip.active_keys_of
        kmip = checked_listener("kmip", file.kmip, tls=True, connections_default=KMIP_CONNECTIONS_MAX)
    seal, token = checked_seal(file.seal, folder, data), _token(file.token, file.node, folder)
    refuse_own_token(seal, token)
    device = None if isinstance(file.device, UnsetType) else checked_device(file.device, folder, data)
    if device is not None and token.kind is not TokenKind.SOFTWARE:
        raise ConfigError('device: only a member with token.kind = "software" can have a device')
    return HsmConfig(
        node=NodeId(file.node),
        az=file.az,
        data=data,
        seal=seal,
        token=token,
        link=checked_listener("link", file.link, tls=True, connections_default=LINK_CONNECTIONS_MAX),
        kmip=kmip,
        active_keys_of=active_keys_of,
        uses_per_second=limits.uses_per_second,
        log_days=limits.log_days,
        log_bytes=log_bytes,
        metrics=_metrics(file.metrics),
        cut_off_seconds=limits.cut_off_seconds,
        device=device,
    )


def _metrics(table: _Metrics | UnsetType) -> MetricsConfig | None:
    if isinstance(table, UnsetType):
        return None
    return checked_metrics(MetricsConfig(table.listen, table.tls, table.connections_max))


def is_hsm_config(table: dict[str, Any]) -> bool:
    """Whether a parsed configuration file is an HSM node's, and not a KMS node's."""
    return "link" in table or "token" in table


def refuse_own_token(seal: SealConfig, token: TokenConfig) -> None:
    if any((one.module, one.token) == (token.module, token.label) for one in seal.each):
        raise ConfigError("seal.token: the node can erase its own token, so the seal needs another one")


def _token(token: _Token, node: str, folder: Path) -> TokenConfig:
    kind = one_of("token.kind", token.kind, TokenKind)
    label = node[:LABEL_BYTES_MAX] if isinstance(token.label, UnsetType) else token.label
    if not label.isprintable() or not 0 < len(label.encode()) <= LABEL_BYTES_MAX:
        raise ConfigError(f"token.label: {json.dumps(label[:100])} isn't 1 to {LABEL_BYTES_MAX} bytes of text")
    if kind is TokenKind.SOFTWARE:
        if not isinstance(token.module, UnsetType) or token.variables:
            raise ConfigError("token: the software token has no module and no variables")
        return TokenConfig(kind, label)
    if isinstance(token.module, UnsetType):
        raise ConfigError("token.module: the path of the PKCS #11 module's library is needed")
    for name, value in token.variables.items():
        if not VARIABLE.fullmatch(name) or "\0" in value:
            raise ConfigError(f"token.variables: {name[:100]!r} isn't a valid environment variable")
    return TokenConfig(
        kind, label, checked_path("token.module", token.module, folder), tuple(sorted(token.variables.items()))
    )
