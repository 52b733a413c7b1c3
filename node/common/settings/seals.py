"""The `[seal]` or `[[seal]]` tables in the configuration of a node or an HSM node (docs/operate/seals.md)."""

import ipaddress
import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

import msgspec
from msgspec import UNSET, Struct, UnsetType

from keycluster.node.common.settings.toml_file import ConfigError, toml_table

SEALS_MAX: Final = 8
DESCRIPTOR_MAX: Final = 1_023
TIMEOUT_SECONDS_DEFAULT: Final = 30
TIMEOUT_SECONDS_MAX: Final = 600
TOKEN_LABEL_BYTES_MAX: Final = 32
CREDENTIALS_VARIABLE: Final = "CREDENTIALS_DIRECTORY"
"""Names the directory with the credentials that systemd loaded for a service."""

_NAME: Final = re.compile(r"[a-z0-9][a-z0-9-]{0,31}", re.ASCII)
VARIABLE: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]{0,99}", re.ASCII)
_SECRET_VARIABLES: Final = frozenset({"AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"})
_KEY_ARN: Final = re.compile(r"arn:[^:]+:kms:([^:]+):")
_AWS_DOMAINS: Final = (".amazonaws.com", ".amazonaws.com.cn", ".api.aws")


class SealSettingError(Exception):
    """A seal's settings are invalid. The message is one line that begins with the setting's name."""


class SealKind(StrEnum):
    KEY_FILE = "key-file"
    PASSPHRASE = "passphrase"  # noqa: S105
    COMMAND = "command"
    PKCS11 = "pkcs11"
    KMS = "kms"


@dataclass(frozen=True, slots=True)
class SealConfig:
    """The source of a seal, with the settings of `SealTable`. The seal itself is never part of the configuration."""

    kind: SealKind
    path: Path | None = None
    """The key file's path, or a named pipe to read a passphrase from. None means the terminal or stdin."""
    descriptor: int | None = None
    """An open file descriptor to read the passphrase from, as an alternative to `path`."""
    name: str = ""
    """Defaults to the kind."""
    command: tuple[str, ...] = ()
    module: Path | None = None
    token: str = ""
    key: str = ""
    pin_file: Path | None = None
    endpoints: Path | None = None
    region: str = ""
    url: str = ""
    variables: tuple[tuple[str, str], ...] = ()
    timeout_seconds: int = TIMEOUT_SECONDS_DEFAULT
    directory: Path | None = field(default=None, compare=False)
    """The configuration file's directory, in which the seal's program runs."""
    spares: tuple[SealConfig, ...] = ()
    """The node's other seals, in the order in which they are tried. Only the first seal has any."""

    def __post_init__(self) -> None:
        if not self.name:
            object.__setattr__(self, "name", self.kind.value)

    @classmethod
    def of(cls, seals: Sequence[SealConfig]) -> SealConfig:
        """Combines single seals; the inverse of `each`. Raises `SealSettingError`."""
        if not 1 <= len(seals) <= SEALS_MAX:
            raise SealSettingError(f"seal: a node needs 1 to {SEALS_MAX} seals, not {len(seals)}")
        names = [seal.name for seal in seals]
        for name in names:
            if names.count(name) > 1:
                raise SealSettingError(f"seal.name: two seals are named {name!r}; give each its own name")
        if sum(seal.kind is SealKind.PASSPHRASE for seal in seals) > 1:
            raise SealSettingError("seal: a node can have only one passphrase")
        return replace(seals[0], spares=tuple(seals[1:]))

    @property
    def each(self) -> tuple[SealConfig, ...]:
        """All of the node's seals, each without spares."""
        return (replace(self, spares=()), *self.spares)

    @property
    def is_simple(self) -> bool:
        """Whether this is a single key file or passphrase, whose sealed files every release can read."""
        return not self.spares and self.kind in (SealKind.KEY_FILE, SealKind.PASSPHRASE)


