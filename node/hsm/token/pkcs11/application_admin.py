"""Generates, imports, stores and deletes application keys, in a PKCS #11 worker process.

For replication, a key is *masked*: wrapped under a key that all the cluster's tokens share. A private key is wrapped as
PKCS #8, with AES key wrap with padding (RFC 5649). A secret key is wrapped with AES key wrap (RFC 3394), and followed
by a key check value, in the same format as a custom key store's keys. The code calls the check value `proof`.
"""

from collections.abc import Callable, Mapping
from typing import Final

from keycluster.cluster.key_specs import PRIVATE_KEY_BYTES_MAX
from keycluster.cluster.wire.hsm_mechanisms import KeyType
from keycluster.cluster.wire.pkcs11 import DEVICE_FAULTS, UNSUPPORTED
from keycluster.node.common.pkcs11.module import Pkcs11Error
from keycluster.node.common.pkcs11.structures import Mechanism, Mechanisms, Template
from keycluster.node.hsm.token.interface import (
    IMPORT_REFUSED,
    NO_IMPORT_KEY,
    KeyNotAccepted,
    MaskedKey,
    MechanismRefused,
    TokenError,
    TokenFailed,
    TokenFull,
)
from keycluster.node.hsm.token.masking import NOT_ENABLED
from keycluster.node.hsm.token.operation_checks import size_of
from keycluster.node.hsm.token.pkcs11.application_masking import ApplicationMaskingKeys
from keycluster.node.hsm.token.pkcs11.application_objects import (
    is_proved,
    is_whole,
    proof_of,
    prove_secret_key,
    read_public_key,
)
from keycluster.node.hsm.token.pkcs11.application_templates import (
    IMPORT_CARRIER_KEY,
    IMPORT_PRIVATE_KEY,
    STORED_KEYS,
    Family,
    new_key,
    new_public_key,
    new_secret_key,
)
from keycluster.node.hsm.token.pkcs11.messages import (
    Answer,
    ApplicationKeyCall,
    DeleteApplicationKey,
    GetImportKey,
    ListApplicationKeys,
    MakeApplicationKey,
    MaskImportedKey,
    TakeApplicationKey,
)
from keycluster.node.hsm.token.pkcs11.objects import MARK_BYTES, PROOF_BYTES, OpenToken, application_label
from keycluster.node.hsm.token.pkcs11.templates import (
    NEW_TRANSPORT_PUBLIC_KEY,
    TRANSPORT_KEY_BYTES,
    lasting,
    temporary,
)
from keycluster.node.hsm.token.public_keys import PublicKey, load_public_key, public_der

_KEY_WRAP_BYTES: Final = 8
"""The bytes that AES key wrap adds."""
_MISMATCH: Final = "the key wasn't wrapped under this cluster's masking key, or doesn't match its type or public key"


