"""Safety rule 7: no secret lands beside the data that it protects, or in a file that others can read.

Every command with the trait `has_secret` asks this module before it creates, writes or prints its secret. The user can
accept each `Risk` by name.
"""

import argparse
import os
import stat
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from enum import StrEnum
from pathlib import Path
from typing import Final
lazy import tempfile

from keycluster.cli.common.output import CommandFailed
from keycluster.client import system
lazy from keycluster.node.common.seals.source import HasSeal
lazy from keycluster.node.common.settings.seals import SealConfig, SealKind
lazy from keycluster.node.common.system.environment import RealDisk
lazy from keycluster.node.common.system.placement import files_on_data_disk
lazy from keycluster.node.kms.upkeep.data_directory import holds_node

RISKS_VARIABLE: Final = "KEYCLUSTER_ACCEPT_RISKS"


class Risk(StrEnum):
    SEAL_ON_DATA_DISK = "seal-on-data-disk"
    SHARES_BESIDE_DATA = "shares-beside-data"
    READABLE_FILE = "readable-file"


_accepted: ContextVar[frozenset[str]] = ContextVar("accepted_risks", default=frozenset())
_shell_mode: ContextVar[int] = ContextVar("shell_mode", default=0o644)
"""The mode of a file that the shell creates. It is read early, because hardening changes the umask."""


def add_risk_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--accept-risk",
        dest="accepted_risks",
        action="append",
        default=[],
        choices=[risk.value for risk in Risk],
        metavar="RISK",
        help=f"allow an unsafe place for a secret: {', '.join(Risk)} (repeatable; also ${RISKS_VARIABLE})",
    )


@contextmanager
def accepted_risks(options: argparse.Namespace) -> Iterator[None]:
    """Lifts, within the block, the checks that the options or the environment variable name."""
    names = {*vars(options).get("accepted_risks", ()), *os.environ.get(RISKS_VARIABLE, "").replace(",", " ").split()}
    with _accepted.set(frozenset(names)), _shell_mode.set(system.default_mode()):
        yield


def _refusal(risk: Risk, message: str, remedy: str) -> CommandFailed:
    return CommandFailed(message, hint=f"{remedy}, or add --accept-risk {risk}")


def keep_private(descriptor: int, name: str) -> None:
    """Raises CommandFailed if others could read a secret that is written to this open file.

    `COMMAND > FILE` creates an empty file under the shell's umask, which is made private instead. A file with content
    or with other readers may have its mode for a reason, such as a service's group.
    """
    found = os.fstat(descriptor)
    if Risk.READABLE_FILE in _accepted.get() or not stat.S_ISREG(found.st_mode) or not system.others_can_read(found):
        return
    # Only the read bits are compared, because sudo adds 022 to the shell's umask.
    is_prepared = found.st_size or (found.st_mode ^ _shell_mode.get()) & (stat.S_IRGRP | stat.S_IROTH)
    if is_prepared or not system.make_private(descriptor):
        remedy = "run `chmod 600` on it first, on a file system that has modes"
        raise _refusal(Risk.READABLE_FILE, f"others can read {name}, so it gets no secret", remedy)


def keep_stdout_private() -> None:
    with suppress(OSError):  # Standard output is closed, so nothing lands there.
        keep_private(1, "the file on standard output")


def check_new_node(config: HasSeal) -> None:
    """Checks the seals of a node or HSM node, unless it exists. Raises CommandFailed or OSError."""
    if not holds_node(config.data, RealDisk()):
        check_new_seals(config.seal.each, config.data)


def check_new_seals(seals: Iterable[SealConfig], data: Path) -> None:
    """Checks seals that are about to be enrolled. Raises CommandFailed or OSError.

    Otherwise one copy of the disk, such as a snapshot, has the node's secrets and the file that opens them.
    """
    for seal in seals:
        if Risk.SEAL_ON_DATA_DISK not in _accepted.get() and (files := files_on_data_disk(seal, data)):
            message = f"the key file {files[0]} is on the same disk as {data}, so a copy of that disk opens every key"
            raise _refusal(Risk.SEAL_ON_DATA_DISK, message, "choose a path on another device or another kind of seal")
        if seal.kind is SealKind.KEY_FILE and seal.path is not None and not os.path.exists(seal.path):
            # A USB stick's FAT ignores the mode of a new file. Enrolment reports a directory that can't be written.
            directory = next(filter(os.path.exists, seal.path.absolute().parents))
            with suppress(OSError), tempfile.TemporaryFile(dir=directory) as probe:
                keep_private(probe.fileno(), f"a new file in {directory}")


def check_clear_shares() -> None:
    """Raises CommandFailed unless the user accepts that a recovery key's shares are written unencrypted.

    Together they open a node's data without its seal, and every backup. A command can't tell where those are, so it
    trusts no directory.
    """
    if Risk.SHARES_BESIDE_DATA not in _accepted.get():
        message = "--shares-to needs --custodian: unencrypted shares open any data or backup that is stored beside them"
        remedy = "encrypt them with one --custodian FILE for each share, or have them shown at a terminal"
        raise _refusal(Risk.SHARES_BESIDE_DATA, message, remedy)
