"""Recognises multi-Region keys, and names their related keys in other regions.

Related keys have ARNs that differ only in the region. The AWS Encryption SDK matches them the same way. A region
accepts only its own ARNs, so code that stores an ARN passes it through `related_key` before it uses it.
"""

import re
from typing import Final

from keycluster.cluster.wire.key_ids import MULTI_REGION_PREFIX, is_multi_region

_ARN: Final = re.compile(r"(?P<head>arn:[^:]+:kms:)(?P<region>[^:]+)(?P<tail>:[^:]+:(?P<resource>key/[^:]+|alias/.+))")
_BLOB_START: Final = b"\x01\x01\x01"  # Version, suite and kind of key id (docs/internals/formats.md, "Blob").
_BLOB_ID_END: Final = len(_BLOB_START) + 16


def is_alias(key: str) -> bool:
    return _resource(key).startswith("alias/")


def multi_region_id(key: str) -> str | None:
    """Returns the id of the multi-Region key that an id or ARN names, or None for other keys and for aliases."""
    key_id = _resource(key).removeprefix("key/")
    return key_id if is_multi_region(key_id) else None


def multi_region_id_in(blob: bytes) -> str | None:
    """Returns the unauthenticated id of the multi-Region key that a symmetric ciphertext names, if it names one."""
    if len(blob) < _BLOB_ID_END or blob[: len(_BLOB_START)] != _BLOB_START:
        return None
    return MULTI_REGION_PREFIX + blob[len(_BLOB_START) : _BLOB_ID_END].hex()


def region_of(key: str) -> str | None:
    """Returns the region of a key ARN or alias ARN, or None for an id or an alias name."""
    parts = _ARN.fullmatch(key)
    return None if parts is None else parts["region"]


def in_region(key: str, *, region: str) -> str:
    """Replaces the region of a key ARN or alias ARN. An id or an alias name is returned unchanged."""
    parts = _ARN.fullmatch(key)
    return key if parts is None else f"{parts['head']}{region}{parts['tail']}"


def related_key(key: str, *, region: str) -> str:
    """Returns the ARN in `region` for a multi-Region key's ARN. Other names are unchanged, as all are for region ""."""
    return in_region(key, region=region) if region and multi_region_id(key) else key


def are_related(one: str, other: str) -> bool:
    """Whether both are ARNs of the same multi-Region key, in any regions."""
    region = region_of(other)
    return region is not None and multi_region_id(one) is not None and in_region(one, region=region) == other


def _resource(key: str) -> str:
    parts = _ARN.fullmatch(key)
    return key if parts is None else parts["resource"]
