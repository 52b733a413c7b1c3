"""The part of `config check` for a node with several seals, or with a `command`, `pkcs11` or `kms` seal.

It runs no program and contacts no device or service; `keycluster seal test` does that.
"""

import os
import shutil
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path

from keycluster.cli.common.output import reason
from keycluster.client.endpoints import read_endpoints
from keycluster.cluster.environment import Disk
from keycluster.node.seal_config import SealConfig, SealKind, key_region
from keycluster.node.seals.devices import is_pin_rejected, refuse_own_region
from keycluster.node.seals.programs import COMMAND_VARIABLES, program_environment
from keycluster.node.seals.sealing import SEALED_NAME, SealError, open_key_file, read_sealed
from keycluster.node.seals.slots import Unsealer, pair_slots, slots_of
from keycluster.node.seals.source import HasSeal, exposure, owner_of, unenrolled


def check_seals(config: HasSeal, disk: Disk, *, is_made: bool) -> Iterator[tuple[str, bool]]:
    """Yields each finding, and whether it is an error. Raises `SealError` if the sealed file is unreadable.

    A new node needs all of its seals. An existing one needs only one, so a broken spare is a warning.
    """
    slots = slots_of(read_sealed(config.data, disk)) if is_made else ()
    enrolled = set(pair_slots(config.seal, slots, owner_of(config, disk)))
    problems: dict[str, str] = {}
    for seal in config.seal.each:
        try:
            _check(seal, config, disk, is_enrolled=seal.name in enrolled)
        except SealError as error:
            problems[seal.name] = f"seal {seal.name}: {str(error).removeprefix(f'seal {seal.name}: ')}"
        except OSError as error:
            problems[seal.name] = f"seal {seal.name}: {reason(error)}"
        if warning := exposure(seal):
            yield f"seal {seal.name}: {warning}", False
    is_error = enrolled <= problems.keys()
    for text in (*problems.values(), *(unenrolled(config, disk) if is_made else ())):
        yield text, is_error


def _check(seal: SealConfig, config: HasSeal, disk: Disk, *, is_enrolled: bool) -> None:
    owner = owner_of(config, disk)
    if seal.kind is SealKind.KEY_FILE and seal.path is not None:
        if is_enrolled:
            Unsealer(config.seal, owner, passphrase=lambda _: b"").test(seal, SEALED_NAME)
        elif seal.path.exists():
            open_key_file(seal.path, data=config.data, disk=disk)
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
        refuse_own_region(seal, owner.region)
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
