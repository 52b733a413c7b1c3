"""Enforces the PKCS #11 flags that restrict what an owner may do with its object. Each check raises `HsmRefusal`."""

from enum import IntEnum
from typing import Final

from keycluster.cluster.wire.hsm import HsmCode, HsmRefusal
from keycluster.cluster.wire.hsm_allowed_mechanisms import allowed_mechanisms
from keycluster.cluster.wire.hsm_applications import Attributes, CopyKey, ObjectInfo
from keycluster.cluster.wire.hsm_attributes import RESTRICTIONS, Chosen, is_destroyable, read_extra, restrictions
from keycluster.cluster.wire.pkcs11 import CKA
from keycluster.node.hsm.state.objects import RESTRICTION_STEP

STAGES: Final = 4
"""The modulus with which the version of an object's attributes encodes a restriction's progress (`Stage`)."""


class Stage(IntEnum):
    """The progress of replicating a new restriction on an object, such as CKA_MODIFIABLE false, to all HSM nodes.

    The stage is stored in the lowest bits of the version number of the object's attributes. A node advances the stage
    by writing the same attributes again with a higher version.
    """

    PROPOSED = 0
    DELIVERED = 1
    """Every member has received the update that adds the restriction."""
    CONFIRMED = 2
    """No concurrent update can undo the restriction. Later updates that add no restriction inherit this stage."""


def is_confirmed(version: int) -> bool:
    """Whether an update that restricts an object, for example by CKA_MODIFIABLE false, has been fully replicated.

    `version` is the version number of the object's attributes, and encodes the replication progress. If the result is
    true, every HSM node with the object enforces the restriction, and no concurrent update can undo it.
    """
    return version < RESTRICTION_STEP or version % STAGES == Stage.CONFIRMED


def next_version(version: int, *, now_ms: int, is_stepping: bool, stage: Stage) -> int:
    """Returns the version number for the next update of an HSM object's attributes.

    If HSM nodes update an object concurrently, the highest version wins. Versions are based on the time, `now_ms`, so
    the later update normally wins. Set `is_stepping` for an update that must also beat later concurrent ones, such as
    setting CKA_DESTROYABLE to false.
    """
    steps, time = divmod(version, RESTRICTION_STEP)
    time = max(now_ms, time + STAGES)
    # The lowest bits hold `stage`, which says whether the object's newest restriction has reached every HSM node.
    return (steps + is_stepping) * RESTRICTION_STEP + time - time % STAGES + stage


def check_deletion(name: bytes, attributes: Attributes | None) -> None:
    if attributes is not None and not is_destroyable(attributes):
        raise _prohibited(f"{name.hex()} has CKA_DESTROYABLE false: only the officer can delete it, with --force")


def check_update(old: Attributes, new: Attributes) -> None:
    before, after = read_extra(old), read_extra(new)
    own, public = restrictions(before.attributes), restrictions(before.public_key)
    _check_not_loosened(before.attributes, after.attributes)
    if after.attributes.get(CKA.COPYABLE) is True and before.attributes.get(CKA.COPYABLE) is not True:
        raise _prohibited("CKA_COPYABLE can be set only when an object is created")
    if after.is_session_key and not before.is_session_key:
        raise _prohibited("a token object can't become a session object")
    if after.public_key is not None:
        _check_not_loosened(before.public_key, after.public_key)
    elif CKA.DESTROYABLE in public:
        raise _prohibited("the public key has CKA_DESTROYABLE false")
    if before.is_session_key and not after.is_session_key:  # Moving a key to the token counts as copying it.
        if CKA.COPYABLE in own:
            raise _prohibited("the key has CKA_COPYABLE false")
        return
    if CKA.MODIFIABLE in own and (old.label, old.id, before.attributes) != (new.label, new.id, after.attributes):
        raise _prohibited("the object has CKA_MODIFIABLE false")
    is_public_fixed = CKA.MODIFIABLE in public and after.public_key is not None
    if is_public_fixed and _with_names(old, before.public_key) != _with_names(new, after.public_key):
        raise _prohibited("the public key has CKA_MODIFIABLE false")


def protections(attributes: Attributes) -> set[tuple[str, int]]:
    """Returns the PKCS #11 flags that restrict an object or its public key, such as CKA_DESTROYABLE false.

    An update that adds such a flag must reach every member of the cluster.
    """
    extra = read_extra(attributes)
    found = {("own", flag) for flag in restrictions(extra.attributes)}
    found |= {("public key", flag) for flag in restrictions(extra.public_key)}
    # A session key may be deleted, and relabelled on its way to the token.
    return {each for each in found if not (extra.is_session_key and each[1] in (CKA.DESTROYABLE, CKA.MODIFIABLE))}


def check_copy(original: ObjectInfo, copy: CopyKey) -> None:
    """Raises `HsmRefusal` if a key isn't copyable, or if the copy's attributes are more permissive than the original's.

    A missing CKA_COPYABLE counts as false. Release 0.3.0 didn't store that attribute, and always reported it as false.
    """
    if original.key_type is None:
        raise HsmRefusal(HsmCode.INVALID, "this object is not a private or secret key")
    before = read_extra(original.attributes).attributes
    if before.get(CKA.COPYABLE) is not True:
        raise _prohibited("the key has CKA_COPYABLE false")
    _check_not_loosened(before, read_extra(copy.attributes).attributes)
    if copy.usage & ~original.usage:
        raise _prohibited("a copy can't have a usage that the original lacks")
    if not set(copy.mechanisms) <= set(allowed_mechanisms(original.key_type, original.mechanisms)):
        raise _prohibited("a copy can't have a mechanism that the original lacks")


def _check_not_loosened(before: Chosen | None, after: Chosen) -> None:
    if lost := sorted(restrictions(before) - restrictions(after)):
        raise _prohibited(f"CKA_{CKA(lost[0]).name} must stay {str(RESTRICTIONS[lost[0]]).lower()}")


def _with_names(attributes: Attributes, public_key: Chosen | None) -> Chosen:
    """Returns a public key's PKCS #11 attributes, with the private key's label and id as defaults.

    `attributes` belongs to the private key.
    """
    return {CKA.LABEL: attributes.label.encode(), CKA.ID: attributes.id, **(public_key or {})}


def _prohibited(text: str) -> HsmRefusal:
    return HsmRefusal(HsmCode.NOT_ALLOWED, text)
