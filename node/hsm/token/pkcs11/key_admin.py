"""Key administration: generates and imports keys, and performs the security officer's operations.

Each token has one worker process for this. Short-lived secrets (new keys and transport key pairs) are session objects,
so no other process can see them and they disappear when this process exits.
"""

import hmac
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final

from keycluster.cluster.wire.pkcs11 import CKA, CKR, DEVICE_FAULTS
from keycluster.node.hsm.token.interface import KeyNotAccepted, TokenFailed, TokenFull
from keycluster.node.hsm.token.pkcs11.application_masking import ApplicationMaskingKeys, Unwrap
from keycluster.node.hsm.token.pkcs11.application_templates import Family
from keycluster.node.hsm.token.pkcs11.messages import (
    Answer,
    DeleteKey,
    DeleteOwnKeys,
    HasApplicationMaskingKeys,
    HasMaskingKey,
    ListKeys,
    MakeApplicationMaskingKeys,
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
    TRANSPORT_KEY_BYTES,
    TRANSPORT_KEY_EXPONENT,
    TRANSPORT_PRIVATE_KEY,
    TRUSTED_PUBLIC_KEY,
    lasting,
    only_mechanism,
    temporary,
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
        self._application_masking = ApplicationMaskingKeys(token)

    # The masking keys.

    def has_masking_key(self, _call: HasMaskingKey) -> Answer:
        return [b""] if self._masking_key else []

    def make_masking_key(self, _call: MakeMaskingKey) -> Answer:
        if not self._masking_key:
            with self._new_masking_key() as unwrap:
                self._take_masking_key(unwrap)
        return []

    def has_application_masking_keys(self, _call: HasApplicationMaskingKeys) -> Answer:
        return [b""] if self._application_masking.complete_set() else []

    def make_application_masking_keys(self, _call: MakeApplicationMaskingKeys) -> Answer:
        self._require_masking_key()
        for family in Family:
            if self._application_masking.find(family) is None:
                with self._new_masking_key() as unwrap:
                    self._application_masking.store(family, unwrap)
        return []

    @contextmanager
    def _new_masking_key(self) -> Iterator[Unwrap]:
        """Generates a masking key to be imported as later members import it, so that it gets the same attributes."""
        new = self._module.generate_key(self._token.session, NEW_MASKING_KEY)
        carrier = self._module.generate_key(self._token.session, CARRIER_KEY)
        with self._token.destroying(new, carrier):
            wrapped = self._module.wrap_key(self._token.session, new, under=carrier, mechanism=Mechanisms.AES_KEY_WRAP)
            yield partial(self._unwrap, wrapped, under=carrier, mechanism=Mechanisms.AES_KEY_WRAP)

    def make_transport_key(self, _call: MakeTransportKey) -> Answer:
        public, _ = self._new_transport_pair()
        [modulus] = self._module.attributes(self._token.session, public, (CKA.MODULUS,))
        return [modulus or b""]

    def wrap_masking_key(self, call: WrapMaskingKey) -> Answer:
        self._require_masking_key()
        numbers = (
            (CKA.MODULUS, call.modulus),
            (CKA.PUBLIC_EXPONENT, TRANSPORT_KEY_EXPONENT.to_bytes(3, "big")),
        )
        self._drop_transport_pair()
        with self._token.officer():
            trusted = self._module.create_object(self._token.session, (*TRUSTED_PUBLIC_KEY, *numbers))
        try:
            # Logging out invalidated the old handle.
            self._masking_key, self._witness = self._find_masking_key()
            keys = (self._require_masking_key(), *self._application_masking.complete_set().values())
            return [
                self._module.wrap_key(self._token.session, key, under=trusted, mechanism=Mechanisms.RSA_OAEP)
                for key in keys
            ]
        finally:
            self._token.destroy(trusted)

    def take_masking_key(self, call: TakeMaskingKey) -> Answer:
        pair, self._transport_pair = self._transport_pair, None
        if pair is None:
            raise KeyNotAccepted("the token has no transport key: generate one first")
        starts = range(0, len(call.wrapped), TRANSPORT_KEY_BYTES)
        blocks = (call.wrapped[start : start + TRANSPORT_KEY_BYTES] for start in starts)
        unwraps = [partial(self._unwrap, block, under=pair[1], mechanism=Mechanisms.RSA_OAEP) for block in blocks]
        with self._token.destroying(*pair):
            if len(unwraps) not in (1, 1 + len(Family)):
                raise KeyNotAccepted("these are not the masking keys of a PKCS #11 token")
            self._take_masking_key(unwraps[0])
            if len(unwraps) > 1:
                self._application_masking.take_all(dict(zip(Family, unwraps[1:], strict=True)))
        return []

    def _take_masking_key(self, unwrap: Unwrap) -> None:
        """Imports the masking key by unwrapping it twice.

        The first copy is a session object. It generates the witness (a wrapped test key), which is stored in the ID of
        the second, persistent copy.
        """
        try:
            copy = unwrap(temporary(MASKING_KEY))
        except Pkcs11Error as error:
            self._token.try_out()
            raise KeyNotAccepted(f"the masking key wasn't wrapped for this token ({error})") from None
        try:
            if self._masking_key:
                if self._opens(self._witness, under=copy):
                    return
                raise KeyNotAccepted("the token has a different masking key")
            witness = self._make_key(under=copy)
            id_ = witness + self._token.mark(MASKING_KEY_LABEL.encode(), witness)
            self._accept_masking_key(unwrap(lasting(self._masking_template(), MASKING_KEY_LABEL, id_)), witness)
        finally:
            self._token.destroy(copy)

    def _masking_template(self) -> Template:
        """Limits the masking key to AES key wrap, if the module knows CKA_ALLOWED_MECHANISMS."""
        limit = only_mechanism(Mechanisms.AES_KEY_WRAP)
        try:
            self._token.destroy(self._module.generate_key(self._token.session, (*limit, *NEW_MASKING_KEY)))
        except Pkcs11Error as error:
            if error.code in DEVICE_FAULTS:
                raise
            return MASKING_KEY
        return (*limit, *MASKING_KEY)

    def _unwrap(self, wrapped: bytes, template: Template, *, under: int, mechanism: Mechanism) -> int:
        return self._module.unwrap_key(self._token.session, wrapped, template, under=under, mechanism=mechanism)

    def _accept_masking_key(self, key: int, witness: bytes) -> None:
        if not self._token.has_attributes(key, MASKING_KEY) or self._betrays(key, witness):
            self._token.destroy(key)
            raise KeyNotAccepted("the module doesn't protect masking keys: it ignores attributes that they must have")
        self._masking_key, self._witness = key, witness

    def _betrays(self, key: int, witness: bytes) -> bool:
        """Whether the token ignores the masking key's attributes.

        Tests whether it can unwrap a tenant key as readable, or wrap the masking key under an untrusted key.
        """
        wrapped = witness[:-PROOF_BYTES]
        if self._token.unwrap_bypass(wrapped, TENANT_KEY, under=key, mechanism=Mechanisms.AES_KEY_WRAP):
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
            self._token.destroy(*pair)

    # Tenant keys.

    def make_key(self, _call: MakeKey) -> Answer:
        return [self._make_key(under=self._require_masking_key())]

    def _make_key(self, *, under: int) -> bytes:
        key = self._module.generate_key(self._token.session, NEW_TENANT_KEY)
        try:
            wrapped = self._module.wrap_key(self._token.session, key, under=under, mechanism=Mechanisms.AES_KEY_WRAP)
            return wrapped + self._token.prove(key)
        finally:
            self._token.destroy(key)

    def take_key(self, call: TakeKey) -> Answer:
        """Imports a tenant key without checking for duplicates, because SoftHSM's searches slow down with every key.

        If an earlier process was killed during the import, the new object may coexist with a complete or partial copy
        of the same key.
        """
        masking_key = self._require_masking_key()
        if len(call.wrapped) != WRAPPED_KEY_BYTES:
            raise KeyNotAccepted("this is not a wrapped AES-256 key")
        wrapped, proof = call.wrapped[:-PROOF_BYTES], call.wrapped[-PROOF_BYTES:]
        template = lasting(TENANT_KEY, call.name.hex(), proof + self._token.mark(call.name, proof))
        try:
            key = self._unwrap(wrapped, template, under=masking_key, mechanism=Mechanisms.AES_KEY_WRAP)
        except Pkcs11Error as error:
            raise self._why_not_taken(error, call.wrapped) from None
        if not self._token.is_proved(key, proof) or not self._token.has_attributes(key, TENANT_KEY):
            self._token.destroy(key)
            raise KeyNotAccepted("the imported key failed verification, or the module ignores its attributes")
        return []

    def _why_not_taken(self, error: Pkcs11Error, wrapped: bytes) -> Exception:
        """Diagnoses a failed import by testing which operations still work.

        SoftHSM returns the same error for a wrong key, a full disk and a broken token.
        """
        masking_key = self._require_masking_key()
        if error.code == CKR.DEVICE_MEMORY or self._opens(wrapped, under=masking_key):
            return TokenFull(f"the token can't store another key ({error})")
        if self._opens(self._witness, under=masking_key):
            return KeyNotAccepted("the key wasn't wrapped under this cluster's masking key")
        return error

    def delete_key(self, call: DeleteKey) -> Answer:
        label = call.name.hex()
        self._token.destroy(*(key.handle for key in self._token.found(label, anew=True)))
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
        self._token.destroy(*self._token.own_keys())
        self._masking_key, self._witness = None, b""
        return []

    def _opens(self, wrapped: bytes, *, under: int) -> bool:
        """Whether this wrapped tenant key can be unwrapped. Stores nothing."""
        try:
            key = self._unwrap(
                wrapped[:-PROOF_BYTES], temporary(TENANT_KEY), under=under, mechanism=Mechanisms.AES_KEY_WRAP
            )
        except Pkcs11Error:
            return False
        try:
            return self._token.is_proved(key, wrapped[-PROOF_BYTES:])
        finally:
            self._token.destroy(key)
