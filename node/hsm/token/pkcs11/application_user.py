"""Signs, encrypts, decrypts and derives with crypto users' keys, in the process that loads the PKCS #11 module."""

from collections.abc import Iterable
from typing import Final

from keycluster.cluster.wire.hsm_mechanisms import KeyType, Mechanism
from keycluster.cluster.wire.pkcs11 import CKR, DEVICE_FAULTS, UNSUPPORTED
from keycluster.node.common.pkcs11.module import Pkcs11Error
from keycluster.node.hsm.token.interface import (
    CiphertextRefused,
    KeyOperation,
    MechanismRefused,
    TokenError,
    TokenFailed,
)
from keycluster.node.hsm.token.operation_checks import GCM_REFUSED, OAEP_REFUSED, check_operation
from keycluster.node.hsm.token.pkcs11.application_objects import is_proved
from keycluster.node.hsm.token.pkcs11.application_operations import operate
from keycluster.node.hsm.token.pkcs11.messages import Answer, Operate, Refusal
from keycluster.node.hsm.token.pkcs11.objects import MARK_BYTES, FoundKey, OpenToken, application_label

_BAD_CIPHERTEXT: Final = {
    Mechanism.RSA_OAEP: OAEP_REFUSED,
    Mechanism.RSA_PKCS1_DECRYPT: OAEP_REFUSED,
    Mechanism.AES_GCM_DECRYPT: GCM_REFUSED,
}


class ApplicationKeyUser:
    """Performs cryptographic operations with crypto users' keys in a PKCS #11 token.

    Before a key's first use, this class verifies that the node itself stored the key, which rules out keys planted by
    an attacker. The key's handle is then cached.
    """

    def __init__(self, token: OpenToken) -> None:
        self._token = token
        self._keys: dict[tuple[KeyType, bytes], FoundKey] = {}

    def forget(self, names: Iterable[bytes]) -> None:
        for name in names:
            for key_type in KeyType:
                self._keys.pop((key_type, name), None)
                self._token.forget(application_label(key_type, name))

    def operate_all(self, call: Operate) -> Answer:
        """Returns one result for each operation. Raises `Pkcs11Error` if the token fails."""
        return [self._result(operation) for operation in call.operations]

    def _result(self, operation: KeyOperation) -> bytes | Refusal:
        try:
            key = self._key(operation)
            check_operation(operation.key_type, operation.operation)
            try:
                return self._operate(operation, key)
            except Pkcs11Error as error:
                if error.code not in (CKR.KEY_HANDLE_INVALID, CKR.OBJECT_HANDLE_INVALID):
                    raise
                self.forget([operation.key])  # The object was deleted, but another one may have the same name.
                return self._operate(operation, self._key(operation))
        except TokenError as error:
            return Refusal(type(error).__name__, str(error))

    def _operate(self, operation: KeyOperation, key: FoundKey) -> bytes:
        key_type, mechanism = operation.key_type, operation.operation.mechanism
        try:
            return operate(self._token, key_type, key.handle, operation.operation)
        except Pkcs11Error as error:
            # SoftHSM returns the same error for bad input and for a broken token, so test the key.
            if error.code in DEVICE_FAULTS or not is_proved(self._token, key_type, key.handle, key.id_[:-MARK_BYTES]):
                raise
            if mechanism in _BAD_CIPHERTEXT and error.function == "C_Decrypt":
                raise CiphertextRefused(_BAD_CIPHERTEXT[mechanism]) from None
            if error.code in UNSUPPORTED:
                raise MechanismRefused(f"the module doesn't support {mechanism} with this input ({error})") from None
            raise TokenFailed(f"the token failed to perform {mechanism} ({error})") from None

    def _key(self, operation: KeyOperation) -> FoundKey:
        key = self._keys.get((operation.key_type, operation.key))
        if key is None:
            key = self._keys[operation.key_type, operation.key] = self._find(operation)
        return key

    def _find(self, operation: KeyOperation) -> FoundKey:
        label = application_label(operation.key_type, operation.key)
        for key in self._token.marked(label):
            if is_proved(self._token, operation.key_type, key.handle, key.id_[:-MARK_BYTES]):
                return key
        if self._token.found(label):
            self._token.try_out()
            raise TokenFailed(f"the token's key {operation.key.hex()} isn't the one that the node stored")
        raise operation.missing()
