"""Creates or opens the seals that a node's configuration names.

A single key file or passphrase encrypts the sealed file directly. Any other choice goes through slots (slots.py).

A passphrase is read from a file descriptor, a named pipe, the terminal or standard input. It never comes from the
command line or the environment, because other processes on the machine can read both (security.md, 11). A path to a
regular file is rejected too: that would be a key file without a key file's strength. Standard input and descriptors may
be regular files, because release 0.1.0 accepted them, but the node then logs a warning.
"""

import getpass
import os
import stat
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, Protocol, override, runtime_checkable

from keycluster.cluster.environment import Disk, Entropy
from keycluster.cluster.types import NodeId
from keycluster.node.common.seals.devices import SealOwner
from keycluster.node.common.seals.sealing import (
    PASSPHRASE_BYTES_MAX,
    PENDING_NAME,
    RESEALED_NAME,
    SEALED_NAME,
    Seal,
    SealError,
    SealTag,
    create_key_file,
    header_of,
    new_passphrase_seal,
    open_bytes,
    open_key_file,
    open_passphrase_seal,
    read_sealed,
)
from keycluster.node.common.seals.slots import Unsealer, decoded_passphrase, enrol, enrolment_problems, slots_of
from keycluster.node.common.settings.seals import SealConfig, SealKind

OTHERS_MODE: Final = 0o077


class HasSeal(Protocol):
    """The settings that any node with a seal has: its name, its data directory and its seal."""

    @property
    def node(self) -> str: ...

    @property
    def data(self) -> Path: ...

    @property
    def seal(self) -> SealConfig: ...


@runtime_checkable
class InRegion(HasSeal, Protocol):
    """The further settings of a KMS node. An HSM node belongs to no region."""

    @property
    @override
    def node(self) -> NodeId: ...

    @property
    def region(self) -> str: ...


def new_seal(config: HasSeal, *, disk: Disk, entropy: Entropy) -> Seal:
    """Returns the seal for a new node, and creates the key file if it doesn't exist. Blocking.

    Every configured seal must be available. Raises `SealError`.
    """
    if disk.size(config.data / PENDING_NAME) and uses_slots(config, disk, PENDING_NAME):
        return Unsealer(config.seal, owner_of(config, disk), passphrase=read_passphrase).open(PENDING_NAME)
    if not config.seal.is_simple:
        passphrase = partial(read_passphrase, confirm=True)
        return enrol(config.seal, owner_of(config, disk), passphrase=passphrase, entropy=entropy)
    if config.seal.kind is SealKind.PASSPHRASE:
        if disk.size(config.data / PENDING_NAME):  # An interrupted join: the same passphrase and salt open its keys.
            return open_passphrase_seal(read_passphrase(config.seal), data=config.data, disk=disk, name=PENDING_NAME)
        return new_passphrase_seal(read_passphrase(config.seal, confirm=True), entropy=entropy)
    path = _key_file(config.seal)
    create_key_file(path, data=config.data, disk=disk, entropy=entropy)
    return open_key_file(path, data=config.data, disk=disk)


def open_seal(config: HasSeal, *, disk: Disk) -> Seal:
    """Opens the seal of an existing node. Blocks until a passphrase is entered, if needed. Raises `SealError`."""
    if uses_slots(config, disk):
        return Unsealer(config.seal, owner_of(config, disk), passphrase=read_passphrase).open()
    passphrase = read_passphrase(config.seal) if config.seal.kind is SealKind.PASSPHRASE else b""
    settle_change(config, passphrase, disk=disk)
    return seal_of(config, passphrase, disk=disk)


def uses_slots(config: HasSeal, disk: Disk, name: str = SEALED_NAME) -> bool:
    """Whether the configuration or the sealed file has anything but a single key file or passphrase."""
    if not config.seal.is_simple:
        return True
    for candidate in (name, RESEALED_NAME):
        with suppress(SealError):
            if header_of(read_sealed(config.data, disk, candidate))[0] is SealTag.SLOTS:
                return True
    return False


def owner_of(config: HasSeal, disk: Disk) -> SealOwner:
    return SealOwner(config.region if isinstance(config, InRegion) else "", config.node, config.data, disk)


def seal_of(config: HasSeal, passphrase: bytes, *, disk: Disk, name: str = SEALED_NAME) -> Seal:
    """Returns the simple seal for the sealed file `name`. Key files ignore `passphrase`. Raises `SealError`."""
    if config.seal.kind is SealKind.PASSPHRASE:
        return _passphrase_seal(config, passphrase, disk=disk, name=name)
    return open_key_file(_key_file(config.seal), data=config.data, disk=disk)


def _passphrase_seal(config: HasSeal, passphrase: bytes, *, disk: Disk, name: str) -> Seal:
    """Derives the seal from the passphrase's raw bytes or, if those don't open the file, from the decoded line.

    The raw bytes include any BOM. Someone may have typed the passphrase at first, and later saved it with Notepad or
    PowerShell, which add one.
    """
    seal = open_passphrase_seal(passphrase, data=config.data, disk=disk, name=name)
    decoded = decoded_passphrase(passphrase)
    if decoded == passphrase:
        return seal
    try:
        open_bytes(read_sealed(config.data, disk, name), seal)
    except SealError:
        return open_passphrase_seal(decoded, data=config.data, disk=disk, name=name)
    return seal


