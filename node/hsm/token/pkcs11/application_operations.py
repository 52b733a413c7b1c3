"""Translates operations with crypto users' keys, such as signing and decrypting, into PKCS #11 calls."""

from collections.abc import Callable, Mapping
from typing import Final

from keycluster.cluster.wire.hsm_mechanisms import CBC, CTR, USAGES, KeyType, Mechanism, Operation, Usage
from keycluster.cluster.wire.pkcs11 import CKA, UNSUPPORTED
from keycluster.node.common.pkcs11.module import Pkcs11Error
from keycluster.node.common.pkcs11.structures import Mechanisms
from keycluster.node.hsm.token.interface import CiphertextRefused, MechanismRefused, TokenFailed
from keycluster.node.hsm.token.operation_checks import OAEP_REFUSED, size_of, verify_mac
from keycluster.node.hsm.token.pkcs11.application_templates import READABLE_SECRET
from keycluster.node.hsm.token.pkcs11.oaep import remove_padding
from keycluster.node.hsm.token.pkcs11.objects import OpenToken


def operate(token: OpenToken, key_type: KeyType, key: int, operation: Operation) -> bytes:
    """Performs a cryptographic operation, such as signing, with the PKCS #11 key handle `key`. Returns the output.

    The caller must have validated `operation` with `check_operation`. Raises `Pkcs11Error` or `TokenError`.
    """
    return _OPERATIONS[operation.mechanism](token, size_of(key_type), key, operation)


def _sign_pkcs1(token: OpenToken, _size: int, key: int, operation: Operation) -> bytes:
    return token.module.sign(token.session, key, operation.data, Mechanisms.RSA_PKCS)


def _sign_pss(token: OpenToken, _size: int, key: int, operation: Operation) -> bytes:
    return token.module.sign(token.session, key, operation.data, Mechanisms.pss(operation.hash, operation.salt_bytes))


def _sign_ecdsa(token: OpenToken, size: int, key: int, operation: Operation) -> bytes:
    # ECDSA ignores the rest of a long digest, but some modules reject it.
    return token.module.sign(token.session, key, operation.data[:size], Mechanisms.ECDSA)


def _decrypt_oaep(token: OpenToken, size: int, key: int, operation: Operation) -> bytes:
    module, session = token.module, token.session
    if not operation.aad:  # SoftHSM silently ignores a label.
        try:
            return module.decrypt_rsa(session, key, operation.data, Mechanisms.oaep(operation.hash))
        except Pkcs11Error as error:
            if error.function != "C_DecryptInit" or error.code not in UNSUPPORTED:
                raise
    block = module.decrypt_rsa(session, key, operation.data, Mechanisms.RSA_RAW)
    message = remove_padding(block.rjust(size, b"\0"), operation.hash, operation.aad)
    if message is None:
        raise CiphertextRefused(OAEP_REFUSED)
    return message


def _decrypt_pkcs1(token: OpenToken, _size: int, key: int, operation: Operation) -> bytes:
    return token.module.decrypt_rsa(token.session, key, operation.data, Mechanisms.RSA_PKCS)


def _agree(token: OpenToken, size: int, key: int, operation: Operation) -> bytes:
    template = (*READABLE_SECRET, (CKA.VALUE_LEN, size))
    secret = token.module.derive_key(token.session, key, template, Mechanisms.ecdh(operation.data))
    with token.destroying(secret):
        [value] = token.module.attributes(token.session, secret, (CKA.VALUE,))
    if value is None or len(value) != size:
        raise TokenFailed("the module doesn't return ECDH shared secrets")
    return value


def _encrypt_gcm(token: OpenToken, _size: int, key: int, operation: Operation) -> bytes:
    nonce, ciphertext = token.module.encrypt(token.session, key, operation.nonce, operation.data, operation.aad)
    if nonce != operation.nonce:
        raise MechanismRefused("the module doesn't accept a GCM nonce from the caller")
    return ciphertext


def _decrypt_gcm(token: OpenToken, _size: int, key: int, operation: Operation) -> bytes:
    return token.module.decrypt(token.session, key, operation.nonce, operation.data, operation.aad)


def _run_block_mode(token: OpenToken, _size: int, key: int, operation: Operation) -> bytes:
    mechanism = (Mechanisms.cbc if operation.mechanism in CBC else Mechanisms.ctr)(operation.nonce)
    encrypts = USAGES[operation.mechanism] is Usage.ENCRYPT
    return token.module.run_cipher(token.session, key, operation.data, mechanism, encrypts=encrypts)


def _sign_hmac(token: OpenToken, _size: int, key: int, operation: Operation) -> bytes:
    return token.module.sign(token.session, key, operation.data, Mechanisms.hmac(operation.hash))


def _verify_hmac(token: OpenToken, _size: int, key: int, operation: Operation) -> bytes:
    mechanism = Mechanisms.hmac(operation.hash)
    return verify_mac(operation, lambda message: token.module.sign(token.session, key, message, mechanism))


_OPERATIONS: Final[Mapping[Mechanism, Callable[[OpenToken, int, int, Operation], bytes]]] = {
    Mechanism.RSA_PKCS1: _sign_pkcs1,
    Mechanism.RSA_PSS: _sign_pss,
    Mechanism.ECDSA: _sign_ecdsa,
    Mechanism.RSA_OAEP: _decrypt_oaep,
    Mechanism.ECDH: _agree,
    Mechanism.AES_GCM_ENCRYPT: _encrypt_gcm,
    Mechanism.AES_GCM_DECRYPT: _decrypt_gcm,
    Mechanism.RSA_PKCS1_DECRYPT: _decrypt_pkcs1,
    **dict.fromkeys((*CBC, *CTR), _run_block_mode),
    Mechanism.HMAC_SIGN: _sign_hmac,
    Mechanism.HMAC_VERIFY: _verify_hmac,
}
