"""RSA-OAEP with a label, or with a hash function that the module lacks. SoftHSM 2.6 supports only SHA-1.

The token performs the raw RSA operation, so the private key stays inside. The system's OpenSSL then removes the
padding. That must take constant time (Manger's attack), which Python code can't guarantee, and `cryptography` doesn't
expose this step.
"""

import ctypes
from ctypes import c_char_p, c_int, c_void_p
from functools import cache
from typing import Final

from keycluster.cluster.wire.hsm_mechanisms import Hash
from keycluster.node.hsm.token.interface import MechanismRefused

LIBRARIES: Final = ("libcrypto.so.3", "libcrypto.so.1.1")


def remove_padding(block: bytes, hash_: Hash, label: bytes) -> bytes | None:
    """Returns the message in the result of a raw RSA decryption, or None if the padding is invalid."""
    library, size = _openssl(), len(block)
    digest = library.EVP_get_digestbyname(hash_.encode())
    if not digest:
        raise MechanismRefused(f"neither the module nor the system's OpenSSL supports OAEP with {hash_}")
    message = ctypes.create_string_buffer(size)
    length = library.RSA_padding_check_PKCS1_OAEP_mgf1(
        message, size, block, size, size, label, len(label), digest, digest
    )
    library.ERR_clear_error()
    return message.raw[:length] if length >= 0 else None


@cache
def _openssl() -> ctypes.CDLL:
    for name in LIBRARIES:
        try:
            library = ctypes.CDLL(name)
            check = library.RSA_padding_check_PKCS1_OAEP_mgf1
        except OSError, AttributeError:
            continue
        check.argtypes = (c_void_p, c_int, c_char_p, c_int, c_int, c_char_p, c_int, c_void_p, c_void_p)
        library.EVP_get_digestbyname.argtypes, library.EVP_get_digestbyname.restype = (c_char_p,), c_void_p
        library.ERR_clear_error.restype = None
        return library
    raise MechanismRefused("the module doesn't support these OAEP parameters: install OpenSSL's libcrypto on the node")
