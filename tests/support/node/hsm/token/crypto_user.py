"""A token, and an attacker who has its user's PIN and every wrapped key. Each runs in its own process.

An attack returns candidates for the tenant key's plaintext. The token is managed by the product's own `KeyAdmin`. A
*weakness* changes one attribute that blocks the attack, and disables the checks that would detect the change.
"""

import ctypes
import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.keywrap import InvalidUnwrap, aes_key_unwrap, aes_key_wrap

from keycluster.cluster.wire.pkcs11 import CKA, CKK, CKM, CKO, CKU
from keycluster.node.common.pkcs11.attributes import KEY_BYTES
from keycluster.node.common.pkcs11.module import Module, Pkcs11Error
from keycluster.node.common.pkcs11.structures import Mechanism, Mechanisms, Template
from keycluster.node.common.pkcs11.token_files import TokenFiles
from keycluster.node.hsm.token.pkcs11 import key_admin as keeper_module
from keycluster.node.hsm.token.pkcs11.key_admin import MASKING_KEY_LABEL, KeyAdmin
from keycluster.node.hsm.token.pkcs11.messages import (
    MakeKey,
    MakeMaskingKey,
    MakeTransportKey,
    Open,
    TakeKey,
    WrapMaskingKey,
)
from keycluster.node.hsm.token.pkcs11.objects import PROOF_AAD, PROOF_BYTES, OpenToken
from keycluster.node.hsm.token.pkcs11.token import ModuleSettings, TokenSecrets

AES: Template = ((CKA.CLASS, CKO.SECRET_KEY), (CKA.KEY_TYPE, CKK.AES))
READABLE: Template = ((CKA.SENSITIVE, False), (CKA.EXTRACTABLE, True))
NAME = bytes(16)
KNOWN = b"a key that the attacker knows..."


# The token's own process.

_keeper: KeyAdmin


def weakened(template: Template, changes: Mapping[int, Any]) -> Template:
    """Returns the template with these changes. A value of None removes the attribute."""
    kept = tuple((type_, changes.get(type_, value)) for type_, value in template)
    return tuple((type_, value) for type_, value in kept if value is not None)


def weaken(**changes: Mapping[int, Any]) -> None:
    """Changes templates by their names in `templates.py`."""
    changes.setdefault("CARRIER_KEY", {CKA.UNWRAP_TEMPLATE: None})
    for name, change in changes.items():
        setattr(keeper_module, name, weakened(getattr(keeper_module, name), change))

    KeyAdmin._masking_template = lambda _: keeper_module.MASKING_KEY  # type: ignore[method-assign]
    KeyAdmin._check_protection = lambda *_: None  # type: ignore[method-assign]


def masking_key_allows_every_mechanism() -> None:
    weaken()


def masking_key_decrypts() -> None:
    weaken(MASKING_KEY={CKA.DECRYPT: True})


def masking_key_unwraps_readable() -> None:
    weaken(MASKING_KEY={CKA.UNWRAP_TEMPLATE: None})


def masking_key_is_modifiable() -> None:
    weaken(MASKING_KEY={CKA.MODIFIABLE: True})


def masking_key_is_wrapped_by_anybody() -> None:
    weaken(MASKING_KEY={CKA.WRAP_WITH_TRUSTED: False})


def transport_key_lasts() -> None:
    weaken(TRANSPORT_PRIVATE_KEY={CKA.TOKEN: True, CKA.UNWRAP_TEMPLATE: None})


def nobody_marks_keys() -> None:
    OpenToken.mark = lambda *_: b""  # type: ignore[method-assign, assignment]
    OpenToken._is_marked = lambda *_: True  # type: ignore[method-assign]


def open_keeper(settings: ModuleSettings, secrets: TokenSecrets, weakness: Callable[[], None] | None) -> None:
    reopen_keeper(settings, secrets, weakness)
    _keeper.make_masking_key(MakeMaskingKey())


def reopen_keeper(settings: ModuleSettings, secrets: TokenSecrets, weakness: Callable[[], None] | None) -> None:
    global _keeper  # noqa: PLW0603
    os.environ.update(settings.variables)
    if weakness:
        weakness()
    opening = Open(settings.path, settings.label, secrets.user_pin, secrets.mark_key, secrets.officer_pin)
    _keeper = KeyAdmin(OpenToken(Module(settings.path), opening, TokenFiles(opening.label)))


