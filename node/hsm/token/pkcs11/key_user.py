"""Encrypts and decrypts with custom key stores' AES keys, in one of an HSM node's PKCS #11 worker processes."""

import os
from collections.abc import Iterable

from keycluster.cluster.wire.pkcs11 import CKR
from keycluster.node.common.pkcs11.module import Pkcs11Error
from keycluster.node.hsm.token.interface import NONCE_BYTES, TAG_BYTES, CiphertextRefused, TokenError, TokenFailed, Use
from keycluster.node.hsm.token.pkcs11.messages import Answer, Refusal, UseKeys
from keycluster.node.hsm.token.pkcs11.objects import OpenToken, TenantKey


class KeyUser:
    """Encrypts and decrypts with the AES keys in a PKCS #11 token.

    Before a key's first use, this class verifies that the node itself stored the key, which rules out keys planted by
    an attacker. The key's handle is then cached.
    """

    def __init__(self, token: OpenToken) -> None:
        self._token = token
        self._keys: dict[bytes, TenantKey] = {}

    def forget(self, names: Iterable[bytes]) -> None:
        for name in names:
            self._keys.pop(name, None)
            self._token.forget(name.hex())

    def use_all(self, call: UseKeys) -> Answer:
        """Performs the encryptions and decryptions, with one result each. Raises `Pkcs11Error` if the token fails."""
        return [self._answer(use) for use in call.uses]

    def _answer(self, use: Use) -> bytes | Refusal:
        try:
            try:
                return self._use(use)
            except Pkcs11Error as error:
                if error.code not in (CKR.KEY_HANDLE_INVALID, CKR.OBJECT_HANDLE_INVALID):
                    raise
                self.forget([use.key])  # The object was deleted, but another one may have the same name.
                return self._use(use)
        except TokenError as error:
            return Refusal(type(error).__name__, str(error))

    def _use(self, use: Use) -> bytes:
        token, key = self._token, self._key(use.key)
        nonce, sealed = use.content[:NONCE_BYTES], use.content[NONCE_BYTES:]
        if not use.encrypts and len(sealed) < TAG_BYTES:
            raise CiphertextRefused("the ciphertext is too short")
        try:
            if use.encrypts:
                fresh = os.urandom(NONCE_BYTES)
                return b"".join(token.module.encrypt(token.session, key.handle, fresh, use.content, use.aad))
            return token.module.decrypt(token.session, key.handle, nonce, sealed, use.aad)
        except Pkcs11Error as error:
            if not token.is_proved(key.handle, key.proof):
                raise
            if use.encrypts:
                raise TokenFailed(f"the token failed to encrypt ({error})") from None
            raise CiphertextRefused("the ciphertext doesn't verify") from None

    def _key(self, name: bytes) -> TenantKey:
        key = self._keys.get(name)
        if key is None:
            key = self._keys[name] = self._token.tenant_key(name)
        return key
