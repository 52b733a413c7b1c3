"""Key administration: generates and imports keys, and performs the security officer's operations.

Each token has one worker process for this. Short-lived secrets (new keys and transport key pairs) are session objects,
so no other process can see them and they disappear when this process exits.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final, NamedTuple

import msgspec

from keycluster.cluster.wire.pkcs11 import CKA, CKR, DEVICE_FAULTS
from keycluster.node.common.pkcs11.attributes import KEY_BYTES
from keycluster.node.common.pkcs11.module import Pkcs11Error
from keycluster.node.common.pkcs11.structures import Mechanism, Mechanisms, Template
from keycluster.node.hsm.token.interface import KeyNotAccepted, TokenFailed, TokenFull
from keycluster.node.hsm.token.masking import (
    FIRST_MASKING_KEY,
    NOT_ENABLED,
    PKCS11_NAMES,
    PREMATURE,
    MaskingKeyId,
    Purpose,
    Slot,
    is_premature,
    pack,
    unpack,
)
from keycluster.node.hsm.token.pkcs11.application_masking import ApplicationMaskingKeys, Unwrap
from keycluster.node.hsm.token.pkcs11.application_templates import Family
from keycluster.node.hsm.token.pkcs11.messages import (
    Answer,
    DeleteKey,
    DeleteOwnKeys,
    HasMaskingKey,
    HasUnrestrictedMaskingKey,
    ListKeys,
    ListMaskingKeys,
    MakeKey,
    MakeMaskingKey,
    MakeTransportKey,
    TakeKey,
    TakeMaskingKey,
    Wipe,
    WrapMaskingKey,
)
from keycluster.node.hsm.token.pkcs11.objects import PROOF_BYTES, OpenToken, generation_label
from keycluster.node.hsm.token.pkcs11.templates import (
    CARRIER_KEY,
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


class _MaskingKey(NamedTuple):
    """A masking key for the tenant's AES keys, together with its check value.

    The check value is a test key that is wrapped under the masking key.
    """

    handle: int
    witness: bytes
    """A wrapped test key that only this masking key unwraps."""


class KeyAdmin:
    """Generates, imports and deletes keys in a PKCS #11 token, with one method per type of request (`messages.py`).

    Methods raise `TokenError`, or `Pkcs11Error` if the token fails.
    """

    def __init__(self, token: OpenToken) -> None:
        self._token = token
        self._module = token.module
        self._transport_pair: tuple[int, int] | None = None
        """Handles of the transport pair's public and private key."""
        self._masking_keys = self._find_masking_keys()
        """The masking keys for tenant keys, by generation."""
        self._application_masking = ApplicationMaskingKeys(token)

    # The masking keys.

    def has_masking_key(self, call: HasMaskingKey) -> Answer:
        if call.id_.purpose is Purpose.KEY_STORES:
            return [b""] if call.id_.generation in self._masking_keys else []
        return [b""] if self._application_masking.complete_set(call.id_) else []

    def list_masking_keys(self, _call: ListMaskingKeys) -> Answer:
        ids = (*map(MaskingKeyId, self._masking_keys), *self._application_masking.complete_sets())
        return [msgspec.msgpack.encode(id_) for id_ in ids]

    def has_unrestricted_masking_key(self, _call: HasUnrestrictedMaskingKey) -> Answer:
        return [b""] if self._unrestricted_masking_keys() else []

    def _unrestricted_masking_keys(self) -> list[int]:
        """Finds copies of the cluster's original masking key that lack CKA_ALLOWED_MECHANISMS.

        Returns their handles. Release 0.2.0 stored the key without that attribute. The attribute is checked only if the
        PKCS #11 module supports it.
        """
        template = self._masking_template()
        keys = (key.handle for key in self._token.marked(MASKING_KEY_LABEL))
        return [key for key in keys if not self._token.has_attributes(key, template)]

    def make_masking_key(self, call: MakeMaskingKey) -> Answer:
        generation, purpose = call.id_
        if call.id_ != FIRST_MASKING_KEY:
            self._require_masking_key(0)
        if purpose is Purpose.KEY_STORES and generation not in self._masking_keys:
            with self._new_masking_key() as unwrap:
                self._take_masking_key(generation, unwrap)
        for family in Family.having(purpose):
            if self._application_masking.find(family, generation) is None:
                with self._new_masking_key() as unwrap:
                    self._application_masking.store(family, generation, unwrap)
        return []

    @contextmanager
    def _new_masking_key(self) -> Iterator[Unwrap]:
        """Generates a masking key in wrapped form, and yields a function that unwraps the new key.

        All other HSM nodes receive the key by unwrapping. The generating node does the same, so that the key has
        identical attributes in every token.
        """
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
        self._require_masking_key(0)
        numbers = (
            (CKA.MODULUS, call.modulus),
            (CKA.PUBLIC_EXPONENT, TRANSPORT_KEY_EXPONENT.to_bytes(3, "big")),
        )
        self._drop_transport_pair()
        with self._token.officer():
            trusted = self._module.create_object(self._token.session, (*TRUSTED_PUBLIC_KEY, *numbers))
        try:
            self._masking_keys = self._find_masking_keys()  # Logging out invalidated the old handles.
            self._require_masking_key(0)
            keys: dict[Slot, int] = {
                (number, Purpose.KEY_STORES): key.handle for number, key in self._masking_keys.items()
            }
            for id_, handles in self._application_masking.complete_sets().items():
                keys |= {(id_.generation, family): handle for family, handle in handles.items()}
            wrap = partial(self._module.wrap_key, self._token.session, under=trusted, mechanism=Mechanisms.RSA_OAEP)
            return [pack({slot: wrap(key) for slot, key in keys.items()}, PKCS11_NAMES)]
        finally:
            self._token.destroy(trusted)

    def take_masking_key(self, call: TakeMaskingKey) -> Answer:
        pair, self._transport_pair = self._transport_pair, None
        if pair is None:
            raise KeyNotAccepted("the token has no transport key: generate one first")
        with self._token.destroying(*pair):
            try:
                blocks = unpack(call.wrapped, PKCS11_NAMES, size=TRANSPORT_KEY_BYTES)
            except ValueError as error:
                raise KeyNotAccepted(str(error)) from None
            if is_premature(blocks, call.generation_max):
                raise KeyNotAccepted(PREMATURE)
            sets: dict[MaskingKeyId, dict[Family, Unwrap]] = {}
            for (generation, name), block in sorted(blocks.items()):
                unwrap = partial(self._unwrap, block, under=pair[1], mechanism=Mechanisms.RSA_OAEP)
                if name == Purpose.KEY_STORES:
                    self._take_masking_key(generation, unwrap)
                else:
                    sets.setdefault(MaskingKeyId(generation, Family(name).purpose), {})[Family(name)] = unwrap
            for id_, unwraps in sets.items():
                self._application_masking.take_all(id_, unwraps)
        return []

    def _take_masking_key(self, generation: int, unwrap: Unwrap) -> None:
        """Stores a masking key in the token, by calling `unwrap` twice.

        The masking key's CKA_ID must contain a check value, which is a test key wrapped under the masking key. The
        first call creates a temporary copy of the masking key to compute that check value. The second call creates the
        persistent key with the finished CKA_ID.
        """
        try:
            copy = unwrap(temporary(MASKING_KEY))
        except Pkcs11Error as error:
            self._token.try_out()
            raise KeyNotAccepted(f"the masking key wasn't wrapped for this token ({error})") from None
        with self._token.destroying(copy):
            own, label = self._masking_keys.get(generation), generation_label(MASKING_KEY_LABEL, generation)
            if own is not None and not self._opens(own.witness, under=copy):
                raise KeyNotAccepted("the token has a different masking key")
            replaced = [] if generation else self._unrestricted_masking_keys()
            if own is not None and not replaced:
                return
            witness = self._make_key(under=copy)
            key = unwrap(lasting(self._masking_template(), label, witness + self._token.mark(label.encode(), witness)))
            self._check_protection(key, witness)
            self._masking_keys[generation] = _MaskingKey(key, witness)
            self._token.destroy(*replaced)
            self._token.forget(label)

    def _masking_template(self) -> Template:
        """Returns the PKCS #11 template for a masking key.

        It allows only AES key wrap, if the module supports CKA_ALLOWED_MECHANISMS.
        """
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

    def _check_protection(self, key: int, witness: bytes) -> None:
        if not self._token.has_attributes(key, MASKING_KEY) or self._ignores_attributes(key, witness):
            self._token.destroy(key)
            raise KeyNotAccepted("the module doesn't protect masking keys: it ignores attributes that they must have")

    def _ignores_attributes(self, key: int, witness: bytes) -> bool:
        """Whether the token fails to enforce the PKCS #11 attributes that protect `key`, a masking key.

        It tries two operations that must fail: unwrapping the test key `witness` as a readable key, and wrapping `key`
        under a key that isn't marked as trusted.
        """
        wrapped = witness[:-PROOF_BYTES]
        if self._token.unwrap_bypass(wrapped, TENANT_KEY, under=key, mechanism=Mechanisms.AES_KEY_WRAP):
            return True
        try:
            self._module.wrap_key(self._token.session, key, under=key, mechanism=Mechanisms.AES_KEY_WRAP)
        except Pkcs11Error:
            return False
        return True

    def _find_masking_keys(self) -> dict[int, _MaskingKey]:
        self._token.look()
        found = {}
        for generation in self._token.generations(MASKING_KEY_LABEL):
            for key in self._token.marked(generation_label(MASKING_KEY_LABEL, generation)):
                witness = key.id_[:WRAPPED_KEY_BYTES]
                if self._opens(witness, under=key.handle):
                    found[generation] = _MaskingKey(key.handle, witness)
                    break
                self._token.try_out()
        return found

    def _require_masking_key(self, generation: int) -> _MaskingKey:
        if generation not in self._masking_keys:
            raise TokenFailed(NOT_ENABLED[Purpose.KEY_STORES])
        return self._masking_keys[generation]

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

    def make_key(self, call: MakeKey) -> Answer:
        return [self._make_key(under=self._require_masking_key(call.generation).handle)]

    def _make_key(self, *, under: int) -> bytes:
        key = self._module.generate_key(self._token.session, NEW_TENANT_KEY)
        try:
            wrapped = self._module.wrap_key(self._token.session, key, under=under, mechanism=Mechanisms.AES_KEY_WRAP)
            return wrapped + self._token.prove(key)
        finally:
            self._token.destroy(key)

    def take_key(self, call: TakeKey) -> Answer:
        """Unwraps a custom key store's AES key, and stores it in the token.

        It doesn't check for duplicates, because SoftHSM's searches slow down with every key. So if an earlier import
        was interrupted, the new object may coexist with a complete or partial copy of the same key.
        """
        masking_key = self._require_masking_key(0)
        if len(call.wrapped) != WRAPPED_KEY_BYTES:
            raise KeyNotAccepted("this is not a wrapped AES-256 key")
        later = (key for generation, key in sorted(self._masking_keys.items(), reverse=True) if generation)
        masking_key = next((key for key in later if self._opens(call.wrapped, under=key.handle)), masking_key)
        wrapped, proof = call.wrapped[:-PROOF_BYTES], call.wrapped[-PROOF_BYTES:]
        template = lasting(TENANT_KEY, call.name.hex(), proof + self._token.mark(call.name, proof))
        try:
            key = self._unwrap(wrapped, template, under=masking_key.handle, mechanism=Mechanisms.AES_KEY_WRAP)
        except Pkcs11Error as error:
            raise self._diagnose_failed_import(error, call.wrapped, masking_key) from None
        if not self._token.is_proved(key, proof) or not self._token.has_attributes(key, TENANT_KEY):
            self._token.destroy(key)
            raise KeyNotAccepted("the imported key failed verification, or the module ignores its attributes")
        return []

    def _diagnose_failed_import(self, error: Pkcs11Error, wrapped: bytes, masking_key: _MaskingKey) -> Exception:
        """Returns the exception for a failed key import. Finds the cause by testing what the token can still unwrap.

        SoftHSM returns the same error for a wrong key, a full disk and a broken token.
        """
        if error.code == CKR.DEVICE_MEMORY or self._opens(wrapped, under=masking_key.handle):
            return TokenFull(f"the token can't store another key ({error})")
        if self._opens(masking_key.witness, under=masking_key.handle):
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
        self._masking_keys, self._transport_pair = {}, None
        return []

    def delete_own_keys(self, _call: DeleteOwnKeys) -> Answer:
        self._drop_transport_pair()
        self._token.destroy(*self._token.own_keys())
        self._masking_keys = {}
        return []

    def _opens(self, wrapped: bytes, *, under: int) -> bool:
        """Whether the key with the handle `under` unwraps `wrapped` to a valid AES key. Nothing stays in the token."""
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