class SealTable(Struct, forbid_unknown_fields=True, kw_only=True):
    """The seal, which unlocks the node's secrets at each start ([operate/seals.md](../operate/seals.md)). For up to 8
    seals, of which any one opens the node, write a `[[seal]]` table for each. A starting node tries them in order.
    Every seal must work when it is first used, as by `region init`, `node join` or `seal change`."""

    kind: str
    """`"key-file"`, `"passphrase"`, `"command"`, `"pkcs11"` or `"kms"`. A passphrase has at least 12 bytes and is read
    at each start."""
    path: str | UnsetType = UNSET
    """The key file's path, which must be outside the data directory. With a passphrase: a named pipe to read it from,
    instead of the terminal or the first line of standard input."""
    descriptor: int | UnsetType = UNSET
    """An open file descriptor to read the passphrase from."""
    name: str | UnsetType = UNSET
    """The seal's name, unique on this node: at most 32 of a-z, 0-9 and `-`. Defaults to the kind."""
    command: tuple[str, ...] | UnsetType = UNSET
    """`command`: the program that prints the secret, and its arguments. It must print the same 32 to 4,096 random
    bytes every time, apart from trailing line breaks, and exit with status 0. It runs without a shell or a terminal, in
    this file's directory, and inherits only `PATH` and `CREDENTIALS_DIRECTORY`."""
    module: str | UnsetType = UNSET
    """`pkcs11`: the path of the PKCS #11 module's library."""
    token: str | UnsetType = UNSET
    """`pkcs11`: the token's label."""
    key: str | UnsetType = UNSET
    """`pkcs11`: the label of an AES key, which is generated if the token has none. Nodes can share it. `kms`: the ARN,
    id or alias of a symmetric encryption key. Each start and test is a Decrypt with the encryption context
    `keycluster:seal:node` and, except on an HSM node, `keycluster:seal:region`."""
    pin_file: str | UnsetType = UNSET
    """`pkcs11`: a file outside the data directory, whose whole first line is the token's user PIN."""
    endpoints: str | UnsetType = UNSET
    """`kms`: the endpoints file of another Keycluster region, outside the data directory. Only the nodes that it lists
    are tried. Without it, the key is in AWS KMS."""
    region: str | UnsetType = UNSET
    """`kms`: the key's region. Required unless `key` is an ARN. For a multi-Region key, you can change this and
    `endpoints` to those of a replica."""
    url: str | UnsetType = UNSET
    """`kms` in AWS: the service's URL, for a VPC or FIPS endpoint. `AWS_ENDPOINT_URL` is ignored."""
    variables: dict[str, str] | UnsetType = UNSET
    """`command`, `pkcs11`, `kms`: environment variables for the program, the module or boto3. Not for secrets."""
    timeout_seconds: int | UnsetType = UNSET
    """`command`, `pkcs11`, `kms`: the time limit for one attempt, 1 to 600. Defaults to 30."""


_SETTINGS: Final[Mapping[SealKind, tuple[tuple[str, ...], tuple[str, ...]]]] = {
    SealKind.KEY_FILE: ((), ("path", "descriptor")),
    SealKind.PASSPHRASE: ((), ("path", "descriptor")),
    SealKind.COMMAND: (("command",), ("variables", "timeout_seconds")),
    SealKind.PKCS11: (("module", "token", "key", "pin_file"), ("variables", "timeout_seconds")),
    SealKind.KMS: (("key",), ("endpoints", "region", "url", "variables", "timeout_seconds")),
}
"""The required and the optional settings of each kind, besides `kind` and `name`."""
_PATHS: Final = ("path", "module", "pin_file", "endpoints")


def parse_seals(tables: SealTable | Sequence[SealTable], folder: Path, data: Path) -> SealConfig:
    """Validates a node's seals. Relative paths are resolved from `folder`. Raises `SealSettingError`."""
    each = [tables] if isinstance(tables, SealTable) else tables
    return SealConfig.of([_parse_seal(table, folder, data) for table in each])


def seal_table(seal: SealConfig) -> dict[str, Any]:
    """Returns one seal's kind, and its settings that differ from their defaults."""
    default = SealConfig(seal.kind)
    names = (name for name in SealTable.__struct_fields__ if getattr(seal, name) != getattr(default, name))
    settings = {name: getattr(seal, name) for name in names} | {"variables": dict(seal.variables) or None}
    return toml_table(kind=seal.kind.value, **settings)


def key_region(seal: SealConfig) -> str:
    in_arn = _KEY_ARN.match(seal.key)
    return seal.region or (in_arn[1] if in_arn else "")


def sealing_regions(seals: SealConfig) -> tuple[str, ...]:
    """Returns the Keycluster regions of which one must run for the node to start, or () if it has another way."""
    if all(is_in_keycluster(seal) for seal in seals.each):
        return tuple(sorted({key_region(seal) for seal in seals.each}))
    return ()


def reads_credential(seal: SealConfig) -> bool:
    """Whether this is a `command` seal that names a credential, which systemd decrypts once as the service starts."""
    return any(CREDENTIALS_VARIABLE in word or "/run/credentials/" in word for word in seal.command)


def is_in_keycluster(seal: SealConfig) -> bool:
    """Whether this is a `kms` seal whose key is outside AWS."""
    is_elsewhere = bool(seal.url) and not (urlsplit(seal.url).hostname or "").endswith(_AWS_DOMAINS)
    return seal.endpoints is not None or is_elsewhere


