"""Lets any one of several seals open a node's sealed file.

The file is encrypted under a random secret. Its header has a slot for each seal, with that secret as a small sealed
file of its own (sealing.py), under the slot's key:

    key-file, passphrase   as for a single seal
    command                SHA-256 of the program's output
    pkcs11, kms            32 random bytes, which the slot holds encrypted by the token's or the service's key

The slots are part of the file's AAD. A change that drops a slot draws a new secret, so a removed seal opens no later
file, even together with an earlier one. All functions block.
"""

import hashlib
import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import product
from pathlib import Path
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from keycluster.cluster.environment import Entropy
from keycluster.host.text import read_text
from keycluster.node.common.seals.devices import (
    SealOwner,
    decrypt_secret,
    encrypt_secret,
    refuse_cycle,
    refuse_own_region,
    reuse_secret,
)
from keycluster.node.common.seals.programs import HelperResponse, command_secret, is_message
from keycluster.node.common.seals.sealing import (
    RESEALED_NAME,
    SEAL_BYTES,
    SEALED_NAME,
    Seal,
    SealedFileUnreadable,
    SealError,
    SealTag,
    SealUnavailable,
    create_key_file,
    header_of,
    new_passphrase_seal,
    open_bytes,
    open_key_file,
    passphrase_seal_for,
    read_sealed,
    seal_bytes,
)
from keycluster.node.common.settings.seals import SEALS_MAX, SealConfig, SealKind

PassphraseSource = Callable[[SealConfig], bytes]


class Slot(Struct, frozen=True, array_like=True):
    name: Annotated[str, Meta(pattern=r"^[a-z0-9-]{1,32}\Z")]
    kind: SealKind
    encrypted_key: bytes
    """The slot's key, encrypted by the token or the service. Empty for the other kinds."""
    sealed_secret: bytes
    fingerprint: bytes = b""
    """A hash of the settings that select the seal's key, to notice when they are edited. Empty for a simple seal."""

    def is_current(self, seal: SealConfig) -> bool:
        """Whether the slot was created with these settings."""
        return not self.fingerprint or (self.name, self.fingerprint) == (seal.name, _fingerprint(seal))

    def has_key_of(self, seal: SealConfig) -> bool:
        """Like `is_current`, but the seal may have been renamed."""
        return self.fingerprint in (b"", _fingerprint(seal))


class SlotKey(Struct, frozen=True):
    """A slot that holds no secret yet, and its key."""

    slot: Slot
    key: Seal

    def holding(self, secret: bytes, entropy: Entropy) -> Slot:
        return msgspec.structs.replace(self.slot, sealed_secret=seal_bytes(secret, self.key, entropy=entropy))


_SLOTS: Final = msgspec.msgpack.Decoder(Annotated[tuple[Slot, ...], Meta(min_length=1, max_length=SEALS_MAX)])
_KINDS: Final = {SealTag.KEY_FILE: SealKind.KEY_FILE, SealTag.PASSPHRASE: SealKind.PASSPHRASE}
_WRONG: Final = {
    SealKind.KEY_FILE: "wrong key file",
    SealKind.PASSPHRASE: "wrong passphrase",
    SealKind.COMMAND: "the program printed the wrong secret",
}


def slots_of(sealed: bytes) -> tuple[Slot, ...]:
    """Returns a file's slots, unauthenticated. A file with a simple seal is its own only slot. Raises `SealError`."""
    try:
        tag, encoded = header_of(sealed)
        if tag is not SealTag.SLOTS:
            return (Slot(_KINDS[tag].value, _KINDS[tag], b"", sealed),)
        slots: tuple[Slot, ...] = _SLOTS.decode(encoded)
    except SealError, msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        raise SealError(f"no seal opens {SEALED_NAME}: the file was altered, or is from a later release") from None
    return slots