def opens(config: HasSeal, passphrase: bytes, *, disk: Disk, name: str = SEALED_NAME) -> bool:
    """Whether the configured seal opens the sealed file `name`."""
    try:
        open_bytes(read_sealed(config.data, disk, name), seal_of(config, passphrase, disk=disk, name=name))
    except SealError:
        return False
    return True


def settle_change(config: HasSeal, passphrase: bytes, *, disk: Disk) -> bool:
    """Recovers from an interrupted change of seal by keeping the file that the configured seal opens.

    Returns True if that is the new file. The other file must be removed: it would retain domain keys that the node
    erases later. With a wrong seal nothing changes. Raises `SealError`.
    """
    resealed = config.data / RESEALED_NAME
    if not disk.size(resealed):
        return False
    if opens(config, passphrase, disk=disk, name=RESEALED_NAME):
        disk.rename(resealed, config.data / SEALED_NAME)
        return True
    if opens(config, passphrase, disk=disk):
        disk.remove(resealed)
    else:
        # If the new file is unreadable, the seal may be right, so that error must be reported.
        read_sealed(config.data, disk, RESEALED_NAME)
    return False


def seal_warning(config: HasSeal) -> str | None:
    """Returns a warning if others may be able to read a seal, otherwise None. Call it after `open_seal`."""
    return "; ".join(filter(None, (exposure(seal, is_only=config.seal.is_simple) for seal in config.seal.each))) or None


def exposure(seal: SealConfig, *, is_only: bool = False) -> str | None:
    """Returns a warning if others may be able to read one seal's secret. `is_only`: a passphrase has been read."""
    files = {"PIN file": seal.pin_file, "endpoints file": seal.endpoints}
    if seal.kind is SealKind.KEY_FILE:
        files = {"key file": seal.path}
    with suppress(OSError):
        for noun, path in files.items():
            if path is not None and path.stat().st_mode & OTHERS_MODE:
                return f"others on this machine can read the seal's {noun}: chmod 600 {path}"
        is_from_descriptor = is_only and seal.kind is SealKind.PASSPHRASE and seal.path is None
        if is_from_descriptor and stat.S_ISREG(os.fstat(seal.descriptor or 0).st_mode):
            return "the seal's passphrase came from a file, which could be stolen with the disk: use a key-file seal"
    return None


def unenrolled(config: HasSeal, disk: Disk) -> list[str]:
    """Lists the differences between the configured seals and those that open the node. Raises `SealError`."""
    return list(enrolment_problems(config.seal, slots_of(read_sealed(config.data, disk)), owner_of(config, disk)))


def _key_file(seal: SealConfig) -> Path:
    if seal.path is None:
        raise SealError("the configuration names no key file")
    return seal.path


def read_passphrase(seal: SealConfig, *, confirm: bool = False) -> bytes:
    """Reads the passphrase, without its line ending. Blocks until it is available. Raises `SealError`.

    With `confirm`, a terminal prompts twice. Use that for a new passphrase.
    """
    if seal.kind is not SealKind.PASSPHRASE:
        raise SealError("this node's seal is not a passphrase")
    if seal.descriptor is not None:
        return passphrase_from(seal.descriptor)
    if seal.path is not None:
        return _from_pipe(seal.path)
    return ask_passphrase(confirm=confirm)


def ask_passphrase(prompt: str = "Passphrase of this node's seal: ", *, confirm: bool = False) -> bytes:
    """Reads a passphrase from the terminal, or from the next line of standard input. Raises `SealError`."""
    if sys.stdin is None:
        raise SealError("no passphrase: standard input is closed")
    if sys.stdin.isatty():
        try:
            return _from_terminal(prompt, confirm=confirm)
        except EOFError:
            raise SealError("no passphrase was given") from None
    return passphrase_from(sys.stdin.fileno())


def _from_terminal(prompt: str, *, confirm: bool) -> bytes:
    passphrase = getpass.getpass(prompt)
    if confirm and getpass.getpass("Once more: ") != passphrase:
        raise SealError("the two passphrases differ")
    return _checked(passphrase.encode())


def _from_pipe(path: Path) -> bytes:
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except OSError as error:
        raise SealError(f"{path}: no passphrase: {error.strerror}") from None
    try:
        if stat.S_ISREG(os.fstat(descriptor).st_mode):
            raise SealError(f"{path}: a passphrase must come from a pipe, not from a file; use a key-file seal")
        return _read_line(descriptor)
    finally:
        os.close(descriptor)


def passphrase_from(descriptor: int) -> bytes:
    """Reads a passphrase from the descriptor's next line. Raises `SealError`."""
    try:
        return _read_line(descriptor)
    except OSError as error:
        raise SealError(f"no passphrase at descriptor {descriptor}: {error.strerror}") from None


def _read_line(descriptor: int) -> bytes:
    """Reads a line, or to the end of the stream. It reads single bytes, so that nothing after the line is consumed."""
    line = bytearray()
    while len(line) <= PASSPHRASE_BYTES_MAX:
        byte = os.read(descriptor, 1)
        if not byte or byte == b"\n":
            break
        line += byte
    return _checked(bytes(line.removesuffix(b"\r")))


def _checked(passphrase: bytes) -> bytes:
    if not 0 < len(passphrase) <= PASSPHRASE_BYTES_MAX:
        raise SealError(f"a passphrase must have 1 to {PASSPHRASE_BYTES_MAX} bytes")
    return passphrase
