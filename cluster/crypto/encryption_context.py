"""The canonical form of an encryption context: the bytes that a blob's key is derived from (security.md, 4).

    pairs u16 ‖ for each pair, ascending by its key's bytes: key length u16 ‖ key ‖ value length u16 ‖ value

Strings are UTF-8 without normalisation or case folding, so a context matches only itself. Each map has exactly
one canonical form, and no two maps share one. An empty map is the same as none.
"""

import struct
from collections.abc import Mapping

# The limit on the canonical form bounds the work of hashing a context. AWS's reference states no limit.
CONTEXT_BYTES_MAX = 8_192
EMPTY_CONTEXT = b"\x00\x00"

_LENGTH = struct.Struct(">H")
_PAIR_OVERHEAD = 2 * _LENGTH.size
_PAIRS_MAX = (CONTEXT_BYTES_MAX - _LENGTH.size) // _PAIR_OVERHEAD  # More pairs can't fit, however short they are.


class ContextInvalid(Exception):
    """The encryption context is too large or is not valid Unicode. The message is meant for the API's caller."""


def canonical_context(context: Mapping[str, str] | None) -> bytes:
    """Returns the canonical form of a context, 2 to 8,192 bytes. Raises `ContextInvalid`."""
    if not context:
        return EMPTY_CONTEXT
    if len(context) > _PAIRS_MAX:
        raise _too_large()
    try:
        pairs = sorted((key.encode(), value.encode()) for key, value in context.items())
    except UnicodeEncodeError:  # A lone surrogate, which JSON can express but UTF-8 can't encode.
        raise ContextInvalid("The encryption context has text that is not valid Unicode.") from None
    parts = [_LENGTH.pack(len(pairs))]
    size = _LENGTH.size
    for key, value in pairs:
        size += _PAIR_OVERHEAD + len(key) + len(value)
        if size > CONTEXT_BYTES_MAX:
            raise _too_large()
        parts += (_LENGTH.pack(len(key)), key, _LENGTH.pack(len(value)), value)
    return b"".join(parts)


def _too_large() -> ContextInvalid:
    return ContextInvalid(f"The encryption context is larger than {CONTEXT_BYTES_MAX} bytes.")