def pair_slots(seals: SealConfig, slots: Sequence[Slot], owner: SealOwner) -> dict[str, Slot]:
    """Maps the names of the enrolled seals to their slots: by their keys where these tell, then by name, then in order.

    Reads key files only if several could own a slot without a fingerprint.
    """
    paired: dict[str, Slot] = {}

    def candidates(slot: Slot) -> list[SealConfig]:
        return [seal for seal in seals.each if seal.kind is slot.kind and seal.name not in paired]

    def opens(seal: SealConfig, slot: Slot) -> bool:
        if not slot.fingerprint and seal.kind is SealKind.KEY_FILE and len(candidates(slot)) > 1:
            with suppress(SealError):
                open_bytes(slot.sealed_secret, next(_candidate_keys(seal, slot, owner, b"")))
                return True
        return False

    rules: tuple[Callable[[SealConfig, Slot], bool], ...] = (
        lambda seal, slot: bool(slot.fingerprint) and seal.name == slot.name,
        lambda seal, slot: slot.fingerprint == _fingerprint(seal),
        opens,
        lambda seal, slot: seal.name == slot.name,
        lambda _seal, _slot: True,
    )
    for matches, slot in product(rules, slots):
        if slot not in paired.values() and (
            seal := next((one for one in candidates(slot) if matches(one, slot)), None)
        ):
            paired[seal.name] = slot
    return paired


def enrolment_problems(
    seals: SealConfig, slots: Sequence[Slot], owner: SealOwner, *, volatile: Path | None = None
) -> Iterator[str]:
    """Yields the differences between the configured seals and a file's slots.

    A running node that depends on a `volatile` file can only add slots.
    """
    paired = pair_slots(seals, slots, owner)
    remedy = "run `keycluster seal change --sync`"
    removal = f"{volatile} is in memory, so stop the node before you {remedy}" if volatile else remedy
    for seal in seals.each:
        if seal.name not in paired:
            yield f"seal {seal.name} is configured, but can't open this node yet: {remedy}"
        elif not paired[seal.name].is_current(seal):
            yield f"seal {seal.name} was edited after it was enrolled, and may not open this node: {removal}"
    for slot in slots:
        if slot not in paired.values():
            yield f"seal {slot.name} isn't configured, but still opens this node: {removal}"


def enrol(seals: SealConfig, owner: SealOwner, *, passphrase: PassphraseSource, entropy: Entropy) -> Seal:
    """Generates a secret with a slot for each seal, and verifies that each seal opens its slot. Raises `SealError`."""
    return seal_with(slot_keys(seals, owner, kept={}, passphrase=passphrase, entropy=entropy), entropy)


def slot_keys(
    seals: SealConfig, owner: SealOwner, *, kept: Mapping[str, Slot], passphrase: PassphraseSource, entropy: Entropy
) -> tuple[SlotKey, ...]:
    """Returns a verified key for each seal. Those in `kept` must open that slot, and keep its key.

    Raises `SealError`.
    """
    keys, responses = {}, []
    for seal in sorted(seals.each, key=lambda seal: seal.name not in kept):
        with _named(seal):
            if slot := kept.get(seal.name):
                key, response = _kept_slot_key(seal, slot, owner, passphrase)
                encrypted_key = slot.encrypted_key
            else:
                key, response = _new_slot_key(seal, owner, passphrase, entropy)
                encrypted_key = b"" if response is None else response.content
        keys[seal.name] = SlotKey(Slot(seal.name, seal.kind, encrypted_key, b"", _fingerprint(seal)), key)
        responses.append(response)
    refuse_cycle(seals, owner.region, responses)
    return tuple(keys[seal.name] for seal in seals.each)


def try_new_seal(seal: SealConfig, owner: SealOwner, entropy: Entropy) -> None:
    """Uses a `command` or `kms` seal as its enrolment would, and discards the key. Raises `SealError`."""
    _new_slot_key(seal, owner, lambda _: b"", entropy)


def seal_with(keys: Sequence[SlotKey], entropy: Entropy) -> Seal:
    """Generates a secret that exactly these keys open."""
    secret = entropy.random_bytes(SEAL_BYTES)
    return Seal(SealTag.SLOTS, secret, slots=msgspec.msgpack.encode([key.holding(secret, entropy) for key in keys]))


def extended(current: Seal, added: Sequence[SlotKey], entropy: Entropy) -> Seal:
    """Adds slots, and keeps all present ones without using their seals. Raises `SealError`."""
    if current.tag is not SealTag.SLOTS:
        kind = _KINDS[current.tag]
        current = seal_with([SlotKey(Slot(kind.value, kind, b"", b""), current)], entropy)
    slots = [*_SLOTS.decode(current.slots), *(key.holding(current.secret, entropy) for key in added)]
    if len(slots) > SEALS_MAX:
        raise SealError(f"with the seals that must stay enrolled, the node would have more than {SEALS_MAX}")
    return Seal(SealTag.SLOTS, current.secret, slots=msgspec.msgpack.encode(slots))


