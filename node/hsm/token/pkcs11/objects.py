"""A session with a PKCS #11 token, and the check that a key in the token was stored by this HSM node.

Anyone with the user PIN can add objects to the token. They could pass off a key that they know as the cluster's masking
key, or as a custom key store's key. So the CKA_ID of each of the node's keys has two parts:

    proof (28 bytes)   a nonce and the GCM tag of an empty message under the key. Nobody can craft a key to match it
    mark (16 bytes)    an HMAC of the key's name and the proof, under a secret that only the node has

An object is ignored unless both parts verify. This also excludes a key whose import was interrupted, which may have no
value: SoftHSM stores the object first and its value afterwards.

The proof also helps to diagnose a failed decryption, because SoftHSM returns the same error for a modified ciphertext
and for a broken token. If the proof still verifies, the ciphertext is at fault.
"""

import hmac
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from typing import Final

from keycluster.cluster.wire.hsm_mechanisms import KeyType
from keycluster.cluster.wire.pkcs11 import CKA, CKM, CKR, CKU, TokenFlag
from keycluster.node.common.pkcs11.module import Module, Pkcs11Error, labelled_slots
from keycluster.node.common.pkcs11.structures import Mechanism, Mechanisms, Template, Value, encoded_value
from keycluster.node.common.pkcs11.token_files import TokenFiles
from keycluster.node.hsm.token.interface import KEY_NAME_BYTES, NONCE_BYTES, TAG_BYTES, KeyMissing, TokenFailed
from keycluster.node.hsm.token.pkcs11.messages import CheckPins, MakeToken, Open, PinRefused
from keycluster.node.hsm.token.pkcs11.templates import NEW_TENANT_KEY, changed, temporary

PROOF_BYTES: Final = NONCE_BYTES + TAG_BYTES
PROOF_AAD: Final = b"keycluster/hsm/proof/1"
MARK_BYTES: Final = 16


@dataclass(frozen=True, slots=True)
class FoundKey:
    """The handle and CKA_ID of an object in the token, before any check that this node stored the object."""

    handle: int
    id_: bytes


@dataclass(frozen=True, slots=True)
class TenantKey:
    """A custom key store's AES key in the token, verified to have been stored by this node and not by somebody else."""

    handle: int
    proof: bytes


