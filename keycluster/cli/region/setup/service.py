"""The node's user and its systemd service."""

import os
import pwd
import re
import shutil
import subprocess
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from keycluster.cli.common.installation import CONFIG, DATA, SYSTEM_PATH, template, unit_word
from keycluster.cli.common.output import CommandFailed, printable
from keycluster.cluster.environment import ROUTE, Disk
from keycluster.host.dialling import proxy
from keycluster.host.files import read_file
from keycluster.host.text import read_text
from keycluster.node.common.daemon.service_variables import replace_environment
from keycluster.node.common.daemon.users import Identity
from keycluster.node.common.seals.programs import HELPER_VARIABLES
from keycluster.node.common.settings.seals import CREDENTIALS_VARIABLE, SealKind
from keycluster.node.common.system.installation import is_packaged
from keycluster.node.kms.config import NodeConfig
from keycluster.node.kms.startup.systemd import UNITS, is_booted, mount_unit

USER: Final = "keycluster"
UNIT: Final = "keycluster"
PROGRAM_S_MAX: Final = 60.0
_DROP_IN: Final = f"{UNIT}.service.d/setup.conf"
_SECTIONS: Final = {"RequiresMountsFor": "[Unit]", "Wants": "[Unit]", "After": "[Unit]", "ReadWritePaths": "[Service]"}
_APPLIED: Final = re.compile("|".join([r"AWS_\w+", *ROUTE, proxy.VARIABLE, *HELPER_VARIABLES]))
"""The service's variables that buckets and seals need. Others, such as OPENSSL_CONF, could load code into this process,
which can regain root. A running process ignores `HELPER_VARIABLES`, and its children can't regain root."""


@dataclass(frozen=True, slots=True)
class Users:
    """The user who runs `setup`, and the one who will run the node.

    The node's user can edit the configuration, so its seals' programs never run as root.
    """

    operator: Identity
    node: Identity
    _node_variables: Mapping[str, str] = field(default_factory=dict, repr=False)
    _operator_variables: Mapping[str, str] = field(default_factory=lambda: dict(os.environ), repr=False)

    def with_variables(self, variables: Mapping[str, str]) -> Users:
        """Adds the service's variables, which apply only within `as_node`, because the node's user can edit them."""
        return replace(self, _node_variables={name: variables[name] for name in filter(_APPLIED.fullmatch, variables)})

    @contextmanager
    def as_node(self) -> Iterator[None]:
        inherited = self._operator_variables
        if self.node != self.operator:  # The node's user chooses the seals' programs, which would see root's secrets.
            inherited = {"PATH": SYSTEM_PATH} | {
                name: inherited[name] for name in inherited.keys() & {CREDENTIALS_VARIABLE}
            }
        with self.node.assumed(), _environment({**inherited, **self._node_variables}):
            yield

    @contextmanager
    def as_operator(self) -> Iterator[None]:
        with _environment(self._operator_variables), self.operator.assumed():
            yield


@contextmanager
def _environment(variables: Mapping[str, str]) -> Iterator[None]:
    """Replaces this process's environment for the block."""
    before = dict(os.environ)
    try:
        replace_environment(variables)
        yield
    finally:
        replace_environment(before)


def require_root_and_systemd() -> None:
    if os.geteuid() != 0:
        raise CommandFailed("run this as root", hint="or give --no-service --config FILE --data DIR")
    if not is_booted():
        raise CommandFailed("systemd isn't running", hint="give --no-service, and start the node in your own way")


def prepare_machine() -> Users:
    """Creates the node's user and empty directories, unless the installation has. Raises CommandFailed."""
    require_root_and_systemd()
    try:
        user = pwd.getpwnam(USER)
    except KeyError:
        _run("useradd", "--system", "--user-group", "--home-dir", "/nonexistent", "--shell", "/usr/sbin/nologin", USER)
        user = pwd.getpwnam(USER)
    for directory in (CONFIG.parent, DATA.parent):
        directory.mkdir(mode=0o700, exist_ok=True)
        if directory.stat().st_uid == 0 and not any(directory.iterdir()):
            os.chown(directory, user.pw_uid, user.pw_gid)
    return Users(Identity.current(), Identity(user.pw_uid, user.pw_gid, tuple(os.getgrouplist(USER, user.pw_gid))))


def install_service(config: NodeConfig, added: Sequence[str], disk: Disk) -> None:
    """Installs the unit unless it exists. Its drop-in gains `added`, and loses the lines that `config` doesn't need."""
    if not is_packaged():
        _install(UNITS / f"{UNIT}.service", template(f"{UNIT}.service"), disk)
    allowed = {*read_text(disk.read(UNITS / _DROP_IN) or b"", lenient=True).splitlines(), *added}
    allowed |= _renewed(config, allowed)
    reset_drop_in([line for line in _needed_settings(config) if line in allowed], disk)
    _run("systemctl", "daemon-reload")


