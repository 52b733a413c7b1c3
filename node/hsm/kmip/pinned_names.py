"""Keeps a name on its key, for systems that store only the name with their data.

Ceph looks its key up by name for each read, and doesn't authenticate the ciphertext. If ReKey moved the name to another
key, Ceph would return wrong bytes without an error. So the names of an object with the attribute `PIN` never change,
and no other object gets them, even after this one is destroyed.

`PIN` is a custom attribute, so a member of any release stores it, and enforces it once it is upgraded.
"""

from collections.abc import Iterable
from typing import Final

from keycluster.node.hsm.kmip.attributes import Attribute, Name, attribute
from keycluster.node.hsm.kmip.fields import KmipRefusal
from keycluster.node.hsm.kmip.spec import ResultReason, Tag
from keycluster.node.hsm.kmip.ttlv import text

PIN: Final = attribute("x-keycluster-name", text(Tag.ATTRIBUTE_VALUE, "pinned"))
"""The value is a text, because PyKMIP can't parse a custom attribute of another type."""


def is_pinned(attributes: Iterable[Attribute]) -> bool:
    return any(each.name == PIN.name for each in attributes)


def check_names_stay(before: tuple[Attribute, ...], after: tuple[Attribute, ...]) -> None:
    """Raises `KmipRefusal` if an update of an object's attributes would change its pinned names, or unpin them."""
    if is_pinned(before) and _fixed(before) != _fixed(after):
        message = "the key's name is pinned, because a system finds its key by that name: create a key with a new name"
        raise KmipRefusal(ResultReason.PERMISSION_DENIED, message)


def _fixed(attributes: Iterable[Attribute]) -> set[Attribute]:
    return {each for each in attributes if each.name in (Name.NAME, PIN.name)}