class OpenToken:
    """A session with a PKCS #11 token, logged in as the user, with a cache of the token's objects.

    Calling `officer` or `wipe` invalidates all object handles, and `wipe` also opens a new `session`.
    """

    def __init__(self, module: Module, opening: Open, files: TokenFiles) -> None:
        """Logs in as the user. Raises `TokenFailed`, or `PinRefused` if the token rejects the PIN."""
        self.module = module
        self._files = files
        self._opening = opening
        self.slot = find_slot(module, opening.label)
        self.info = module.token_info(self.slot)
        self.session = self._log_in()
        self._handles: set[int] = set()
        """Handles of all objects that have been read."""
        self._found: dict[str, list[FoundKey]] = {}
        """The objects that have been read, by label."""

    def _log_in(self) -> int:
        opening, session = self._opening, self.module.open_session(self.slot)
        is_new = not self.module.token_info(self.slot).flags & TokenFlag.USER_PIN_INITIALIZED
        if opening.officer_pin and is_new:
            with self._files.turn():
                _log_in(self.module, self.slot, session, CKU.SO, opening.officer_pin)
                self.module.init_pin(session, opening.user_pin)
                self.module.logout(session)
        with self._files.turn():
            _log_in(self.module, self.slot, session, CKU.USER, opening.user_pin)
        return session

    @contextmanager
    def officer(self) -> Iterator[None]:
        """Switches the PKCS #11 session from the normal user (CKU_USER) to the security officer for a `with` block.

        The switch logs the normal user out, which destroys the session objects created under the normal user's login.
        If the block succeeds, the normal user is logged in again.
        """
        self._forget_all()
        self.module.logout(self.session)
        with self._files.turn():
            _log_in(self.module, self.slot, self.session, CKU.SO, self._opening.officer_pin)
        yield  # After an error the process exits, so the user needn't be logged in again.
        self.module.logout(self.session)
        with self._files.turn():
            _log_in(self.module, self.slot, self.session, CKU.USER, self._opening.user_pin)

    def wipe(self) -> None:
        """Destroys all objects in the token."""
        self._forget_all()
        self.module.close_all_sessions(self.slot)
        with self._files.turn():
            self._files.forget()
            self.module.init_token(self.slot, officer_pin=self._opening.officer_pin, label=self._opening.label)
            self.slot = find_slot(self.module, self._opening.label)
            self.session = self._log_in()

    @cached_property
    def padded_key_wrap(self) -> Mechanism:
        """The module's mechanism for AES key wrap with padding (RFC 5649).

        This is CKM_AES_KEY_WRAP_KWP, from PKCS #11 3.0, if the module has it. Otherwise it is CKM_AES_KEY_WRAP_PAD,
        under which many older modules offer the same algorithm.
        """
        has_kwp = CKM.AES_KEY_WRAP_KWP in self.module.mechanisms(self.slot)
        return Mechanisms.AES_KEY_WRAP_KWP if has_kwp else Mechanisms.AES_KEY_WRAP_PAD

    def _forget_all(self) -> None:
        self._handles.clear()
        self._found.clear()

    # Proofs and marks.

    def prove(self, key: int) -> bytes:
        nonce, tag = self.module.encrypt(self.session, key, os.urandom(NONCE_BYTES), b"", PROOF_AAD)
        return nonce + tag

    def is_proved(self, key: int, proof: bytes) -> bool:
        """Whether the AES key with the handle `key` matches the key check value `proof`.

        The check value is a nonce and the GCM tag of an empty message. Any error from the PKCS #11 module gives False.
        """
        try:
            self.module.decrypt(self.session, key, proof[:NONCE_BYTES], proof[NONCE_BYTES:], PROOF_AAD)
        except Pkcs11Error:
            return False
        return True

    def try_out(self) -> None:
        """Self-test: generates and uses a key, and raises `Pkcs11Error` if that fails.

        After a failed operation, this test shows whether the whole token is broken or only one key is missing.
        """
        key = self.module.generate_key(self.session, NEW_TENANT_KEY)
        self.prove(key)
        self.module.destroy_object(self.session, key)

    def mark(self, name: bytes, proof: bytes) -> bytes:
        """Returns the HMAC that is stored at the end of a key's CKA_ID, to show that this node stored the key.

        It covers the key's name and `proof`, the key's check value.
        """
        return hmac.digest(self._opening.mark_key, name + proof, "sha256")[:MARK_BYTES]

    # Objects.

    def found(self, label: str, *, anew: bool = False) -> Sequence[FoundKey]:
        """Returns all objects in the token with this label, including objects that other programs have stored.

        With `anew`, rescans the token even if the label is cached. A scan takes longer the more keys the token has.
        """
        if anew or label not in self._found:
            self.look()
        return self._found.get(label, [])

    def generations(self, label: str) -> list[int]:
        """Returns the generation numbers of the cached masking keys with this label, newest first.

        The original key is generation 0, and is labelled `label`. The key from the Nth rotation is labelled `label/N`.
        """
        found = []
        for each in self._found:
            number = each.removeprefix(f"{label}/") if each.startswith(label) else ""
            if each == label or (number.isascii() and number.isdecimal() and len(number) < 10):
                found.append(0 if each == label else int(number))
        return sorted(found, reverse=True)

    def marked(self, label: str) -> Iterator[FoundKey]:
        """Yields the token's objects with this label that appear to have been stored by this node.

        The node marks each key that it stores by setting CKA_ID to a key check value plus an HMAC. This method verifies
        only the HMAC. The caller must verify the check value, because an attacker could copy a CKA_ID to another key.

        Cached objects come first. The token is rescanned only if the caller iterates past them.
        """
        cached = list(self._found.get(label, []))
        yield from (key for key in cached if self._is_marked(label.encode(), key))
        self.look()
        new = self._found.get(label, [])[len(cached) :]
        yield from (key for key in new if self._is_marked(label.encode(), key))

    def _is_marked(self, name: bytes, key: FoundKey) -> bool:
        return hmac.compare_digest(key.id_[-MARK_BYTES:], self.mark(name, key.id_[:-MARK_BYTES]))

    def forget(self, label: str) -> list[int]:
        """Drops the cached keys with this label, and returns their handles.

        Call this when the keys are destroyed, because the PKCS #11 module may then reuse the handles.
        """
        handles = [key.handle for key in self._found.pop(label, [])]
        self._handles.difference_update(handles)
        return handles

    def destroy(self, *objects: int) -> None:
        for object_ in objects:
            self.module.destroy_object(self.session, object_)

    @contextmanager
    def destroying(self, *objects: int) -> Iterator[None]:
        """Destroys the objects at the end of the block."""
        try:
            yield
        finally:
            self.destroy(*objects)

    def look(self) -> None:
        """Scans the token, and caches the label and CKA_ID of each key that isn't cached yet.

        The cache replaces searches by label, each of which would make the module read the label of every key.
        """
        handles = set(self.module.find_objects(self.session, ((CKA.TOKEN, True),)))
        for handle in handles - self._handles:
            label, id_ = self.module.attributes(self.session, handle, (CKA.LABEL, CKA.ID))
            found = self._found.setdefault((label or b"").decode(errors="replace"), [])
            found.append(FoundKey(handle, id_ or b""))
        self._handles = handles

    def tenant_key(self, name: bytes) -> TenantKey:
        """Looks up a custom key store's AES key in the token by name.

        Raises `KeyMissing` if there is no such key. Raises `TokenFailed` if an object has the name but can't be
        verified as a key that this node stored.
        """
        found = self.found(name.hex())
        for candidate in found:
            if key := self._verified(candidate, name):
                return key
        if found:
            raise TokenFailed(f"the token's key {name.hex()} isn't the one that the node stored")
        raise KeyMissing(f"the token has no key {name.hex()}")

    def tenant_keys(self) -> set[bytes]:
        """Returns the names of the AES keys that the PKCS #11 token holds for KMS custom key stores.

        Keys that are incomplete, or that somebody other than this node has put into the token, are left out.
        """
        self.look()
        names = {name: found for label, found in self._found.items() if (name := _name(label))}
        return {name for name, found in names.items() if any(self._verified(key, name) for key in found)}

    def application_keys(self) -> list[tuple[KeyType, bytes]]:
        """Returns the type and name of each object that is labelled as a crypto user's key, without verifying it."""
        self.look()
        types = {str(key_type): key_type for key_type in KeyType}
        parts = (label.partition(" ") for label in self._found)
        return [(types[type_], name) for type_, _, rest in parts if type_ in types and (name := _name(rest))]

    def own_keys(self) -> list[int]:
        """Returns the handles of all keys that this node has stored, even unusable ones.

        They are recognised by the node's HMAC at the end of their CKA_ID.
        """
        self._forget_all()
        self.look()
        return [
            key.handle
            for label, found in self._found.items()
            for key in found
            if self._is_marked(_name(label) or label.encode(), key)
        ]

    def _verified(self, key: FoundKey, name: bytes) -> TenantKey | None:
        proof, mark = key.id_[:PROOF_BYTES], key.id_[PROOF_BYTES:]
        if not hmac.compare_digest(mark, self.mark(name, proof)):
            return None
        if not self.is_proved(key.handle, proof):
            self.try_out()
            return None
        return TenantKey(key.handle, proof)

    def has_attributes(self, object_: int, template: Template) -> bool:
        """Whether an object in the token has the attribute values in `template`.

        Nested templates, such as CKA_UNWRAP_TEMPLATE, aren't compared. The caller must test those by attempting an
        operation.
        """
        wanted = {
            type_: encoded_value(value)
            for type_, value in template
            if type_ != CKA.VALUE_LEN and not isinstance(value, tuple)
        }
        return self.module.attributes(self.session, object_, wanted) == list(wanted.values())

    def unwrap_bypass(self, wrapped: bytes, required: Template, *, under: int, mechanism: Mechanism) -> str:
        """Tests whether the token lets a key be unwrapped with less protective attributes than `required`.

        Returns a description of the attempt that succeeded, or "" if the token refused all of them.
        """
        weak: dict[int, Value] = {CKA.SENSITIVE: False, CKA.EXTRACTABLE: True}
        attempts = {
            "requesting them": changed(required, weak),
            "omitting attributes": tuple(each for each in required if each[0] not in weak),
            "listing an attribute twice, the weak value first": (*weak.items(), *required),
            "listing an attribute twice, the weak value last": (*required[:-1], *weak.items(), required[-1]),
        }
        for how, template in attempts.items():
            try:
                key = self.module.unwrap_key(
                    self.session, wrapped, temporary(template), under=under, mechanism=mechanism
                )
            except Pkcs11Error:
                continue
            with self.destroying(key):
                if not self.has_attributes(key, required):
                    return how
        return ""