def make_key() -> bytes:
    """Generates a tenant key and returns it wrapped, with its proof."""
    [wrapped] = _keeper.make_key(MakeKey())
    assert isinstance(wrapped, bytes)
    _keeper.take_key(TakeKey(NAME, wrapped))
    return wrapped


def wait_for_masking_key() -> bytes:
    """Wraps the masking key for a transport pair of the same token, which then waits for it."""
    [modulus] = _keeper.make_transport_key(MakeTransportKey())
    assert isinstance(modulus, bytes)
    pair, _keeper._transport_pair = _keeper._transport_pair, None  # Otherwise the pair would be dropped.
    [wrapped] = _keeper.wrap_masking_key(WrapMaskingKey(modulus))
    _keeper._transport_pair = pair
    assert isinstance(wrapped, bytes)
    return wrapped


def encrypt() -> bytes:
    """Encrypts with the tenant key, if the node finds one that it accepts as its own."""
    token = _keeper._token
    token.forget(NAME.hex())
    nonce, sealed = token.module.encrypt(token.session, token.tenant_key(NAME).handle, bytes(12), b"secret", b"")
    return nonce + sealed


# The attacker's process.


@dataclass
class AttackerSession:
    """The attacker's session, logged in with the user's PIN."""

    module: Module
    session: int

    def find(self, *template: tuple[int, Any]) -> list[int]:
        return list(self.module.find_objects(self.session, template))

    def masking_keys(self) -> list[int]:
        return self.find((CKA.CLASS, CKO.SECRET_KEY), (CKA.UNWRAP, True))

    def set(self, object_: int, *template: tuple[int, Any]) -> None:
        self.module.set_attributes(self.session, object_, template)

    def copy(self, object_: int, *template: tuple[int, Any]) -> int:
        return self.module.copy_object(self.session, object_, template)

    def create(self, *template: tuple[int, Any], value: bytes = KNOWN) -> int:
        return self.module.create_object(self.session, (*AES, (CKA.VALUE, value), *template))

    def value(self, object_: int) -> bytes:
        [value] = self.module.attributes(self.session, object_, (CKA.VALUE,))
        return value or b""

    def unwrap(self, wrapped: bytes, under: int, *template: tuple[int, Any], mechanism: Mechanism) -> int:
        return self.module.unwrap_key(self.session, wrapped, (*AES, *template), under=under, mechanism=mechanism)

    def decrypt_block(self, key: int, block: bytes) -> bytes:
        mechanism, output, length = Mechanism(CKM.AES_ECB, None, 0), ctypes.create_string_buffer(16), ctypes.c_ulong(16)
        self.module._call["C_DecryptInit"](self.session, ctypes.byref(mechanism), key)
        self.module._call["C_Decrypt"](self.session, block, 16, output, ctypes.byref(length))
        return output.raw

    def open_by_decrypting(self, wrapped: bytes, key: int) -> bytes:
        """Implements AES key unwrap (RFC 3394, 2.2.2) with a key that only permits decryption."""
        check, parts = wrapped[:8], [wrapped[at : at + 8] for at in range(8, len(wrapped), 8)]
        for step in range(6 * len(parts), 0, -1):
            place = (step - 1) % len(parts)
            block = (int.from_bytes(check, "big") ^ step).to_bytes(8, "big") + parts[place]
            opened = self.decrypt_block(key, block)
            check, parts[place] = opened[:8], opened[8:]
        return b"".join(parts)


def log_in(settings: ModuleSettings, pin: bytes) -> AttackerSession:
    os.environ.update(settings.variables)
    module = Module(settings.path)
    [slot] = [slot for slot in module.slots() if module.token_info(slot).label == settings.label]
    session = module.open_session(slot)
    module.login(session, CKU.USER, pin)
    return AttackerSession(module, session)


def by_reading(user: AttackerSession, _wrapped: bytes, _transported: bytes) -> list[bytes]:
    return [user.value(key) for key in user.find((CKA.CLASS, CKO.SECRET_KEY))]


def by_decrypting(user: AttackerSession, wrapped: bytes, _transported: bytes) -> list[bytes]:
    """Decrypts the wrapped key as an ordinary ciphertext."""
    return _each(user.masking_keys(), lambda key: user.open_by_decrypting(wrapped, key))


def by_unwrapping_readable(user: AttackerSession, wrapped: bytes, _transported: bytes) -> list[bytes]:
    def unwrap(key: int) -> bytes:
        return user.value(user.unwrap(wrapped, key, *READABLE, mechanism=Mechanisms.AES_KEY_WRAP))

    return _each(user.masking_keys(), unwrap)


