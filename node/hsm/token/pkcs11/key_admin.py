"""Key administration: generates and imports keys, and performs the security officer's operations.

Each token has one worker process for this. Short-lived secrets (new keys and transport key pairs) are session objects,
so no other process can see them and they disappear when this process exits.
"""

import hmac
from collections.abc import Callable
from functools import partial
from typing import Final

from keycluster.node.hsm.token.interface import KeyNotAccepted, TokenFailed, TokenFull
from keycluster.node.hsm.token.pkcs11.constants import (
    CKA_EXTRACTABLE,
    CKA_ID,
    CKA_LABEL,
    CKA_MODULUS,
    CKA_PUBLIC_EXPONENT,
    CKA_SENSITIVE,
    CKA_TOKEN,
    CKR_DEVICE_MEMORY,
)
from keycluster.node.hsm.token.pkcs11.messages import (
    Answer,
    DeleteKey,
    DeleteOwnKeys,
    HasMaskingKey,
    ListKeys,
    MakeKey,
    MakeMaskingKey,
    MakeTransportKey,
    TakeKey,
    TakeMaskingKey,
    Wipe,
    WrapMaskingKey,
)
from keycluster.node.hsm.token.pkcs11.module import Pkcs11Error
from keycluster.node.hsm.token.pkcs11.objects import PROOF_BYTES, OpenToken
from keycluster.node.hsm.token.pkcs11.structures import Mechanism, Mechanisms, Template
from keycluster.node.hsm.token.pkcs11.templates import (
    CARRIER_KEY,
    KEY_BYTES,
    MASKING_KEY,
    NEW_MASKING_KEY,
    NEW_TENANT_KEY,
    NEW_TRANSPORT_PUBLIC_KEY,
    TENANT_KEY,
    TRANSPORT_KEY_EXPONENT,
    TRANSPORT_PRIVATE_KEY,
    TRUSTED_PUBLIC_KEY,
)

MASKING_KEY_LABEL: Final = "masking key"
WRAPPED_KEY_BYTES: Final = KEY_BYTES + 8 + PROOF_BYTES
"""Size of a wrapped tenant key: AES key wrap (RFC 3394) adds 8 bytes, and the proof (`objects.py`) is appended."""