def generation_label(label: str, generation: int) -> str:
    return f"{label}/{generation}" if generation else label


def application_label(key_type: KeyType, name: bytes) -> str:
    return f"{key_type} {name.hex()}"


def make_token(module: Module, call: MakeToken) -> None:
    """Initialises the PKCS #11 module's first free token with the label and security officer's PIN in `call`.

    If a token with that label exists, this only checks the PIN by logging in.

    The user PIN is set later, when a worker that has the security officer's PIN opens the token and finds no user PIN.
    So a crash right after initialisation is harmless.
    """
    for slot in module.slots():
        if module.token_info(slot).label == call.label:
            _log_in(module, slot, module.open_session(slot), CKU.SO, call.officer_pin)
            return
    for slot in module.slots():
        if not module.token_info(slot).flags & TokenFlag.TOKEN_INITIALIZED:
            module.init_token(slot, officer_pin=call.officer_pin, label=call.label)
            return
    raise TokenFailed("the module has no uninitialised token")


def check_pins(module: Module, call: CheckPins) -> None:
    """Tests the token's PINs by logging in with each. Raises `PinRefused` at the first wrong PIN."""
    slot = find_slot(module, call.label)
    session = module.open_session(slot)
    if module.token_info(slot).flags & TokenFlag.USER_PIN_INITIALIZED:  # User first: the officer has fewer attempts.
        _log_in(module, slot, session, CKU.USER, call.user_pin)
        module.logout(session)
    _log_in(module, slot, session, CKU.SO, call.officer_pin)
    module.logout(session)