def by_changing_attributes(user: AttackerSession, wrapped: bytes, _transported: bytes) -> list[bytes]:
    """Changes the attributes of the keys, and of copies of them."""
    changes: list[Template] = [((CKA.DECRYPT, True),), READABLE, ((CKA.MODIFIABLE, True),), ((CKA.COPYABLE, True),)]
    copies = []
    for key in user.find((CKA.CLASS, CKO.SECRET_KEY)):
        for change in changes:
            with suppress(Pkcs11Error):
                user.set(key, *change)
            with suppress(Pkcs11Error):
                copies.append(user.copy(key, (CKA.TOKEN, False), *change))
    keys = [*user.masking_keys(), *copies]
    return [
        *_each(keys, user.value),
        *_each(keys, lambda key: user.open_by_decrypting(wrapped, key)),
    ]


def by_wrapping_the_masking_key(user: AttackerSession, wrapped: bytes, _transported: bytes) -> list[bytes]:
    """Wraps the masking key under a known key that the attacker tries to mark as trusted, and under itself."""
    known = user.create((CKA.TOKEN, False), (CKA.WRAP, True), (CKA.UNWRAP, True), (CKA.DECRYPT, True))
    with suppress(Pkcs11Error):
        user.set(known, (CKA.TRUSTED, True))
    found = []
    for masking_key in user.masking_keys():
        for under in (known, masking_key):
            with suppress(Pkcs11Error, InvalidUnwrap):
                blob = user.module.wrap_key(user.session, masking_key, under=under, mechanism=Mechanisms.AES_KEY_WRAP)
                found.append(aes_key_unwrap(aes_key_unwrap(KNOWN, blob), wrapped))
    return found


def by_a_weak_second_masking_key(user: AttackerSession, wrapped: bytes, transported: bytes) -> list[bytes]:
    """Unwraps the masking key on its way to a new member a second time, with other attributes."""

    def unwrap(transport_key: int) -> bytes:
        second = user.unwrap(transported, transport_key, (CKA.DECRYPT, True), mechanism=Mechanisms.RSA_OAEP)
        return user.open_by_decrypting(wrapped, second)

    return _each(user.find((CKA.CLASS, CKO.PRIVATE_KEY)), unwrap)


Attack = Callable[[AttackerSession, bytes, bytes], list[bytes]]
"""An attack receives the wrapped tenant key, and the masking key wrapped for a new member."""


def play(attack: Attack, settings: ModuleSettings, pin: bytes, wrapped: bytes, transported: bytes) -> list[bytes]:
    return attack(log_in(settings, pin), wrapped[:-PROOF_BYTES], transported)


def _each(keys: list[int], attack: Callable[[int], bytes]) -> list[bytes]:
    found = []
    for key in keys:
        with suppress(Pkcs11Error):
            found.append(attack(key))
    return found


def plant_keys(settings: ModuleSettings, pin: bytes) -> None:
    """Replaces the masking key and the tenant key with known keys that resemble them as closely as possible."""
    user = log_in(settings, pin)
    real = user.find((CKA.CLASS, CKO.SECRET_KEY), (CKA.TOKEN, True))
    for label, id_ in [user.module.attributes(user.session, key, (CKA.LABEL, CKA.ID)) for key in real]:
        rights = ((CKA.DECRYPT, True), (CKA.WRAP, True), (CKA.UNWRAP, True))
        user.create((CKA.TOKEN, True), (CKA.PRIVATE, True), (CKA.LABEL, label), (CKA.ID, id_), *rights)
    for key in real:
        user.module.destroy_object(user.session, key)
    proof = bytes(12) + AESGCM(KNOWN).encrypt(bytes(12), b"", PROOF_AAD)
    lasting = ((CKA.TOKEN, True), (CKA.PRIVATE, True))
    user.create(*lasting, (CKA.LABEL, NAME.hex().encode()), (CKA.ID, proof), (CKA.DECRYPT, True))
    witness = aes_key_wrap(KNOWN, KNOWN) + proof
    assert len(witness) == KEY_BYTES + 8 + PROOF_BYTES
    label = MASKING_KEY_LABEL.encode()
    user.create(*lasting, (CKA.LABEL, label), (CKA.ID, witness), (CKA.WRAP, True), (CKA.UNWRAP, True))
