"""AWS's `KeyMaterialId`, which names one material of a key. It reveals nothing about the material."""

import re
from hashlib import sha256
from typing import Final

MATERIAL_ID_FORM: Final = "64 hexadecimal digits, as `keycluster key rotations` prints them"

_LABEL: Final = b"keycluster/key-material/1"
_PATTERN: Final = re.compile(r"[0-9a-f]{64}")


def material_digest(key_id: str, backing_key_id: bytes) -> bytes:
    """Returns the 32 bytes of the `KeyMaterialId` of a backing key, or of a material that HSMs name."""
    return sha256(_LABEL + key_id.encode() + backing_key_id).digest()


def is_material_id(text: str) -> bool:
    return _PATTERN.fullmatch(text) is not None