def find_slot(module: Module, label: str) -> int:
    slots = labelled_slots(module, label)
    if len(slots) != 1:
        raise TokenFailed(f"the module has {len(slots) or 'no'} tokens labelled {label!r}")
    return slots[0]


def _log_in(module: Module, slot: int, session: int, user: int, pin: bytes) -> None:
    """Logs in, or raises `PinRefused`. Doesn't try the PIN if one more failure would lock or erase the token."""
    who, final_try = (
        ("officer", TokenFlag.SO_PIN_FINAL_TRY) if user == CKU.SO else ("user", TokenFlag.USER_PIN_FINAL_TRY)
    )
    if module.token_info(slot).flags & final_try:
        raise PinRefused(f"the next wrong PIN locks the token's {who}, so none is tried: log in with another program")
    try:
        module.login(session, user, pin)
    except Pkcs11Error as error:
        if error.code in (CKR.PIN_INCORRECT, CKR.PIN_LOCKED):
            why = "is locked" if error.code == CKR.PIN_LOCKED else "rejected the PIN"
            raise PinRefused(f"the token's {who} {why}") from None
        raise


def _name(label: str) -> bytes | None:
    """Decodes a key's name from its hexadecimal PKCS #11 label. Returns None if the label has any other format."""
    try:
        name = bytes.fromhex(label)
    except ValueError:
        return None
    return name if len(name) == KEY_NAME_BYTES and name.hex() == label else None
