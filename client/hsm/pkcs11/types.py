"""Types shared across the PKCS #11 library: attribute values, attribute templates and the exception `Pkcs11Error`."""

from collections.abc import Generator

from keycluster.cluster.wire.hsm_applications import UseKey
from keycluster.cluster.wire.pkcs11 import CKR

Value = bool | int | bytes | tuple[int, ...]
"""The value of an attribute."""
Template = dict[int, Value]
type Steps[T] = Generator[UseKey, bytes, T]
"""A computation that yields each request to an HSM, and is resumed with its result or its error."""


class Pkcs11Error(Exception):
    """The failure of a PKCS #11 call, for which the application gets the return value `code`.

    The optional message `detail` is printed, so it must contain no secrets.
    """

    def __init__(self, code: CKR, detail: str = "") -> None:
        super().__init__(f"CKR_{code.name}: {detail}" if detail else f"CKR_{code.name}")
        self.code = code
        self.detail = detail
