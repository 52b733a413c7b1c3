"""Finds errors and likely problems in a node's configuration.

The file is first parsed by the same code that a starting node uses. If it has no errors, the addresses, the seal and
the directories that it names are checked. Nothing is modified, and the only network traffic is host name resolution.
"""

import ipaddress
import os
import re
import stat
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from importlib.util import find_spec
from itertools import combinations
from pathlib import Path
from pwd import getpwuid
from typing import Any, Final

import trio
from msgspec import Struct

from keycluster.cli.common.output import reason
from keycluster.cli.region.seal_check import check_seals
from keycluster.cluster.dialling.trio_resolver import use_resolver
from keycluster.cluster.environment import Bucket, Disk, FolderInUse
from keycluster.node.addresses import split_address
from keycluster.node.config import (
    NODE_TABLES,
    CertificatePaths,
    ConfigError,
    ListenerConfig,
    NodeConfig,
    SealKind,
    config_of,
    read_toml,
    unknown_names,
)
from keycluster.node.consensus.store_executor import LOW_BYTES
from keycluster.node.data_directory import LOCK_NAME, is_unfinished
from keycluster.node.hsm.config import HSM_TABLES, HsmConfig, hsm_config_of, is_hsm_config
from keycluster.node.hsm.state.secrets import open_hsm_secrets
from keycluster.node.seals.sealing import (
    RESEALED_NAME,
    SEALED_NAME,
    Seal,
    SealError,
    open_key_file,
    open_passphrase_seal,
    open_secrets,
)
from keycluster.node.seals.source import OTHERS_MODE, seal_warning, uses_slots
from keycluster.node.system.certificate_files import CertificateFiles
from keycluster.node.system.environment import RealClock, RealDisk

OTHERS_WRITE: Final = 0o022
_EVERYWHERE: Final = frozenset({"0.0.0.0", "::"})  # noqa: S104  # Only compared, never bound.

_PLACES: Final = (re.compile(r"at `(\w+)"), re.compile(r"missing required field `(\w+)`"), re.compile(r"(\w+)[.:]"))
"""Patterns that extract the offending setting's name from a configuration error."""

_LISTENER: Final = {"listen": "127.0.0.1:1"}
_STAND_INS: Final[dict[str, Any]] = {
    "region": "r",
    "node": "n",
    "az": "a",
    "data": "data",
    "seal": {"kind": "passphrase"},
    "token": {"kind": "software"},
    **dict.fromkeys(("peer", "native", "aws", "link", "kmip"), _LISTENER),
}
"""Valid placeholders for rejected settings, so that the remaining settings can be checked too."""


@dataclass(frozen=True, slots=True)
class Finding:
    """An error or a warning for the operator."""

    text: str
    is_error: bool = True
    """True if the node won't start or won't work. False for a warning."""


Config = NodeConfig | HsmConfig


def check_config(path: Path) -> list[Finding]:
    """Returns all findings, errors first. Blocking. Raises `ConfigError` if the file is unreadable or isn't TOML."""
    try:
        table = read_toml(path.read_bytes())
        file_mode = path.stat().st_mode
    except OSError as error:
        raise ConfigError(reason(error)) from None
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from None
    folder = path.absolute().parent
    if is_hsm_config(table):
        config, findings = _read(table, HSM_TABLES, partial(hsm_config_of, folder=folder))
    else:
        config, findings = _read(table, NODE_TABLES, partial(config_of, folder=folder))
    if file_mode & OTHERS_WRITE:
        findings.append(_warning(f"others on this machine can change the configuration: chmod go-w {path}"))
    if config is not None:
        findings += _surroundings(config, RealDisk())
    return sorted(findings, key=lambda finding: not finding.is_error)


def _warning(text: str) -> Finding:
    return Finding(text, is_error=False)


def _read(
    table: dict[str, Any], tables: Mapping[str, type[Struct]], check: Callable[[dict[str, Any]], Config]
) -> tuple[Config | None, list[Finding]]:
    """Returns the configuration, or None if it has errors, and all errors. A node would stop at the first."""
    unknown = list(unknown_names(table, tables))
    for inner, name, _ in unknown:
        del inner[name]
    errors = [Finding(error) for _, _, error in unknown]
    while True:
        try:
            config = check(table)
        except ConfigError as error:
            errors.append(Finding(str(error)))
            if not _replace_refused(table, str(error)):
                return None, errors
        else:
            return (None if errors else config), errors