def _kept_slot_key(
    seal: SealConfig, slot: Slot, owner: SealOwner, passphrase: PassphraseSource
) -> tuple[Seal, HelperResponse | None]:
    response = reuse_secret(seal, owner, slot.encrypted_key) if slot.encrypted_key else None
    typed = passphrase(seal) if seal.kind is SealKind.PASSPHRASE else b""
    for key in [Seal(SealTag.KEY_FILE, response.content)] if response else _candidate_keys(seal, slot, owner, typed):
        with suppress(SealError):
            open_bytes(slot.sealed_secret, key)
            return key, response
    raise SealError(f"it does not open {SEALED_NAME}: {_WRONG.get(seal.kind, 'wrong key')}")


def _new_slot_key(
    seal: SealConfig, owner: SealOwner, passphrase: PassphraseSource, entropy: Entropy
) -> tuple[Seal, HelperResponse | None]:
    if seal.kind is SealKind.PASSPHRASE:
        return new_passphrase_seal(passphrase(seal), entropy=entropy), None
    if seal.kind is SealKind.KEY_FILE:
        assert seal.path is not None
        create_key_file(seal.path, data=owner.data, disk=owner.disk, entropy=entropy)
        return open_key_file(seal.path, data=owner.data, disk=owner.disk), None
    if seal.kind is SealKind.COMMAND:
        output = command_secret(seal)
        key = _command_key(output)
        if is_message(output) and not _is_enrolled(key, owner):
            raise SealError(
                f"{seal.command[0]} printed text that may be an error message or a constant: it must print only "
                "random bytes, raw or in hex or Base64, and exit with a status other than 0 if it fails"
            )
        if command_secret(seal) != output:
            raise SealError(f"{seal.command[0]} printed two different secrets: it must print the same one every time")
        return key, None
    refuse_own_region(seal, owner.region)
    secret = entropy.random_bytes(SEAL_BYTES)
    response = encrypt_secret(seal, owner, secret)
    if decrypt_secret(seal, owner, response.content) != secret:  # A policy may allow only the encryption.
        raise SealError("the key doesn't decrypt its own ciphertext")
    return Seal(SealTag.KEY_FILE, secret), response


def _fingerprint(seal: SealConfig) -> bytes:
    key_file = str(seal.path) if seal.kind is SealKind.KEY_FILE else ""
    return hashlib.sha256(json.dumps([key_file, seal.command, seal.token, seal.key, seal.region]).encode()).digest()


def _is_enrolled(key: Seal, owner: SealOwner) -> bool:
    """Whether the key opens one of the node's current slots."""
    with suppress(SealError):  # A new node has no sealed file.
        for slot in slots_of(read_sealed(owner.data, owner.disk)):
            with suppress(SealError):
                open_bytes(slot.sealed_secret, key)
                return True
    return False


def _command_key(output: bytes) -> Seal:
    return Seal(SealTag.KEY_FILE, hashlib.sha256(output).digest())


@contextmanager
def _named(seal: SealConfig) -> Iterator[None]:
    try:
        yield
    except SealError as error:
        raise type(error)(f"seal {seal.name}: {error}") from None


