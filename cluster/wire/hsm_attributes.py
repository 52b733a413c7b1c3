"""Encodes the PKCS #11 attributes of an HSM key or object that have no field of their own in its record.

They are stored together in `Attributes.extra` (formats.md, "Credentials of an HSM application"). Keycluster's PKCS #11
library writes them. HSM nodes read them too, to enforce restrictions such as CKA_DESTROYABLE.
"""

from typing import Final

import msgspec
from msgspec import Struct, msgpack

from keycluster.cluster.wire.hsm_applications import Attributes
from keycluster.cluster.wire.pkcs11 import CKA

Chosen = dict[int, bool | int | bytes]
"""The values that an application chose, by attribute number."""

RESTRICTIONS: Final[dict[int, bool]] = {
    CKA.DESTROYABLE: False,
    CKA.MODIFIABLE: False,
    CKA.COPYABLE: False,
    CKA.PRIVATE: True,
}
"""Maps each PKCS #11 flag that can restrict an object to its restrictive value, which no update or copy may undo."""


class Extra(Struct, frozen=True, omit_defaults=True):
    """An object's PKCS #11 attributes other than its label and id, stored as MessagePack in `Attributes.extra`.

    Don't add a field to this class. An older HSM node would fail to decode the whole structure, and would stop
    enforcing the object's restrictions. An older PKCS #11 library would skip the new field and use the others, so the
    node and the library would disagree.
    """

    attributes: Chosen = {}
    public_key: Chosen | None = {}
    """The attributes of a pair's public key. None if the application has destroyed that object."""
    is_session_key: bool = False
    """If true, only the process that created the key shows it, and deletes it with its session."""


_decoder: Final = msgpack.Decoder(Extra)


def read_extra(attributes: Attributes) -> Extra:
    """Decodes `attributes.extra`, which holds an object's PKCS #11 attributes other than its label and id.

    Returns the defaults if that field is empty, or is in another program's format.
    """
    try:
        return _decoder.decode(attributes.extra)
    except msgspec.MsgspecError, RecursionError, UnicodeDecodeError:
        return Extra()


def restrictions(chosen: Chosen | None) -> set[int]:
    """Returns the flags that restrict an object, such as a false CKA_DESTROYABLE, among its attributes `chosen`."""
    return {flag for flag, value in RESTRICTIONS.items() if chosen and chosen.get(flag) is value}


def is_private(attributes: Attributes) -> bool:
    return CKA.PRIVATE in restrictions(read_extra(attributes).attributes)


def is_destroyable(attributes: Attributes) -> bool:
    """Whether CKA_DESTROYABLE lets the owner delete the object.

    A key pair is deleted as a whole, so both the public and the private key must be destroyable. A session key is
    always destroyable, because it must be deleted when its session closes.
    """
    extra = read_extra(attributes)
    return extra.is_session_key or CKA.DESTROYABLE not in restrictions(extra.attributes) | restrictions(
        extra.public_key
    )