def _replace_refused(table: dict[str, Any], error: str) -> bool:
    """Replaces or removes the rejected setting. Returns False if the error names none, or the same one again."""
    found = next(filter(None, (place.search(error) for place in _PLACES)), None)
    name = "" if found is None else found[1]
    if name in _STAND_INS and table.get(name) != _STAND_INS[name]:
        table[name] = _STAND_INS[name]
        return True
    return name not in _STAND_INS and table.pop(name, None) is not None


def _surroundings(config: Config, disk: Disk) -> Iterator[Finding]:
    """Checks the addresses, files and directories that the configuration names."""
    yield from _addresses(config, runs=_runs(config.data, disk))
    yield from (found := list(_folder(config.data, disk)))
    if not any(finding.is_error for finding in found):
        yield from _seal(config, disk)
    if isinstance(config, HsmConfig):
        if config.token.module is not None and not config.token.module.is_file():
            yield Finding(f"token.module: {config.token.module} is not there")
    else:
        yield from _objects("audit", config.audit.objects)
        yield from _objects("archive", None if config.archive is None else config.archive.objects)
        yield from _certificate(config.balancing.certificate)


# Addresses.


def _addresses(config: Config, *, runs: bool) -> Iterator[Finding]:
    """Checks the listeners' addresses. `runs` means that the node is running, so its ports are in use."""
    listeners = _listeners(config)
    clashing: set[str] = set()
    for (one, first), (other, second) in combinations(listeners.items(), 2):
        if _overlap(first.listen, second.listen):
            clashing |= {one, other}
            yield Finding(f"{one}.listen and {other}.listen are the same address: {second.listen}")
        elif first.advertised == second.advertised:
            yield Finding(f"{one}.advertised and {other}.advertised are the same address: {second.advertised}")
    for name, listener in listeners.items():
        if not runs and name not in clashing:
            problem = trio.run(_listening_problem, listener.listen)
            if problem:
                yield Finding(f"{name}.listen: {problem}")
        if _is_loopback(listener.advertised) and not _is_loopback(listener.listen):
            yield _warning(f"{name}.advertised: other machines can't reach {listener.advertised}")


def _listeners(config: Config) -> dict[str, ListenerConfig]:
    if isinstance(config, HsmConfig):
        listeners = {"link": config.link} | ({} if config.kmip is None else {"kmip": config.kmip})
    else:
        listeners = {"peer": config.peer, "native": config.native, "aws": config.aws}
    if (metrics := config.metrics) is not None and not metrics.is_default:
        listeners["metrics"] = ListenerConfig(metrics.listen, metrics.listen, metrics.tls, metrics.connections_max)
    return listeners


def _overlap(one: str, other: str) -> bool:
    """Whether listeners at these two addresses would conflict."""
    (host, port), (other_host, other_port) = split_address(one), split_address(other)
    return port == other_port and (host == other_host or not {host, other_host}.isdisjoint(_EVERYWHERE))


def _is_loopback(address: str) -> bool:
    host, _ = split_address(address)
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:  # A host name.
        return host == "localhost"


async def _listening_problem(address: str) -> str | None:
    """Tries to listen at the address. Returns the reason for a failure, or None."""
    host, port = split_address(address)
    use_resolver()  # It limits the wait, as it does for a node.
    try:
        for listener in await trio.open_tcp_listeners(port, host=host):
            await listener.aclose()
    except OSError as error:
        return f"can't listen at {address}: {error.strerror or error}"
    return None


# Files and directories.


def _runs(data: Path, disk: Disk) -> bool:
    """Whether a process has locked the data directory."""
    if not os.access(data / LOCK_NAME, os.W_OK):
        return False
    try:
        disk.lock(data / LOCK_NAME)()
    except FolderInUse:
        return True
    return False


