"""A helper process that encrypts or decrypts one secret with a key in a PKCS #11 token.

A node runs it if the node's secrets on disk are encrypted with a token's key. That configuration is called a `pkcs11`
seal (`programs.py`). Only this process reads the PIN.

If the token's AES-GCM works, the ciphertext is nonce 12 ‖ AES-GCM ciphertext ‖ tag 16. Otherwise the token encrypts a
fresh data key, which encrypts the secret in software and authenticates all preceding bytes:

    CBC_MAGIC 16 ‖ IV 16 ‖ AES-CBC of the data key 32 ‖ AES-GCM ciphertext ‖ tag 16
"""

import os
import struct
from collections.abc import Sequence
from contextlib import closing
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from keycluster.cluster.wire.hsm_mechanisms import AES_BLOCK_BYTES, GCM_NONCE_BYTES
from keycluster.cluster.wire.pkcs11 import CKA, CKR, DEVICE_FAULTS
from keycluster.node.common.pkcs11.attributes import ENCRYPTION_KEY, KEY_BYTES
from keycluster.node.common.pkcs11.module import ModuleUnfit, Pkcs11Error
from keycluster.node.common.pkcs11.structures import Template
from keycluster.node.common.pkcs11.user_session import PinUnreadable, SessionError, UserSession, WrongPin
from keycluster.node.common.seals.programs import HelperRequest, HelperResponse, PinRejected, serve_helper
from keycluster.node.common.seals.sealing import FIXED_NONCE, SealError, SealUnavailable
from keycluster.node.common.system.hardening import harden

AAD: Final = b"keycluster/seal/pkcs11/1"
CBC_MAGIC: Final = b"keycluster/cbc/1"
_CBC_HEADER: Final = struct.Struct(f"{len(CBC_MAGIC)}s{AES_BLOCK_BYTES}s{KEY_BYTES}s")


def handle(request: HelperRequest) -> HelperResponse:
    try:
        session = UserSession(request.module, request.token, request.pin_file, is_pin_in_doubt=request.is_pin_in_doubt)
        with closing(session):
            return HelperResponse(content=_run(session, request))
    except WrongPin as error:
        raise PinRejected(str(error)) from None
    except (ModuleUnfit, PinUnreadable) as error:
        raise SealError(str(error)) from None
    except SessionError as error:
        raise SealUnavailable(str(error)) from None
    except Pkcs11Error as error:
        raise SealUnavailable(f"token {request.token!r}: {error}") from None


def _run(session: UserSession, request: HelperRequest) -> bytes:
    keys = session.find_keys(request.key)
    if not request.encrypts:
        return _decrypt_with_any(session, keys, request)
    key = keys[0] if keys else _generate_key(session, request.key)
    if session.reveals(key):
        raise SealError(f"key {request.key!r} can be read from the token: name a sensitive key, or a new label")
    return _encrypt_gcm(session, key, request.content) or _encrypt_cbc(session, key, request.content)


def _generate_key(session: UserSession, label: str) -> int:
    template: Template = ((CKA.TOKEN, True), (CKA.LABEL, label.encode()), (CKA.VALUE_LEN, KEY_BYTES), *ENCRYPTION_KEY)
    try:
        return session.module.generate_key(session.handle, template)
    except Pkcs11Error as error:
        raise SealUnavailable(
            f"token {session.token!r} has no AES key labelled {label!r}, and didn't generate one ({error}): "
            "create it with the vendor's tools"
        ) from None


def _encrypt_gcm(session: UserSession, key: int, secret: bytes) -> bytes | None:
    """Returns None unless a round trip works. Some tokens list AES-GCM, but have their own convention for nonces."""
    try:
        ciphertext = b"".join(session.module.encrypt(session.handle, key, os.urandom(GCM_NONCE_BYTES), secret, AAD))
        return ciphertext if _decrypt(session, key, ciphertext) == secret else None
    except Pkcs11Error as error:
        if error.code in DEVICE_FAULTS:  # A passing fault must not select a format that older releases can't open.
            raise
        # This code, from a token that appends its nonce, leaves the session's operation active. After any other, a new
        # session would only harm: NetHSM's module keeps the login in each session.
        if error.code == CKR.BUFFER_TOO_SMALL:
            session.replace_handle()
        return None


def _encrypt_cbc(session: UserSession, key: int, secret: bytes) -> bytes:
    iv, data_key = os.urandom(AES_BLOCK_BYTES), os.urandom(KEY_BYTES)
    header = _CBC_HEADER.pack(CBC_MAGIC, iv, session.cbc(key, iv, data_key, encrypts=True))
    return header + AESGCM(data_key).encrypt(FIXED_NONCE, secret, header)  # A data key encrypts only once.


def _decrypt(session: UserSession, key: int, content: bytes) -> bytes:
    header, rest = content[: _CBC_HEADER.size], content[_CBC_HEADER.size :]
    if not (rest and header.startswith(CBC_MAGIC)):
        return session.module.decrypt(session.handle, key, content[:GCM_NONCE_BYTES], content[GCM_NONCE_BYTES:], AAD)
    _, iv, encrypted_key = _CBC_HEADER.unpack(header)
    return AESGCM(session.cbc(key, iv, encrypted_key, encrypts=False)).decrypt(FIXED_NONCE, rest, header)


def _decrypt_with_any(session: UserSession, keys: Sequence[int], request: HelperRequest) -> bytes:
    """Tries every key with the label: nodes that share a token may each have generated one at the same moment."""
    reason = f"token {request.token!r} has no AES key labelled {request.key!r}"
    for key in keys:
        try:
            return _decrypt(session, key, request.content)
        except (Pkcs11Error, InvalidTag) as error:
            # A wrong key and a device fault give the same errors, so the node keeps trying.
            cause = str(error) or "wrong authentication tag"
            reason = f"key {request.key!r} isn't the one that sealed this node, or the token failed ({cause})"
    raise SealUnavailable(reason)


if __name__ == "__main__":
    harden()
    serve_helper(handle)