class KeyAdmin:
    """Handles the key administration calls of `messages.py`, one method for each.

    Methods raise `TokenError`, or `Pkcs11Error` if the token fails.
    """

    def __init__(self, token: OpenToken) -> None:
        self._token = token
        self._module = token.module
        self._transport_pair: tuple[int, int] | None = None
        """Handles of the transport pair's public and private key."""
        self._masking_key, self._witness = self._find_masking_key()

    # The masking key.

    def has_masking_key(self, _call: HasMaskingKey) -> Answer:
        return [b""] if self._masking_key else []

    def make_masking_key(self, _call: MakeMaskingKey) -> Answer:
        """Generates the masking key and imports it as later members do, so that it gets the same attributes."""
        if not self._masking_key:
            new = self._module.generate_key(self._token.session, NEW_MASKING_KEY)
            carrier = self._module.generate_key(self._token.session, CARRIER_KEY)
            try:
                wrapped = self._module.wrap_key(
                    self._token.session, new, under=carrier, mechanism=Mechanisms.AES_KEY_WRAP
                )
                self._take_masking_key(partial(self._unwrap, wrapped, under=carrier, mechanism=Mechanisms.AES_KEY_WRAP))
            finally:
                self._destroy(new, carrier)
        return []

    def make_transport_key(self, _call: MakeTransportKey) -> Answer:
        public, _ = self._new_transport_pair()
        [modulus] = self._module.attributes(self._token.session, public, (CKA_MODULUS,))
        return [modulus or b""]

    def wrap_masking_key(self, call: WrapMaskingKey) -> Answer:
        self._require_masking_key()
        numbers = (
            (CKA_MODULUS, call.modulus),
            (CKA_PUBLIC_EXPONENT, TRANSPORT_KEY_EXPONENT.to_bytes(3, "big")),
        )
        self._drop_transport_pair()
        with self._token.officer():
            trusted = self._module.create_object(self._token.session, (*TRUSTED_PUBLIC_KEY, *numbers))
        try:
            # Logging out invalidated the old handle.
            self._masking_key, self._witness = self._find_masking_key()
            return [
                self._module.wrap_key(
                    self._token.session, self._require_masking_key(), under=trusted, mechanism=Mechanisms.RSA_OAEP
                )
            ]
        finally:
            self._destroy(trusted)

    def take_masking_key(self, call: TakeMaskingKey) -> Answer:
        pair, self._transport_pair = self._transport_pair, None
        if pair is None:
            raise KeyNotAccepted("the token has no transport key: generate one first")
        try:
            self._take_masking_key(partial(self._unwrap, call.wrapped, under=pair[1], mechanism=Mechanisms.RSA_OAEP))
        finally:
            self._destroy(*pair)
        return []

    def _take_masking_key(self, unwrap: Callable[[Template], int]) -> None:
        """Imports the masking key by unwrapping it twice.

        The first copy is a session object. It generates the witness (a wrapped test key), which is stored in the ID of
        the second, persistent copy.
        """
        try:
            temporary = unwrap(_temporary(MASKING_KEY))
        except Pkcs11Error as error:
            self._token.try_out()
            raise KeyNotAccepted(f"the masking key wasn't wrapped for this token ({error})") from None
        try:
            if self._masking_key:
                if self._opens(self._witness, under=temporary):
                    return
                raise KeyNotAccepted("the token has a different masking key")
            witness = self._make_key(under=temporary)
            id_ = witness + self._token.mark(MASKING_KEY_LABEL.encode(), witness)
            self._accept_masking_key(unwrap(_lasting(MASKING_KEY, MASKING_KEY_LABEL, id_)), witness)
        finally:
            self._destroy(temporary)

    def _unwrap(self, wrapped: bytes, template: Template, *, under: int, mechanism: Mechanism) -> int:
        return self._module.unwrap_key(self._token.session, wrapped, template, under=under, mechanism=mechanism)

    def _accept_masking_key(self, key: int, witness: bytes) -> None:
        if not self._token.has_attributes(key, MASKING_KEY) or self._betrays(key, witness):
            self._destroy(key)
            raise KeyNotAccepted("the module doesn't protect masking keys: it ignores attributes that they must have")
        self._masking_key, self._witness = key, witness

    def _betrays(self, key: int, witness: bytes) -> bool:
        """Whether the token ignores the masking key's attributes.

        Tests whether it can unwrap a tenant key as readable, or wrap the masking key under an untrusted key.
        """
        readable = tuple(
            (type_, {CKA_SENSITIVE: False, CKA_EXTRACTABLE: True}.get(type_, value)) for type_, value in TENANT_KEY
        )
        if self._opens(witness, under=key, template=readable):
            return True
        try:
            self._module.wrap_key(self._token.session, key, under=key, mechanism=Mechanisms.AES_KEY_WRAP)
        except Pkcs11Error:
            return False
        return True

    def _find_masking_key(self) -> tuple[int | None, bytes]:
        """Returns the node's own masking key and its witness: a wrapped test key that only this masking key unwraps."""
        for key in self._token.found(MASKING_KEY_LABEL, anew=True):
            witness, mark = key.id_[:WRAPPED_KEY_BYTES], key.id_[WRAPPED_KEY_BYTES:]
            expected = self._token.mark(MASKING_KEY_LABEL.encode(), witness)
            if hmac.compare_digest(mark, expected):
                if self._opens(witness, under=key.handle):
                    return key.handle, witness
                self._token.try_out()
        return None, b""

    def _require_masking_key(self) -> int:
        if not self._masking_key:
            raise TokenFailed("the token has no masking key yet")
        return self._masking_key

    def _new_transport_pair(self) -> tuple[int, int]:
        self._drop_transport_pair()
        self._transport_pair = self._module.generate_key_pair(
            self._token.session, public=NEW_TRANSPORT_PUBLIC_KEY, private=TRANSPORT_PRIVATE_KEY
        )
        return self._transport_pair

    def _drop_transport_pair(self) -> None:
        pair, self._transport_pair = self._transport_pair, None
        if pair:
            self._destroy(*pair)

    # Tenant keys.

    def make_key(self, _call: MakeKey) -> Answer:
        return [self._make_key(under=self._require_masking_key())]

    def _make_key(self, *, under: int) -> bytes:
        key = self._module.generate_key(self._token.session, NEW_TENANT_KEY)
        try:
            wrapped = self._module.wrap_key(self._token.session, key, under=under, mechanism=Mechanisms.AES_KEY_WRAP)
            return wrapped + self._token.prove(key)
        finally:
            self._destroy(key)

    def take_key(self, call: TakeKey) -> Answer:
        """Imports a tenant key without checking for duplicates, because SoftHSM's searches slow down with every key.

        If an earlier process was killed during the import, the new object may coexist with a complete or partial copy
        of the same key.
        """
        masking_key = self._require_masking_key()
        if len(call.wrapped) != WRAPPED_KEY_BYTES:
            raise KeyNotAccepted("this is not a wrapped AES-256 key")
        wrapped, proof = call.wrapped[:-PROOF_BYTES], call.wrapped[-PROOF_BYTES:]
        template = _lasting(TENANT_KEY, call.name.hex(), proof + self._token.mark(call.name, proof))
        try:
            key = self._unwrap(wrapped, template, under=masking_key, mechanism=Mechanisms.AES_KEY_WRAP)
        except Pkcs11Error as error:
            raise self._why_not_taken(error, call.wrapped) from None
        if not self._token.is_proved(key, proof) or not self._token.has_attributes(key, TENANT_KEY):
            self._destroy(key)
            raise KeyNotAccepted("the imported key failed verification, or the module ignores its attributes")
        return []

    def _why_not_taken(self, error: Pkcs11Error, wrapped: bytes) -> Exception:
        """Diagnoses a failed import by testing which operations still work.

        SoftHSM returns the same error for a wrong key, a full disk and a broken token.
        """
        masking_key = self._require_masking_key()
        if error.code == CKR_DEVICE_MEMORY or self._opens(wrapped, under=masking_key):
            return TokenFull(f"the token can't store another key ({error})")
        if self._opens(self._witness, under=masking_key):
            return KeyNotAccepted("the key wasn't wrapped under this cluster's masking key")
        return error

    def delete_key(self, call: DeleteKey) -> Answer:
        label = call.name.hex()
        self._destroy(*(key.handle for key in self._token.found(label, anew=True)))
        self._token.forget(label)
        return []

    def list_keys(self, _call: ListKeys) -> Answer:
        return sorted(self._token.tenant_keys())

    def wipe(self, _call: Wipe) -> Answer:
        self._token.wipe()
        self._masking_key, self._witness, self._transport_pair = None, b"", None
        return []

    def delete_own_keys(self, _call: DeleteOwnKeys) -> Answer:
        self._drop_transport_pair()
        self._destroy(*self._token.own_keys())
        self._masking_key, self._witness = None, b""
        return []

    def _opens(self, wrapped: bytes, *, under: int, template: Template = TENANT_KEY) -> bool:
        """Whether this wrapped tenant key can be unwrapped with these attributes. Stores nothing."""
        try:
            key = self._unwrap(
                wrapped[:-PROOF_BYTES], _temporary(template), under=under, mechanism=Mechanisms.AES_KEY_WRAP
            )
        except Pkcs11Error:
            return False
        try:
            return self._token.is_proved(key, wrapped[-PROOF_BYTES:])
        finally:
            self._destroy(key)

    def _destroy(self, *objects: int) -> None:
        for object_ in objects:
            self._module.destroy_object(self._token.session, object_)


def _temporary(template: Template) -> Template:
    return ((CKA_TOKEN, False), *template)


def _lasting(template: Template, label: str, id_: bytes) -> Template:
    return ((CKA_TOKEN, True), (CKA_LABEL, label.encode()), (CKA_ID, id_), *template)