class ApplicationKeyAdmin:
    """Handles a PKCS #11 worker's requests to manage crypto users' keys (see `messages.py`).

    Methods raise `TokenError`, or `Pkcs11Error` if the token fails.
    """

    def __init__(self, token: OpenToken) -> None:
        self._token = token
        self._module = token.module
        self._masking = ApplicationMaskingKeys(token)
        self._import_pair: tuple[bytes, int] | None = None
        """The import key's public key (DER), and the handle of its private key."""

    def answer(self, call: ApplicationKeyCall) -> Answer:
        return _CALLS[type(call)](self, call)

    def make_key(self, call: MakeApplicationKey) -> Answer:
        under = self._masking.require(Family.of(call.key_type), call.generation)
        try:
            key = self.generate(call.key_type, under=under)
        except Pkcs11Error as error:
            if error.code not in UNSUPPORTED:
                raise
            raise MechanismRefused(f"the module can't generate {call.key_type} keys ({error})") from None
        return [key.wrapped, key.public_key]

    def generate(self, key_type: KeyType, *, under: int) -> MaskedKey:
        token = self._token
        if key_type.is_symmetric:
            generator = Mechanisms.AES_KEY_GEN if key_type.is_aes else Mechanisms.GENERIC_SECRET_KEY_GEN
            key = self._module.generate_key(token.session, new_secret_key(key_type), generator)
            with token.destroying(key):
                return self._mask(key_type, key, None, under=under)
        public, private = self._module.generate_key_pair(
            token.session,
            public=new_public_key(key_type),
            private=new_key(Family.of(key_type)),
            mechanism=Mechanisms.RSA_KEY_PAIR_GEN if key_type.is_rsa else Mechanisms.EC_KEY_PAIR_GEN,
        )
        with token.destroying(public, private):
            return self._mask(key_type, private, self._public_key(key_type, public), under=under)

    def _public_key(self, key_type: KeyType, object_: int) -> PublicKey:
        public_key = read_public_key(self._token, key_type, object_)
        if public_key is None:
            raise TokenFailed(f"the module generated an invalid {key_type} public key")
        return public_key

    def _mask(self, key_type: KeyType, key: int, public_key: PublicKey | None, *, under: int) -> MaskedKey:
        wrapping = self._masking.wrapping(Family.of(key_type))
        wrapped = self._module.wrap_key(self._token.session, key, under=under, mechanism=wrapping)
        if public_key is None:
            return MaskedKey(key_type, wrapped + prove_secret_key(self._token, key_type, key), b"")
        return MaskedKey(key_type, wrapped, public_der(public_key))

    # Wrapped imports.

    def import_key(self, _call: GetImportKey) -> Answer:
        if self._import_pair is None:
            public, private = self._module.generate_key_pair(
                self._token.session, public=NEW_TRANSPORT_PUBLIC_KEY, private=IMPORT_PRIVATE_KEY
            )
            with self._token.destroying(public):
                self._import_pair = public_der(self._public_key(KeyType.RSA_3072, public)), private
        return [self._import_pair[0]]

    def mask_imported_key(self, call: MaskImportedKey) -> Answer:
        key = self.rewrap(call, under=self._masking.require(Family.of(call.key_type), call.generation))
        return [key.wrapped, key.public_key]

    def rewrap(self, call: MaskImportedKey, *, under: int) -> MaskedKey:
        if self._import_pair is None:
            raise KeyNotAccepted(NO_IMPORT_KEY)
        key_type, token = call.key_type, self._token
        public_key = None if key_type.is_symmetric else load_public_key(key_type, call.public_key)
        wrapped_carrier, material = call.wrapped[:TRANSPORT_KEY_BYTES], call.wrapped[TRANSPORT_KEY_BYTES:]
        if not 0 < len(material) <= PRIVATE_KEY_BYTES_MAX:
            raise KeyNotAccepted(IMPORT_REFUSED)
        if key_type.is_symmetric and (call.public_key or len(material) != size_of(key_type) + _KEY_WRAP_BYTES):
            raise KeyNotAccepted(IMPORT_REFUSED)
        try:
            carrier = self._unwrap(
                wrapped_carrier, temporary(IMPORT_CARRIER_KEY), self._import_pair[1], Mechanisms.RSA_OAEP
            )
            with token.destroying(carrier):
                key = self._unwrap(material, new_key(Family.of(key_type)), carrier, token.padded_key_wrap)
            with token.destroying(key):
                if public_key is None or is_proved(token, key_type, key, proof_of(public_key)):
                    return self._mask(key_type, key, public_key, under=under)
        except Pkcs11Error as error:
            if error.code in DEVICE_FAULTS:
                raise
        token.try_out()
        raise KeyNotAccepted(IMPORT_REFUSED)

    # Stored keys.

    def take_key(self, call: TakeApplicationKey) -> Answer:
        """Unwraps a crypto user's key, and stores it in the token without checking for duplicates.

        The key is first unwrapped and verified as a session object. If storing it then fails, the cause is known to be
        a full token and not a bad key.
        """
        key_type, token = call.key.key_type, self._token
        family, label = Family.of(key_type), application_label(key_type, call.name)
        under = self._masking_key_of(call.key)
        wrapped, proof = _wrapped_and_proof(call.key)
        template = lasting(STORED_KEYS[family], label, proof + token.mark(label.encode(), proof))
        try:
            key = self._unwrap(wrapped, template, under, self._masking.wrapping(family))
        except Pkcs11Error as error:
            if error.code in DEVICE_FAULTS:
                raise
            raise TokenFull(f"the token can't store another key ({error})") from None
        if not is_proved(token, key_type, key, proof) or not token.has_attributes(key, STORED_KEYS[family]):
            token.destroy(key)
            raise KeyNotAccepted("the imported key failed verification, or the module ignores its attributes")
        return []

    def _masking_key_of(self, masked: MaskedKey) -> int:
        """Returns the handle of the masking key under which `masked` was wrapped.

        Raises `KeyNotAccepted` if no masking key can unwrap `masked`, or `TokenFailed` if the token has no masking key
        to try.
        """
        family = Family.of(masked.key_type)
        error: TokenError = TokenFailed(NOT_ENABLED[family.purpose])
        for under in self._masking.newest_first(family):
            try:
                self._token.destroy(self.unmask(masked, under=under))
            except KeyNotAccepted as mismatch:
                error = mismatch
            else:
                return under
        raise error

    def unmask(self, masked: MaskedKey, *, under: int) -> int:
        """Unwraps a key as a session object, verifies it and returns its handle. Raises `KeyNotAccepted`."""
        family, (wrapped, proof) = Family.of(masked.key_type), _wrapped_and_proof(masked)
        try:
            key = self._unwrap(wrapped, temporary(STORED_KEYS[family]), under, self._masking.wrapping(family))
        except Pkcs11Error as error:
            if error.code in DEVICE_FAULTS:
                raise
        else:
            if is_proved(self._token, masked.key_type, key, proof):
                return key
            self._token.destroy(key)
        self._token.try_out()
        raise KeyNotAccepted(_MISMATCH)

    def delete_key(self, call: DeleteApplicationKey) -> Answer:
        self._token.look()
        for key_type in KeyType:
            self._token.destroy(*self._token.forget(application_label(key_type, call.name)))
        return []

    def list_keys(self, _call: ListApplicationKeys) -> Answer:
        token = self._token
        return sorted(
            {
                name
                for key_type, name in token.application_keys()
                if any(
                    is_whole(token, key_type, key.handle, key.id_[:-MARK_BYTES])
                    for key in token.marked(application_label(key_type, name))
                )
            }
        )

    def _unwrap(self, wrapped: bytes, template: Template, under: int, mechanism: Mechanism) -> int:
        return self._module.unwrap_key(self._token.session, wrapped, template, under=under, mechanism=mechanism)


_CALLS: Final[Mapping[type[ApplicationKeyCall], Callable[..., Answer]]] = {
    MakeApplicationKey: ApplicationKeyAdmin.make_key,
    GetImportKey: ApplicationKeyAdmin.import_key,
    MaskImportedKey: ApplicationKeyAdmin.mask_imported_key,
    TakeApplicationKey: ApplicationKeyAdmin.take_key,
    DeleteApplicationKey: ApplicationKeyAdmin.delete_key,
    ListApplicationKeys: ApplicationKeyAdmin.list_keys,
}


def _wrapped_and_proof(key: MaskedKey) -> tuple[bytes, bytes]:
    if not key.key_type.is_symmetric:
        return key.wrapped, proof_of(load_public_key(key.key_type, key.public_key))
    if key.public_key or len(key.wrapped) != size_of(key.key_type) + _KEY_WRAP_BYTES + PROOF_BYTES:
        raise KeyNotAccepted(_MISMATCH)
    return key.wrapped[:-PROOF_BYTES], key.wrapped[-PROOF_BYTES:]
