"""The base class of this package's requests and responses, and the redaction of their secret fields."""

import re
from typing import Any, Final, override

from msgspec import Struct
from msgspec.structs import astuple, replace

UnixSeconds = float  # Seconds since 1970-01-01 UTC, as AWS's JSON protocol sends times.

SECRET_TEXTS: Final = frozenset(
    {
        "bearer_token",
        "certificate_proof",
        "key_store_password",
        "raw_secret_access_key",
        "secret_access_key",
        "session_token",
        "web_identity_token",
    }
)
"""The names of fields that are secret. They never appear in errors, logs or hashes."""
GRANT_TOKENS: Final = frozenset({"grant_token", "grant_tokens"})
"""Fields that no error, log or audit record quotes. Unlike secrets they count in the hash of a request's parameters."""
_GRANT_TOKEN: Final = re.compile(r"(?<![\w-])AT[\w-]{128}(?![\w-])", re.ASCII)
"""Matches a grant token in a string (`schema/keys/grant_tokens.py`)."""


class Shape(Struct, frozen=True, omit_defaults=True, rename="pascal"):
    """The base class of all requests, responses and nested structures. It is immutable and omits absent fields.

    Its `repr` shows only the length of bytes fields, because they include plaintexts, data keys and random bytes.
    """

    __rich_repr__ = None  # type: ignore[assignment]  # With msgspec's, rich and structlog would bypass `__repr__`.

    @override
    def __repr__(self) -> str:
        members = ((name, getattr(self, name)) for name in self.__struct_fields__)
        shown = (f"{name}={_shown(name, value)}" for name, value in members if value is not None)
        return f"{type(self).__name__}({', '.join(shown)})"


def without_secrets(shape: Any) -> Any:
    """Returns a request or response with its secret fields set to None, recursively. Other values are unchanged."""
    if not isinstance(shape, Shape):
        return shape
    changed: dict[str, Any] = {}
    for name, value in zip(shape.__struct_fields__, astuple(shape), strict=True):
        if value is not None and name in SECRET_TEXTS:
            changed[name] = None
        elif isinstance(value, Shape) and (kept := without_secrets(value)) is not value:
            changed[name] = kept
    return replace(shape, **changed) if changed else shape


def without_grant_tokens(text: str) -> str:
    """Redacts tokens that a caller has put into the wrong field, such as GrantId."""
    return _GRANT_TOKEN.sub("<grant token>", text)


def _shown(name: str, value: object) -> str:
    if name in SECRET_TEXTS or name in GRANT_TOKENS:
        return "<secret>"
    return f"<{len(value)} bytes>" if isinstance(value, bytes) else repr(value)
