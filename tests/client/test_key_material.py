"""Key material is read from common file formats, and its format is never guessed."""

import base64
import os

import pytest
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
)

from keycluster.client.key_material import BadMaterial, material_of
from keycluster.cluster.key_formats import pkcs8
from keycluster.cluster.key_specs import KEY_SPECS

P256 = ec.generate_private_key(ec.SECP256R1())
P256_PEM = P256.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
LOCKED = BestAvailableEncryption(b"passphrase")


def test_private_keys_in_all_their_forms() -> None:
    """Covers PKCS #8, older forms and OpenSSH's, as PEM and DER, after comments, and in Windows text encodings."""
    for spec, key in (("ECC_NIST_P256", P256), ("RSA_2048", rsa.generate_private_key(65537, 2048))):
        pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()
        for content in (
            pkcs8(key),
            key.private_bytes(Encoding.DER, PrivateFormat.TraditionalOpenSSL, NoEncryption()),
            key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption()),
            key.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption()),
            f"Bag Attributes\n    friendlyName: Schlüssel\n{pem}".encode(),
            f"-----BEGIN EC PARAMETERS-----\nBggqhkjOPQMBBw==\n-----END EC PARAMETERS-----\n{pem}".encode(),
            pem.replace("\n", "\r\n").encode("utf-8-sig"),
            pem.encode("utf-16"),
        ):
            assert material_of(content, KEY_SPECS[spec], None) == pkcs8(key)


def test_bare_secrets_of_curves() -> None:
    """A wallet's scalar in hex, and Ed25519's seed."""
    wallet, edwards = ec.generate_private_key(ec.SECP256K1()), ed25519.Ed25519PrivateKey.generate()
    digits = f"0x{wallet.private_numbers().private_value:064x}\n".encode()
    assert material_of(digits, KEY_SPECS["ECC_SECG_P256K1"], "hex") == pkcs8(wallet)
    assert material_of(edwards.private_bytes_raw(), KEY_SPECS["ECC_NIST_EDWARDS25519"], None) == pkcs8(edwards)


def test_text_is_read_as_the_user_says() -> None:
    """The same 64 digits are two different HMAC keys."""
    secret, spec = os.urandom(32), KEY_SPECS["HMAC_256"]
    digits = secret.hex().encode()
    assert material_of(secret, spec, None) == secret
    assert material_of(digits + b"\r\n", spec, "hex") == secret
    assert material_of(base64.encodebytes(secret), spec, "base64") == secret
    assert material_of(digits, spec, "raw") == digits


@pytest.mark.parametrize(
    ("content", "spec", "encoding", "cause"),
    [
        (b"", "SYMMETRIC_DEFAULT", None, "is empty"),
        (b"\x80" * 33, "SYMMETRIC_DEFAULT", None, "has 32 bytes, but the file has 33"),
        (b"\x80" * 47, "HMAC_384", None, "48 to 128 bytes"),
        (b"ab" * 16, "SYMMETRIC_DEFAULT", None, "is text"),
        (P256_PEM, "HMAC_256", None, "is text"),
        (b"secret words", "HMAC_256", "hex", "not in hex"),
        (b"\x80" * 32, "HMAC_256", "base64", "not in base64"),
        (P256_PEM, "ECC_NIST_P384", None, "is ECC_NIST_P256, but this key's spec is ECC_NIST_P384"),
        (P256_PEM[:80] + P256_PEM[120:], "ECC_NIST_P256", None, "damaged"),
        (pkcs8(P256)[:-1], "ECC_NIST_P256", None, "no private key"),
        (b"\xff" * 32, "ECC_NIST_P256", None, "no private key"),
        (b"00" * 32, "ECC_NIST_P256", "hex", "no private key"),
        (P256.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo), "RSA_2048", None, "public"),
        (P256.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, LOCKED), "ECC_NIST_P256", None, "passphrase"),
        (P256.private_bytes(Encoding.DER, PrivateFormat.PKCS8, LOCKED), "ECC_NIST_P256", None, "passphrase"),
    ],
    ids=lambda value: "file" if isinstance(value, bytes) else None,
)
def test_what_does_not_fit_is_refused_by_its_cause(content: bytes, spec: str, encoding: str | None, cause: str) -> None:
    with pytest.raises(BadMaterial, match=cause):
        material_of(content, KEY_SPECS[spec], encoding)