def _parse_seal(table: SealTable, folder: Path, data: Path) -> SealConfig:
    if table.kind not in set(SealKind):
        known = " or ".join(json.dumps(kind.value) for kind in SealKind)
        raise SealSettingError(f"seal.kind: {table.kind[:100]!r} is not {known}")
    kind = SealKind(table.kind)
    given = {name: value for name, value in msgspec.structs.asdict(table).items() if value is not UNSET}
    required, optional = _SETTINGS[kind]
    for name, value in given.items():
        if name not in ("kind", "name", *required, *optional):
            raise SealSettingError(f"seal.{name}: not a setting of a {kind} seal")
        if isinstance(value, str) and (not value or "\0" in value):
            raise SealSettingError(f"seal.{name}: {'a path' if name in _PATHS else 'a value'} is needed")
    for name in required:
        if name not in given:
            raise SealSettingError(f"seal.{name}: required for a {kind} seal")
    given |= {name: folder / given[name] for name in _PATHS if name in given}
    given |= {"kind": kind, "variables": tuple(sorted(given.get("variables", {}).items())), "directory": folder}
    seal = SealConfig(**given)
    _check_common(seal, data)
    _CHECKS[kind](seal)
    return seal


def _check_common(seal: SealConfig, data: Path) -> None:
    if not _NAME.fullmatch(seal.name):
        raise SealSettingError(f"seal.name: {seal.name[:100]!r} is not a valid name; use at most 32 of a-z, 0-9 and -")
    if not 1 <= seal.timeout_seconds <= TIMEOUT_SECONDS_MAX:
        raise SealSettingError(f"seal.timeout_seconds: must be 1 to {TIMEOUT_SECONDS_MAX}, not {seal.timeout_seconds}")
    for name, value in seal.variables:
        if not VARIABLE.fullmatch(name) or "\0" in value:
            raise SealSettingError(f"seal.variables: {name[:100]!r} isn't a valid environment variable")
        if name in _SECRET_VARIABLES:
            raise SealSettingError(f"seal.variables: {name} is a secret; set AWS_SHARED_CREDENTIALS_FILE instead")
    key_file = seal.path if seal.kind is SealKind.KEY_FILE else None
    for name, noun, path in (
        ("path", "key file", key_file),
        ("pin_file", "PIN file", seal.pin_file),
        ("endpoints", "endpoints file", seal.endpoints),
    ):
        if path is not None and path.resolve().is_relative_to(data.resolve()):
            raise SealSettingError(
                f"seal.{name}: the {noun} is inside the data directory, so stealing the directory would reveal it"
            )


def _check_key_file(seal: SealConfig) -> None:
    if seal.path is None or seal.descriptor is not None:
        raise SealSettingError("seal: a key-file needs a path and no descriptor")


def _check_passphrase(seal: SealConfig) -> None:
    if seal.path is not None and seal.descriptor is not None:
        raise SealSettingError("seal: a passphrase comes from a path or a descriptor, not from both")
    if seal.descriptor is not None and not 0 <= seal.descriptor <= DESCRIPTOR_MAX:
        raise SealSettingError("seal.descriptor: the number of an open file descriptor is needed")


def _check_command(seal: SealConfig) -> None:
    if not seal.command or not seal.command[0] or any("\0" in word for word in seal.command):
        raise SealSettingError('seal.command: a program and its arguments are needed, as in ["program", "argument"]')


def _check_pkcs11(seal: SealConfig) -> None:
    if len(seal.token.encode()) > TOKEN_LABEL_BYTES_MAX:
        raise SealSettingError(f"seal.token: a token's label has at most {TOKEN_LABEL_BYTES_MAX} bytes")


def _check_kms(seal: SealConfig) -> None:
    if seal.endpoints is not None and (seal.url or seal.variables):
        raise SealSettingError("seal: url and variables are for AWS KMS; omit them or omit endpoints")
    if not key_region(seal):
        raise SealSettingError("seal.region: required unless the key is an ARN")
    if seal.url and not _is_private_url(seal.url):
        raise SealSettingError("seal.url: must be https://HOST[:PORT], or http:// with a loopback address")


def _is_private_url(url: str) -> bool:
    """Whether a secret that is sent to this URL is safe from the network."""
    try:
        parts = urlsplit(url)
        if not parts.hostname or parts.username is not None:
            return False
        if parts.scheme == "http":
            return parts.hostname == "localhost" or ipaddress.ip_address(parts.hostname).is_loopback
    except ValueError:
        return False
    return parts.scheme == "https"


_CHECKS: Final = {
    SealKind.KEY_FILE: _check_key_file,
    SealKind.PASSPHRASE: _check_passphrase,
    SealKind.COMMAND: _check_command,
    SealKind.PKCS11: _check_pkcs11,
    SealKind.KMS: _check_kms,
}


def seal_tables(seals: SealConfig) -> dict[str, Any] | list[dict[str, Any]]:
    """Returns the value of `seal` in a configuration."""
    return [seal_table(seal) for seal in seals.each] if seals.spares else seal_table(seals)


def checked_seal(seal: SealTable | Sequence[SealTable], folder: Path, data: Path) -> SealConfig:
    try:
        return parse_seals(seal, folder, data)
    except SealSettingError as error:
        raise ConfigError(str(error)) from None
