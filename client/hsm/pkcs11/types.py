"""Attribute values, templates and the library's error."""

from keycluster.cluster.wire.pkcs11 import CKR

Value = bool | int | bytes | tuple[int, ...]
"""The value of an attribute."""
Template = dict[int, Value]


class Pkcs11Error(Exception):
    """A failed call. The application gets `code`. A `detail` is also printed, so it must contain no secrets."""

    def __init__(self, code: CKR, detail: str = "") -> None:
        super().__init__(f"CKR_{code.name}: {detail}" if detail else f"CKR_{code.name}")
        self.code = code
        self.detail = detail
