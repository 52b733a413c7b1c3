"""Generates key material and wraps it for import, as its owner would."""

import os
from functools import cache
from typing import Any

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding
from cryptography.hazmat.primitives.keywrap import aes_key_wrap_with_padding
from cryptography.hazmat.primitives.serialization import load_der_public_key

from keycluster.cluster.crypto.key_pairs import new_private_key
from keycluster.cluster.key_specs import KEY_SPECS

RSA_AES = "RSA_AES_KEY_WRAP_SHA_256"


@cache
def material_of(spec: str, number: int = 0) -> bytes:
    """Returns key material. Cached per process, because generating RSA keys is slow."""
    known = KEY_SPECS[spec]
    return new_private_key(known) if known.is_pair else os.urandom(known.size // 8)


def wrap(material: bytes, public_key: bytes, algorithm: str = RSA_AES) -> bytes:
    digest = hashes.SHA1() if algorithm.endswith("SHA_1") else hashes.SHA256()
    oaep, key = padding.OAEP(padding.MGF1(digest), digest, None), load_der_public_key(public_key)
    if algorithm.startswith("RSAES_"):
        return key.encrypt(material, oaep)
    aes_key = os.urandom(32)
    return key.encrypt(aes_key, oaep) + aes_key_wrap_with_padding(aes_key, material)


async def prepared_import(client: Any, spec: str, usage: str, material: bytes) -> dict[str, Any]:
    """Creates a key of origin EXTERNAL. Returns the `import_key_material` arguments that import this material."""
    key = (await client.create_key(key_spec=spec, key_usage=usage, origin="EXTERNAL")).key_metadata.key_id
    given = await client.get_parameters_for_import(key_id=key, wrapping_algorithm=RSA_AES, wrapping_key_spec="RSA_2048")
    return {
        "key_id": key,
        "import_token": given.import_token,
        "encrypted_key_material": wrap(material, given.public_key),
        "expiration_model": "KEY_MATERIAL_DOES_NOT_EXPIRE",
    }


async def import_material(client, key_id, material, import_type=None):
    given = await client.get_parameters_for_import(
        key_id=key_id, wrapping_algorithm=RSA_AES, wrapping_key_spec="RSA_2048"
    )
    response = await client.import_key_material(
        key_id=key_id,
        import_token=given.import_token,
        encrypted_key_material=wrap(material, given.public_key, RSA_AES),
        expiration_model="KEY_MATERIAL_DOES_NOT_EXPIRE",
        import_type=import_type,
    )
    return response.key_material_id
