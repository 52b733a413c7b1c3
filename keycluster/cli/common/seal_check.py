"""Checks a node's seals by using them: an enrolled seal must open the node, and a new one must be able to."""

import os
import shutil
from collections.abc import Iterator
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path
from typing import Final, override

from keycluster.cli.common.output import reason
from keycluster.client.endpoints import read_endpoints
from keycluster.cluster.environment import Disk
from keycluster.node.common.seals.devices import is_pin_rejected, refuse_own_region
from keycluster.node.common.seals.programs import COMMAND_VARIABLES, program_environment
from keycluster.node.common.seals.sealing import (
    RESEALED_NAME,
    SEALED_NAME,
    Seal,
    SealError,
    open_key_file,
    open_passphrase_seal,
    open_secrets,
    read_sealed,
    refuse_key_file_place,
)
from keycluster.node.common.seals.slots import Unsealer, pair_slots, slots_of, try_new_seal
from keycluster.node.common.seals.source import exposure, owner_of, seal_warning, unenrolled, uses_slots
from keycluster.node.common.settings.seals import (
    CREDENTIALS_VARIABLE,
    SealConfig,
    SealKind,
    key_region,
    reads_credential,
)
from keycluster.node.common.system.environment import RealDisk, RealEntropy
from keycluster.node.common.system.paths import can_be_made, user_name
from keycluster.node.hsm.config import HsmConfig
from keycluster.node.hsm.state.secrets import open_hsm_secrets
from keycluster.node.kms.config import NodeConfig
from keycluster.node.kms.startup.checks import check_startup
from keycluster.node.kms.startup.files import check_data
from keycluster.node.kms.startup.findings import Finding, NextStart, skipped, warning
from keycluster.node.kms.upkeep.data_directory import is_unfinished

type Config = NodeConfig | HsmConfig

_NEEDS_PASSPHRASE: Final = "whether the passphrase opens the node: `keycluster seal test` asks for it"  # noqa: S105


class _UnchangedDisk(RealDisk):
    """Drops the cache of addresses that a `kms` seal would write to the data directory."""

    @override
    def replace(self, path: Path, content: bytes) -> None:
        pass


def check_with_seals(start: NextStart[Config], *, runs_programs: bool = True) -> list[Finding]:
    """Runs the start-up checks, and tries the seals. Call `hardened` first. Nothing is created. Blocking.

    Without `runs_programs`, only key files are used.
    """
    findings, data, disk = [*check_startup(start), *_check_token(start.config)], start.config.data, RealDisk()
    if any(finding.is_error for finding in check_data(start)) and not os.access(data / SEALED_NAME, os.R_OK):
        return [*findings, skipped("seal: the seals, because the data directory is unusable")]
    why = "which only a starting node verifies"
    if not disk.size(data / SEALED_NAME):
        why = f"because {data} holds no node yet. Correct the path, or create the node before you start it"
    seals = _check_seal(start.config, disk, runs_programs=runs_programs)
    return [*findings, *seals, skipped(f"data: the stored data, {why}")]


def _check_token(config: Config) -> Iterator[Finding]:
    module = None if isinstance(config, NodeConfig) else config.token.module
    if module is not None and module.is_file():
        yield skipped("token: the login, which only a starting HSM node attempts")
    elif module is not None:
        yield Finding(f"token.module: {module} is not there")


def _check_seal(config: Config, disk: Disk, *, runs_programs: bool) -> Iterator[Finding]:
    """Checks the seal, and that it opens the node's secrets."""
    seal, data = config.seal, config.data
    try:
        is_made = disk.size(data / SEALED_NAME) > 0 and not is_unfinished(data, disk)
        if disk.size(data / RESEALED_NAME):
            yield warning(
                "seal: a change was interrupted. The next start keeps the file that the configured seal opens"
            )
            is_made = False  # Either of the two sealed files may be the valid one.
        if uses_slots(config, disk):
            yield from _check_slots(config, disk, is_made=is_made, runs_programs=runs_programs)
            return
        if seal.kind is SealKind.KEY_FILE and seal.path is not None:
            if is_made:
                _open(config, open_key_file(seal.path, data=data, disk=disk), disk)
            else:
                _check_new_key_file(seal.path, data, disk)
        elif seal.path is not None and not seal.path.is_fifo():
            yield Finding(f"seal.path: a passphrase is read from a named pipe, and {seal.path} isn't one")
        elif is_made:
            open_passphrase_seal(b"", data=data, disk=disk)  # Rejects a directory that was sealed with a key file.
            yield skipped(f"seal: {_NEEDS_PASSPHRASE}")
    except SealError as error:
        yield Finding(f"seal: {error}")
    except OSError as error:
        yield Finding(reason(error))
    if seal.kind is SealKind.KEY_FILE and (exposed := seal_warning(config)):
        yield warning(f"seal.path: {exposed}")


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


