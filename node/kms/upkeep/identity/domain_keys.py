"""Keeps a node's keyring in step with the domain key generations in its applied state."""

from contextlib import suppress

from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.environment import Entropy, WrapKeyPair
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.rotation import load_generations, load_wrap
from keycluster.node.common.seals.sealing import NodeSecrets, SealError, unwrap_generation


def lacking(keyring: Keyring, state: StateReader) -> list[int]:
    """Returns the numbers of the generations that the state uses but the keyring doesn't hold."""
    return [generation.number for generation in load_generations(state) if generation.number not in keyring]


def follow_state(keyring: Keyring, state: StateReader, secrets: NodeSecrets, entropy: Entropy) -> None:
    """Adds the generations that the state holds wrapped for this node, and selects the active one for sealing."""
    key_pair = WrapKeyPair(secrets.hybrid_private, secrets.hybrid_public)
    for number in lacking(keyring, state):
        wrap = load_wrap(state, number, secrets.node)
        if wrap is not None and key_pair.private:
            with suppress(SealError):  # Treat it as a missing wrap: another member has to supply the key.
                keyring.add(
                    number, unwrap_generation(secrets, number, wrap.wrapped, key_pair=key_pair, entropy=entropy)
                )
    in_use = load_generations(state)
    if in_use and in_use[-1].number in keyring:
        keyring.newest = in_use[-1].number