def _folder(data: Path, disk: Disk) -> Iterator[Finding]:
    try:
        found = data.stat()
    except FileNotFoundError:
        if not _can_be_made(data):
            yield Finding(f"data: {data} can't be created by {_user(os.geteuid())}")
        return
    except OSError as error:
        yield Finding(f"data: {reason(error)}")
        return
    if not stat.S_ISDIR(found.st_mode):
        yield Finding(f"data: {data} is not a directory")
        return
    if not os.access(data, os.R_OK | os.W_OK | os.X_OK):
        yield Finding(f"data: {data} belongs to {_user(found.st_uid)}: run the node, and this command, as that user")
        return
    if found.st_uid != os.geteuid():
        yield _warning(f"data: {data} belongs to {_user(found.st_uid)}: run this command as the node's user")
    if found.st_mode & OTHERS_MODE:
        yield _warning(f"data: other users on this machine can access it: chmod 700 {data}")
    if is_unfinished(data, disk):
        yield _warning(f"data: `region init` or `node join` was interrupted in {data}: run it again")
    if disk.free(data) < LOW_BYTES:
        yield _warning(f"data: the disk has less than {LOW_BYTES >> 30} GiB left")


def _seal(config: Config, disk: Disk) -> Iterator[Finding]:
    """Checks the seal, and that it opens the node's secrets."""
    seal, data = config.seal, config.data
    try:
        is_made = disk.size(data / SEALED_NAME) > 0 and not is_unfinished(data, disk)
        if disk.size(data / RESEALED_NAME):
            yield _warning(
                "seal: a change was interrupted. The next start keeps the file that the configured seal opens"
            )
            is_made = False  # Either of the two sealed files may be the valid one.
        if uses_slots(config, disk):
            yield from (Finding(*found) for found in check_seals(config, disk, is_made=is_made))
            return
        if seal.kind is SealKind.KEY_FILE and seal.path is not None:
            if is_made:
                _open(config, open_key_file(seal.path, data=data, disk=disk), disk)
            elif seal.path.exists():
                open_key_file(seal.path, data=data, disk=disk)
            elif not _can_be_made(seal.path):
                yield Finding(f"seal.path: {seal.path} can't be created by {_user(os.geteuid())}")
        elif seal.path is not None and not seal.path.is_fifo():
            yield Finding(f"seal.path: a passphrase is read from a named pipe, and {seal.path} isn't one")
        elif is_made:
            open_passphrase_seal(b"", data=data, disk=disk)  # Rejects a directory that was sealed with a key file.
    except SealError as error:
        yield Finding(f"seal: {error}")
    except OSError as error:
        yield Finding(reason(error))
    if seal.kind is SealKind.KEY_FILE:
        warning = seal_warning(config)
        if warning:
            yield _warning(f"seal.path: {warning}")


def _open(config: Config, seal: Seal, disk: Disk) -> None:
    """Raises `SealError` unless the data directory belongs to this node."""
    if isinstance(config, NodeConfig):
        open_secrets(seal, region=config.region, node=config.node, data=config.data, disk=disk)
        return
    secrets = open_hsm_secrets(seal, data=config.data, disk=disk)
    if (secrets.node, secrets.az) != (config.node, config.az):
        raise SealError(f"{config.data} belongs to {secrets.node} in {secrets.az}: the configuration differs")
    if secrets.token_kind is not config.token.kind:
        raise SealError(f"{config.data} was created with a {secrets.token_kind} token: that can't change")


def _objects(table: str, objects: Path | Bucket | None) -> Iterator[Finding]:
    if isinstance(objects, Bucket):
        if find_spec("obstore") is None:
            yield Finding(
                f"{table}.objects: a bucket needs the package obstore: "
                "in Keycluster's source directory, run pip install '.[s3]'"
            )
    elif objects is not None and not _can_be_made(objects):
        yield Finding(f"{table}.objects: {_user(os.geteuid())} can't write to {objects}")


def _certificate(paths: CertificatePaths | None) -> Iterator[Finding]:
    if paths is None:
        return
    files = CertificateFiles(paths, RealClock())
    if files.problem:
        yield Finding(f"aws.certificate: {files.problem}")
    elif paths.private_key.stat().st_mode & stat.S_IROTH:
        yield _warning(f"aws.private_key: others on this machine can read it: chmod o-r {paths.private_key}")


def _can_be_made(path: Path) -> bool:
    """Whether this user may write to the directory, or create the path with its missing parents."""
    there = next(parent for parent in (path, *path.parents) if parent.exists())
    return there.is_dir() and os.access(there, os.W_OK | os.X_OK)


def _user(uid: int) -> str:
    try:
        return getpwuid(uid).pw_name
    except KeyError:
        return f"user {uid}"