def reset_drop_in(settings: Sequence[str], disk: Disk) -> None:
    """Replaces the `path_settings` of an earlier configuration."""
    if settings:
        _write_drop_in(settings, disk)
    elif (UNITS / _DROP_IN).exists():
        disk.remove(UNITS / _DROP_IN)


def missing_settings(config: NodeConfig) -> list[str]:
    """Returns the configuration's `path_settings` that no drop-in has."""
    drop_ins = (UNITS / _DROP_IN).parent.glob("*.conf")
    present = {line for path in drop_ins for line in read_text(read_file(path), lenient=True).splitlines()}
    return [line for line in _needed_settings(config) if line not in present | _renewed(config, present)]


def _renewed(config: NodeConfig, lines: Set[str]) -> set[str]:
    """Returns the settings for the stores that `lines` allow in the form of release 0.4.0, which required the mount."""
    allowed = [path for path in config.store_directories if f"ReadWritePaths={unit_word(str(path))}" in lines]
    return set(path_settings([], [], allowed))


def _needed_settings(config: NodeConfig) -> list[str]:
    keys = [seal.path for seal in config.seal.each if seal.kind is SealKind.KEY_FILE and seal.path is not None]
    return path_settings([config.data], keys, config.store_directories)


def start_service() -> None:
    """Enables the unit, and starts it without waiting. A running node is left alone."""
    _run("systemctl", "enable", UNIT)
    _run("systemctl", "start", "--no-block", UNIT)


def service_state() -> str:
    """Returns `activating`, `active`, `failed` or another of systemd's states."""
    return _run("systemctl", "show", "--property=ActiveState", "--value", UNIT)


def last_log_line() -> str:
    """Returns the node's own last message, without systemd's about it."""
    lines = _run("journalctl", "--quiet", "--output=cat", "--lines=2", f"_SYSTEMD_UNIT={UNIT}.service").splitlines()
    has_hint = bool(lines) and lines[-1].lstrip().startswith("hint:")
    return ";".join(lines if has_hint else lines[-1:])


def path_settings(data: Iterable[Path], keys: Iterable[Path], stores: Iterable[Path] = ()) -> list[str]:
    """Returns the unit's lines for data directories, key files and stores beyond its own directories.

    Only the data's mount is required. A node needs only one of its seals, and serves without its stores. All nodes
    share a store's mount, so one failure at boot would otherwise start none of them. Raises CommandFailed.
    """
    data, stores = ([path for path in paths if not path.is_relative_to(DATA.parent)] for paths in (data, stores))
    optional = [*(key.parent for key in keys if not key.is_relative_to(CONFIG.parent)), *stores]
    mounts = dict.fromkeys(mount_unit(each) for path in optional for each in (path, *path.parents)[:-1])
    return [
        *(f"RequiresMountsFor={unit_word(str(path))}" for path in data),
        *(f"{setting}={unit}" for setting in ("Wants", "After") for unit in mounts),
        *(f"ReadWritePaths={unit_word(str(path))}" for path in data),
        *(f"ReadWritePaths={unit_word(f'-{path}')}" for path in stores),
    ]


def _write_drop_in(settings: Sequence[str], disk: Disk) -> None:
    lines = ["# From `keycluster setup`, which rewrites this file."]
    for name, section in _SECTIONS.items():
        if found := [line for line in settings if line.startswith(name)]:
            lines += [section, *found]
    path = UNITS / _DROP_IN
    path.parent.mkdir(exist_ok=True)
    path.parent.chmod(0o755)
    disk.replace(path, "\n".join([*lines, ""]).encode())
    path.chmod(0o644)


def _install(path: Path, text: str, disk: Disk) -> None:
    """Creates a file that everybody may read, and keeps the content of an existing one."""
    if not path.exists():
        path.parent.mkdir(exist_ok=True)
        path.parent.chmod(0o755)
        disk.replace(path, text.encode())
    if read_file(path) == text.encode():
        path.chmod(0o644)


def _run(program: str, *arguments: str) -> str:
    found = shutil.which(program, path=SYSTEM_PATH)
    if found is None:
        raise CommandFailed(f"the program `{program}` isn't installed")
    command = " ".join((program, *arguments))
    try:
        done = subprocess.run(
            [found, *arguments],
            env={"PATH": SYSTEM_PATH, "LC_ALL": "C.UTF-8"},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=PROGRAM_S_MAX,
            check=False,
            umask=0o022,
        )
    except subprocess.TimeoutExpired:
        raise CommandFailed(f"`{command}` didn't finish within {PROGRAM_S_MAX:.0f} s") from None
    if done.returncode:
        raise CommandFailed(f"`{command}` failed: {printable(done.stderr.strip()[-300:])}")
    return done.stdout.strip()