def _check_new_key_file(path: Path, data: Path, disk: Disk) -> None:
    if path.exists():
        open_key_file(path, data=data, disk=disk)
        return
    refuse_key_file_place(path, data=data)
    if not can_be_made(path):
        raise SealError(f"{path} can't be created by {user_name(os.geteuid())}")


def _check_slots(config: Config, disk: Disk, *, is_made: bool, runs_programs: bool) -> Iterator[Finding]:
    """Checks several seals, or one of a kind that needs a slot. Raises `SealError` if the sealed file is unreadable.

    A new node needs all of its seals. An existing one needs only one, so a broken spare is a warning.
    """
    slots = slots_of(read_sealed(config.data, disk)) if is_made else ()
    enrolled = set(pair_slots(config.seal, slots, owner_of(config, disk)))
    problems: dict[str, str] = {}
    for seal in config.seal.each:
        is_enrolled = seal.name in enrolled
        try:
            _check_settings(seal, config, disk, is_enrolled=is_enrolled)
            if untested := _why_untested(seal, is_enrolled=is_enrolled, runs_programs=runs_programs):
                yield skipped(f"seal {seal.name}: {untested}")
            else:
                _use(seal, config, disk, is_enrolled=is_enrolled)
        except SealError as error:
            problems[seal.name] = f"seal {seal.name}: {str(error).removeprefix(f'seal {seal.name}: ')}"
        except OSError as error:
            problems[seal.name] = f"seal {seal.name}: {reason(error)}"
        if exposed := exposure(seal):
            yield warning(f"seal {seal.name}: {exposed}")
    is_error = enrolled <= problems.keys()
    for text in (*problems.values(), *(unenrolled(config, disk) if is_made else ())):
        yield Finding(text, is_error)


def _why_untested(seal: SealConfig, *, is_enrolled: bool, runs_programs: bool) -> str | None:
    if seal.kind is SealKind.PASSPHRASE:
        return _NEEDS_PASSPHRASE if is_enrolled else None
    if seal.kind is not SealKind.KEY_FILE and not runs_programs:
        return "whether it works, because root doesn't use a seal from another user's file: run this as the node's user"
    if reads_credential(seal) and CREDENTIALS_VARIABLE not in os.environ:
        return "whether it works, because it needs a credential: run this command under systemd-run"
    if seal.kind is SealKind.PKCS11 and not is_enrolled:
        return "whether the token accepts the PIN, because its first use may generate a key on it"
    return None


def _use(seal: SealConfig, config: Config, disk: Disk, *, is_enrolled: bool) -> None:
    """Does what a start or an enrolment would do with the seal. Raises `SealError`."""
    if seal.kind is SealKind.PASSPHRASE:
        return
    # A token's rejection of a PIN must reach the disk, or repeated checks would lock the token.
    owner = replace(owner_of(config, disk), disk=_UnchangedDisk() if seal.kind is SealKind.KMS else disk)
    if is_enrolled:
        _open(config, Unsealer(config.seal, owner, passphrase=lambda _: b"").test(seal, SEALED_NAME), disk)
    elif seal.kind is not SealKind.KEY_FILE:
        try_new_seal(seal, owner, RealEntropy())


def _check_settings(seal: SealConfig, config: Config, disk: Disk, *, is_enrolled: bool) -> None:
    """Checks the files and programs that the seal names. Raises `SealError` or `OSError`."""
    if seal.kind is SealKind.KEY_FILE and seal.path is not None:
        if not is_enrolled:
            _check_new_key_file(seal.path, config.data, disk)
    elif seal.kind is SealKind.PASSPHRASE:
        if seal.path is not None and not seal.path.is_fifo():
            raise SealError(f"a passphrase is read from a named pipe, and {seal.path} isn't one")
    elif seal.kind is SealKind.COMMAND:
        program = seal.command[0]
        name = (seal.directory or Path()) / program if "/" in program else program
        if shutil.which(name, path=program_environment(seal, COMMAND_VARIABLES).get("PATH", os.defpath)) is None:
            raise SealError(f"{program} is missing or not executable")
    elif seal.kind is SealKind.PKCS11:
        for path in filter(None, (seal.module, seal.pin_file)):
            path.open("rb").close()
        if is_pin_rejected(seal, config.data, disk):
            raise SealError(f"token {seal.token!r} has rejected the PIN in {seal.pin_file}")
    else:
        refuse_own_region(seal, owner_of(config, disk).region)
        _check_key_service(seal)


def _check_key_service(seal: SealConfig) -> None:
    if seal.endpoints is None:
        if find_spec("boto3") is None:
            raise SealError(
                "a key in AWS KMS needs the package boto3: in Keycluster's source directory, run pip install '.[aws]'"
            )
        return
    try:
        endpoints = read_endpoints(seal.endpoints, key_region(seal))
    except ValueError as error:
        raise SealError(str(error)) from None
    Path(endpoints.ca_file).open("rb").close()
