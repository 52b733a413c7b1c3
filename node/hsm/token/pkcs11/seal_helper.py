"""A helper process that encrypts or decrypts one secret with a key in a PKCS #11 token.

A node runs it if the node's secrets on disk are encrypted with a token's key. That configuration is called a `pkcs11`
seal (node/seals/programs.py).

The ciphertext is nonce 12 ‖ AES-GCM ciphertext ‖ tag 16. Only this process reads the PIN.
"""

import os
from collections.abc import Sequence
from typing import Final

from keycluster.cluster.wire.pkcs11 import CKA, CKK, CKO, CKR, CKU, TokenFlag
from keycluster.node.hsm.token.interface import NONCE_BYTES
from keycluster.node.hsm.token.pkcs11.module import Module, ModuleUnfit, Pkcs11Error
from keycluster.node.hsm.token.pkcs11.objects import labelled_slots
from keycluster.node.hsm.token.pkcs11.structures import Template
from keycluster.node.hsm.token.pkcs11.templates import KEY_BYTES, TENANT_KEY
from keycluster.node.hsm.token.pkcs11.token_files import TokenFiles
from keycluster.node.seals.programs import HelperRequest, HelperResponse, PinRejected, serve_helper
from keycluster.node.seals.sealing import SealError, SealUnavailable
from keycluster.node.system.hardening import harden

AAD: Final = b"keycluster/seal/pkcs11/1"
PIN_BYTES_MAX: Final = 1_024
_PIN_ERRORS: Final = (CKR.PIN_INCORRECT, CKR.PIN_INVALID, CKR.PIN_LEN_RANGE)


def handle(request: HelperRequest) -> HelperResponse:
    pin = _read_pin(request.pin_file)
    try:
        with TokenFiles(request.token).turn():
            module = Module(request.module)
            session = _log_in(module, request.token, pin, is_in_doubt=request.is_pin_in_doubt)
        label = (CKA.LABEL, request.key.encode())
        keys = module.find_objects(session, ((CKA.CLASS, CKO.SECRET_KEY), (CKA.KEY_TYPE, CKK.AES), label))
        if not request.encrypts:
            return HelperResponse(content=_decrypt(module, session, keys, request))
        template: Template = ((CKA.TOKEN, True), label, (CKA.VALUE_LEN, KEY_BYTES), *TENANT_KEY)
        key = keys[0] if keys else module.generate_key(session, template)
        [is_sensitive] = module.attributes(session, key, [CKA.SENSITIVE])
        if not any(is_sensitive or b""):
            raise SealError(f"key {request.key!r} can be read from the token: name a sensitive key, or a new label")
        nonce, ciphertext = module.encrypt(session, key, os.urandom(NONCE_BYTES), request.content, AAD)
    except ModuleUnfit as error:
        raise SealError(str(error)) from None
    except Pkcs11Error as error:
        raise SealUnavailable(f"token {request.token!r}: {error}") from None
    except OSError as error:
        raise SealUnavailable(f"{error.filename}: {error.strerror}") from None
    return HelperResponse(content=nonce + ciphertext)


def _read_pin(path: str) -> bytes:
    try:
        with open(path, "rb") as file:
            pin = file.readline(PIN_BYTES_MAX + 1).rstrip(b"\r\n")
    except OSError as error:
        raise SealError(f"{path}: the PIN file can't be read: {error.strerror}") from None
    if not 0 < len(pin) <= PIN_BYTES_MAX:
        # Not permanent: an editor may be rewriting the file.
        raise SealUnavailable(f"{path}: the first line must be a PIN of 1 to {PIN_BYTES_MAX} bytes")
    return pin


def _log_in(module: Module, token: str, pin: bytes, *, is_in_doubt: bool) -> int:
    slots = labelled_slots(module, token)
    if len(slots) != 1:
        raise SealUnavailable(f"the module has {len(slots) or 'no'} tokens labelled {token!r}")
    flags = module.token_info(slots[0]).flags
    if is_in_doubt and flags & TokenFlag.USER_PIN_COUNT_LOW:
        raise SealUnavailable(f"token {token!r} timed out and counts a wrong PIN: rewrite the PIN file to try again")
    if flags & TokenFlag.USER_PIN_FINAL_TRY:
        raise SealUnavailable(f"one more wrong PIN locks token {token!r}, so none is tried: log in with another tool")
    session = module.open_session(slots[0])
    try:
        module.login(session, CKU.USER, pin)
    except Pkcs11Error as error:
        if error.code in _PIN_ERRORS:
            raise PinRejected from None
        if error.code == CKR.PIN_LOCKED:
            raise SealUnavailable(f"token {token!r} is locked: its security officer must reset the PIN") from None
        raise
    return session


def _decrypt(module: Module, session: int, keys: Sequence[int], request: HelperRequest) -> bytes:
    """Decrypts a node's secret that is protected at rest by a key in the PKCS #11 token.

    Every key in `keys` is tried. Several keys can have the configured label, because nodes that share a token may each
    have generated a key at the same moment.
    """
    reason = f"token {request.token!r} has no AES key labelled {request.key!r}"
    for key in keys:
        try:
            return module.decrypt(session, key, request.content[:NONCE_BYTES], request.content[NONCE_BYTES:], AAD)
        except Pkcs11Error as error:
            # Modules report a wrong key and a device fault with the same codes, so the node keeps trying.
            reason = f"key {request.key!r} isn't the one that sealed this node, or the token failed ({error})"
    raise SealUnavailable(reason)


if __name__ == "__main__":
    harden()
    serve_helper(handle)