class Unsealer:
    """Opens a node's sealed file with the configured seals, and remembers why each of them failed."""

    def __init__(self, seals: SealConfig, owner: SealOwner, *, passphrase: PassphraseSource) -> None:
        self.failures: dict[str, SealError] = {}
        """The error of each seal whose last attempt failed, by name."""
        self.has_finished_change = False
        """Whether opening the node has completed an interrupted change of seals."""
        self._seals = seals
        self._owner = owner
        self._passphrase = passphrase

    def open(self, name: str = SEALED_NAME) -> Seal:
        """Tries each seal once, in order, but the passphrase last. Raises `SealError` with all reasons."""
        for seal in sorted(self._seals.each, key=lambda seal: seal.kind is SealKind.PASSPHRASE):
            if opened := self.attempt(seal, name):
                return opened
        raise self.error()

    def attempt(self, seal: SealConfig, name: str = SEALED_NAME) -> Seal | None:
        """Tries one seal, and returns None if it fails. The caller must have locked the data directory."""
        self.failures.pop(seal.name, None)
        try:
            return self._open_and_settle(seal) if name == SEALED_NAME else self.test(seal, name)
        except SealError as error:
            self.failures[seal.name] = error
            return None

    def error(self) -> SealError:
        """Returns all failures as one error, which is `SealUnavailable` if a later attempt may succeed."""
        may_recover = any(isinstance(error, SealUnavailable) for error in self.failures.values())
        reasons = (str(self.failures[seal.name]) for seal in self._seals.each if seal.name in self.failures)
        return (SealUnavailable if may_recover else SealError)("; ".join(reasons))

    def test(self, seal: SealConfig, *names: str) -> Seal:
        """Opens the first of these files that the seal can open, without modifying any. Raises `SealError`."""
        return self._open_first(seal, names)[1]

    def slot(self, seal: SealConfig, sealed: bytes, name: str) -> Slot:
        """Returns the seal's slot in the content of the sealed file `name`. Raises `SealError`."""
        slots = slots_of(sealed)
        slot = pair_slots(self._seals, slots, self._owner).get(seal.name)
        if slot is None:
            raise SealError(f"not enrolled; {name} is sealed by {', '.join(slot.name for slot in slots)}")
        return slot

    def _open_and_settle(self, seal: SealConfig) -> Seal:
        """After an interrupted change, keeps the file that the seal opens.

        If it opens both, that is the new one, unless only the old one has exactly the configured seals.
        The other file must be removed: it would retain domain keys that the node erases later.
        """
        disk, resealed = self._owner.disk, self._owner.data / RESEALED_NAME
        if not disk.size(resealed):
            return self.test(seal, SEALED_NAME)
        name, opened = self._open_first(seal, sorted((RESEALED_NAME, SEALED_NAME), key=self._has_other_seals))
        if name == RESEALED_NAME:
            disk.rename(resealed, self._owner.data / SEALED_NAME)
            self.has_finished_change = True
        else:
            disk.remove(resealed)
        return opened

    def _has_other_seals(self, name: str) -> bool:
        with suppress(SealError):
            slots = slots_of(read_sealed(self._owner.data, self._owner.disk, name))
            return any(enrolment_problems(self._seals, slots, self._owner))
        return True

    def _open_first(self, seal: SealConfig, names: Sequence[str]) -> tuple[str, Seal]:
        with _named(seal):
            passphrase = self._passphrase(seal) if seal.kind is SealKind.PASSPHRASE else b""
            errors = []
            for name in names:
                try:
                    return name, self._open_file(seal, name, passphrase)
                except SealError as error:
                    errors.append(error)
            # The seal is known to be wrong only if it was tried on every file.
            untried = (
                one for kind in (SealUnavailable, SealedFileUnreadable) for one in errors if isinstance(one, kind)
            )
            raise next(untried, errors[-1])

    def _open_file(self, seal: SealConfig, name: str, passphrase: bytes) -> Seal:
        sealed = read_sealed(self._owner.data, self._owner.disk, name)
        slot = self.slot(seal, sealed, name)
        tag, encoded = header_of(sealed)
        for key in _candidate_keys(seal, slot, self._owner, passphrase):
            with suppress(SealError):
                secret = open_bytes(slot.sealed_secret, key)
                opened = Seal(tag, secret, slots=encoded) if tag is SealTag.SLOTS else key
                open_bytes(sealed, opened)
                return opened
        raise SealError(f"it does not open {name}: {_WRONG.get(seal.kind, 'wrong key')}, or the file was altered")


def _candidate_keys(seal: SealConfig, slot: Slot, owner: SealOwner, passphrase: bytes) -> Iterator[Seal]:
    if seal.kind is SealKind.PASSPHRASE:
        for form in dict.fromkeys((passphrase, decoded_passphrase(passphrase))):
            yield passphrase_seal_for(slot.sealed_secret, form)
    elif seal.kind is SealKind.KEY_FILE:
        assert seal.path is not None
        yield open_key_file(seal.path, data=owner.data, disk=owner.disk)
    elif seal.kind is SealKind.COMMAND:
        yield _command_key(command_secret(seal))
    else:
        is_enrolled = slot.fingerprint == _fingerprint(seal)
        yield Seal(SealTag.KEY_FILE, decrypt_secret(seal, owner, slot.encrypted_key, is_enrolled=is_enrolled))


def decoded_passphrase(line: bytes) -> bytes:
    """Returns the line in UTF-8 without a BOM, or unchanged if it can't be decoded."""
    # The line was cut at the byte 0x0A, which in big-endian UTF-16 leaves the first half of the line feed.
    whole = line.removesuffix(b"\0") if len(line) % 2 else line
    try:
        return read_text(whole).removesuffix("\n").encode()
    except ValueError:
        return line
