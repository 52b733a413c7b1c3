"""The keys that a member accepted while it was missing a rotation, and that its peers don't have.

The retired CA may have planted them. But they may also be in use: a removed member that still ran can have provided the
second copy. So they are neither served nor destroyed until the officer decides.
"""

from keycluster.cluster.wire.hsm import KEY_NAME_BYTES, HsmCode, HsmRefusal
from keycluster.cluster.wire.hsm_applications import Attributes
from keycluster.cluster.wire.hsm_facts import Fact, FactKind, ObjectFact
from keycluster.node.hsm.facts import KMIP_KEY, KMIP_OBJECT, content_of, has_key, is_news, masking_generation
from keycluster.node.hsm.state.replicated_state import ReplicatedState


def undecided_keys(state: ReplicatedState) -> list[str]:
    """Describes each key that the officer must keep or discard."""
    return [_describe(record, state) for record in _usable(state) if has_key(record)]


async def settle_keys(state: ReplicatedState, *, keep: bool) -> None:
    """Returns the keys to the cluster, or destroys them. Raises `HsmRefusal` if some can't be kept at the moment."""
    settled = list(state.store.set_aside)
    if keep:
        result = await state.learn(_usable(state))
        if failures := result.refused + result.postponed:
            raise HsmRefusal(HsmCode.NOT_READY, f"a key that was set aside can't be kept: {failures[0]}")
    await state.forget_set_aside(settled)


def _usable(state: ReplicatedState) -> list[Fact]:
    """Leaves out keys that have arrived or been deleted since, and exposed material for a key that has new material."""

    def is_replaced(record: Fact) -> bool:
        name = record.name[:KEY_NAME_BYTES]
        if record.kind is not FactKind.KEY or name == KMIP_KEY:  # Only its newest material encrypts.
            return False
        return any(masking_generation(each) > masking_generation(record) for each in state.keys.get(name, {}).values())

    return [each for each in state.store.set_aside.values() if is_news(each, state.store.get) and not is_replaced(each)]


def _describe(record: Fact, state: ReplicatedState) -> str:
    if record.kind is FactKind.KEY:
        name = record.name[:KEY_NAME_BYTES]
        return "the key that encrypts KMIP objects" if name == KMIP_KEY else f"key {name.hex()}"
    if record.kind is FactKind.OBJECT:
        return f"KMIP object {record.name.removeprefix(KMIP_OBJECT).decode(errors='replace')}"
    attributes = state.store.set_aside.get((FactKind.OBJECT_ATTRIBUTES, record.name))
    label = "" if attributes is None else content_of(attributes, Attributes).label
    return f"application object {record.name.hex()}, {label!r} of {content_of(record, ObjectFact).owner!r}"
