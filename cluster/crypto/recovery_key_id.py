"""The id of a region's or an HSM cluster's recovery key."""

from hashlib import sha256
from typing import Final

RECOVERY_KEY_ID_BYTES: Final = 8


def recovery_key_id(public_key: bytes) -> str:
    """The 16 hexadecimal digits by which shares, backups and `status` name a recovery key."""
    return sha256(public_key).digest()[:RECOVERY_KEY_ID_BYTES].hex()
