"""Reads key material from a user's file, wraps and imports it, and encodes public keys.

A key is permanently bound to its material, so the encoding is never guessed: 64 hex digits may encode a 32-byte HMAC
key, or be a 64-byte one. Error messages never quote the file.
"""

import base64
import os
import re
import textwrap
from contextlib import suppress
from typing import Final

from cryptography.exceptions import InternalError, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding, rsa
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.hazmat.primitives.keywrap import aes_key_wrap_with_padding

from keycluster.client.key_client import RegionOperations
from keycluster.cluster.key_formats import CURVES, pkcs8
from keycluster.cluster.key_specs import Family, KeySpec
from keycluster.cluster.wire.operations import ImportKeyMaterialResponse
from keycluster.host.text import read_text

WRAPPING_ALGORITHM: Final = "RSA_AES_KEY_WRAP_SHA_256"  # Supports material of any length.
AES_KEY_BYTES: Final = 32
NEW_MATERIAL: Final = "NEW_KEY_MATERIAL"

_TEXT: Final = re.compile(r"[ -~\t\n]+")
_SAY_ENCODING: Final = "--encoding hex or base64 decodes it; --encoding raw uses its bytes, including any line ending"
type _ReadKey = PrivateKeyTypes | serialization.SSHPrivateKeyTypes

_UNREADABLE: Final = (ValueError, UnsupportedAlgorithm, InternalError)


class BadMaterial(Exception):
    """Key material that can't be imported. `hint` is advice for the command line."""

    def __init__(self, message: str, *, hint: str | None = None) -> None:
        super().__init__(message)
        self.hint = hint


async def import_material(
    client: RegionOperations,
    key_id: str,
    material: bytes,
    *,
    valid_to: float | None,
    is_new: bool = False,
    description: str | None = None,
    wrapping_key_spec: str = "RSA_4096",
    timeout: float | None = None,
) -> ImportKeyMaterialResponse:
    """Wraps the result of `material_of` under a new wrapping key of the region, and imports it.

    `valid_to` has no default, because None makes the material permanent (safety rule 3).
    """
    parameters = await client.get_parameters_for_import(
        key_id=key_id, wrapping_algorithm=WRAPPING_ALGORITHM, wrapping_key_spec=wrapping_key_spec, timeout=timeout
    )
    return await client.import_key_material(
        key_id=key_id,
        import_token=parameters.import_token,
        encrypted_key_material=wrap(material, parameters.public_key),
        expiration_model="KEY_MATERIAL_DOES_NOT_EXPIRE" if valid_to is None else "KEY_MATERIAL_EXPIRES",
        valid_to=valid_to,
        import_type=NEW_MATERIAL if is_new else None,
        key_material_description=description,
    )


def public_key_pem(public_key: bytes) -> bytes:
    """Encodes a DER public key as PEM (RFC 7468, section 13)."""
    body = textwrap.fill(base64.b64encode(public_key).decode(), 64)
    return f"-----BEGIN PUBLIC KEY-----\n{body}\n-----END PUBLIC KEY-----\n".encode()


def material_of(content: bytes, spec: KeySpec, encoding: str | None) -> bytes:
    """Returns the material in the import format: a secret's bytes, or PKCS #8 in DER. Raises BadMaterial."""
    if not content:
        raise BadMaterial("the file is empty")
    text = _text(content)
    if spec.is_pair and text is not None and "-----BEGIN " in text:
        return _fitting(_from_pem(text), spec)
    if encoding is None and text is not None:
        raise BadMaterial("the file is text: specify its encoding", hint=_SAY_ENCODING)
    material = content if encoding in (None, "raw") else _decoded(text, encoding)
    if spec.is_pair:
        return _fitting(_from_bytes(material, spec), spec)
    lengths = spec.material_bytes
    if len(material) not in lengths:
        wanted = f"{lengths[0]}" if len(lengths) == 1 else f"{lengths[0]} to {lengths[-1]}"
        raise BadMaterial(f"a {spec.name} key has {wanted} bytes, but the file has {len(material)}")
    return material


def wrap(material: bytes, wrapping_key: bytes) -> bytes:
    """Encrypts a new AES key under the region's RSA key, and wraps the material under that AES key (RFC 5649)."""
    public_key = serialization.load_der_public_key(wrapping_key)
    if not isinstance(public_key, rsa.RSAPublicKey):
        raise BadMaterial("the region's wrapping key is not an RSA key")
    aes_key = os.urandom(AES_KEY_BYTES)
    oaep = padding.OAEP(padding.MGF1(hashes.SHA256()), hashes.SHA256(), None)
    return public_key.encrypt(aes_key, oaep) + aes_key_wrap_with_padding(aes_key, material)


def _text(content: bytes) -> str | None:
    """Returns the text if the file is printable ASCII, or PEM with comments in any language. Otherwise None."""
    with suppress(ValueError):
        text = read_text(content)
        if "-----BEGIN " in text or _TEXT.fullmatch(text):
            return text
    return None


def _decoded(text: str | None, encoding: str | None) -> bytes:
    if text is not None:
        joined = "".join(text.split())
        with suppress(ValueError):
            if encoding == "hex":
                return bytes.fromhex(joined.removeprefix("0x"))
            return base64.b64decode(joined, validate=True)
    raise BadMaterial(f"the file is not in {encoding}")


def _from_pem(text: str) -> _ReadKey:
    if "PRIVATE KEY-----" not in text:
        raise BadMaterial("the file has no private key: a public key or a certificate can't be imported")
    is_ssh = "OPENSSH PRIVATE KEY" in text
    load = serialization.load_ssh_private_key if is_ssh else serialization.load_pem_private_key
    try:
        return load(text.encode(), None, unsafe_skip_rsa_key_validation=True)  # The region tests the primes.
    except TypeError:
        raise _encrypted() from None
    except _UNREADABLE:
        raise BadMaterial("the file's private key is damaged, or of an unknown type") from None


def _from_bytes(material: bytes, spec: KeySpec) -> PrivateKeyTypes:
    """Parses DER, or a raw elliptic-curve secret as wallets store it."""
    try:
        return serialization.load_der_private_key(material, None, unsafe_skip_rsa_key_validation=True)
    except TypeError:
        raise _encrypted() from None
    except _UNREADABLE:
        pass
    if len(material) == (spec.size + 7) // 8:
        if spec.family is Family.EDWARDS:
            return ed25519.Ed25519PrivateKey.from_private_bytes(material)
        if spec.family is Family.ECC:
            with suppress(ValueError):  # Zero, or not below the curve's order.
                return ec.derive_private_key(int.from_bytes(material), CURVES[spec.name])
    raise BadMaterial(f"the file has no private key of {spec.name}, in PEM or DER")


def _encrypted() -> BadMaterial:
    hint = "without a copy on disk: `openssl pkey -in FILE | keycluster key import KEY /dev/stdin`"
    return BadMaterial("the file's private key is encrypted with a passphrase", hint=hint)


def _fitting(key: _ReadKey, spec: KeySpec) -> bytes:
    found = _spec_name(key)
    if found != spec.name:
        raise BadMaterial(f"the file's key is {found}, but this key's spec is {spec.name}")
    return pkcs8(key)


def _spec_name(key: _ReadKey) -> str:
    if isinstance(key, rsa.RSAPrivateKey):
        return f"RSA_{key.key_size}"
    if isinstance(key, ec.EllipticCurvePrivateKey):
        return next((name for name, curve in CURVES.items() if curve.name == key.curve.name), key.curve.name)
    return "ECC_NIST_EDWARDS25519" if isinstance(key, ed25519.Ed25519PrivateKey) else "another kind"
