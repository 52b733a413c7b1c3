"""The updates that a member accepted while it was missing a rotation, and that its peers don't have.

The retired CA may have caused them. But they may also have been acknowledged: a removed member that still ran can have
provided the second copy. So new keys are neither served nor destroyed until the officer decides. Other updates are
undone, and listed so that the officer can repeat them.
"""

from typing import Final

from keycluster.cluster.wire.hsm import KEY_NAME_BYTES, HsmCode, HsmRefusal
from keycluster.cluster.wire.hsm_applications import Attributes
from keycluster.cluster.wire.hsm_facts import Fact, FactKind, ObjectFact
from keycluster.node.hsm.facts import KMIP_KEY, KMIP_OBJECT, content_of, has_key, is_kmip_object
from keycluster.node.hsm.state.replicated_state import ReplicatedState

SET_ASIDE_TEXT: Final = "it has set aside updates from its absence: run `keycluster hsm rotate --resume`"
_UPDATES: Final = {
    FactKind.KEY_DELETED: "the deletion of key",
    FactKind.OBJECT_DELETED: "the deletion of application object",
    FactKind.OBJECT_ATTRIBUTES: "a change of application object",
    FactKind.KEY_SHARE: "a change of a share of application key",
    FactKind.USER: "a change or the deletion of the user",
    FactKind.CRYPTO_USER: "a change or the deletion of the crypto user",
    FactKind.USER_OPTION: "a change of the option",
    FactKind.REVOCATION: "the revocation of",
    FactKind.QUORUM: "a change of the quorum of the",
}


def undecided_updates(state: ReplicatedState) -> list[str]:
    """Describes each key that the officer must keep or discard, and then each update that was undone."""
    records = state.store.set_aside.values()
    keys = [_describe_key(record, state) for record in records if _is_new_key(record, state)]
    undone = [_describe_update(record) for record in records if not _is_new_key(record, state)]
    return [*dict.fromkeys(keys), *(f"undone: {text}" for text in undone if text)]


async def settle_keys(state: ReplicatedState, *, keep: bool) -> None:
    """Returns the keys to the cluster, or destroys them. The member must have all of its peers' records.

    Raises `HsmRefusal` if some can't be kept at the moment, or `TokenError`.
    """
    settled = list(state.store.set_aside)
    if keep:
        result = await state.learn([record for record in state.store.set_aside.values() if _is_new_key(record, state)])
        if failures := result.refused + result.postponed:
            raise HsmRefusal(HsmCode.NOT_READY, f"a key that was set aside can't be kept: {failures[0]}")
    await state.objects.remove_unrecorded([name for kind, name in settled if kind is FactKind.APPLICATION_OBJECT])
    await state.forget_set_aside(settled)


def _is_new_key(record: Fact, state: ReplicatedState) -> bool:
    """An application object is invisible without attributes, so those count as a part of it."""
    is_key = has_key(record) or record.kind is FactKind.OBJECT_ATTRIBUTES
    return is_key and state.store.get(record.kind, record.name) is None


def _describe_key(record: Fact, state: ReplicatedState) -> str:
    if record.kind is FactKind.KEY:
        name = record.name[:KEY_NAME_BYTES]
        return "the key that encrypts KMIP objects" if name == KMIP_KEY else f"key {name.hex()}"
    if record.kind is FactKind.OBJECT:
        return f"KMIP object {record.name.removeprefix(KMIP_OBJECT).decode(errors='replace')}"
    content, attributes = (
        state.store.set_aside.get((kind, record.name)) or state.store.get(kind, record.name)
        for kind in (FactKind.APPLICATION_OBJECT, FactKind.OBJECT_ATTRIBUTES)
    )
    label = "" if attributes is None else content_of(attributes, Attributes).label
    owner = "" if content is None else content_of(content, ObjectFact).owner
    return f"application object {record.name.hex()}, {label!r} of {owner!r}"


def _describe_update(record: Fact) -> str:
    """Returns "" for the records that members write for their own use."""
    if is_kmip_object(record):
        uid = record.name.removeprefix(KMIP_OBJECT).decode(errors="replace")
        return f"a change, revocation or the destruction of KMIP object {uid}"
    if record.kind not in _UPDATES:
        return ""
    if record.kind in (FactKind.KEY_DELETED, FactKind.OBJECT_DELETED, FactKind.OBJECT_ATTRIBUTES, FactKind.KEY_SHARE):
        name, user = record.name[:KEY_NAME_BYTES].hex(), record.name[KEY_NAME_BYTES:].decode(errors="replace")
        return f"{_UPDATES[record.kind]} {name}" + (f" with {user!r}" if user else "")
    return f"{_UPDATES[record.kind]} {record.name.decode(errors='replace')}"
