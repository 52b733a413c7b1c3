"""Compares a node's keyring with the generations that its applied state names."""

from contextlib import suppress

from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.environment import Entropy, WrapKeyPair
from keycluster.cluster.schema.records import StateReader, load_wrap
from keycluster.cluster.schema.rotation import load_generations
from keycluster.node.identity.sealing import NodeSecrets, SealError, unwrap_generation


def lacking(keyring: Keyring, state: StateReader) -> list[int]:
    """The generations that are in use, and not in the keyring."""
    return [generation.number for generation in load_generations(state) if generation.number not in keyring]


def follow_state(keyring: Keyring, state: StateReader, secrets: NodeSecrets, entropy: Entropy) -> None:
    """Adds the generations that the state has wrapped to this node, and has the keyring seal under the active one."""
    key_pair = WrapKeyPair(secrets.hybrid_private, secrets.hybrid_public)
    for number in lacking(keyring, state):
        wrap = load_wrap(state, number, secrets.node)
        if wrap is not None and key_pair.private:
            with suppress(SealError):  # As without a wrap: another member has to be asked.
                keyring.add(
                    number, unwrap_generation(secrets, number, wrap.wrapped, key_pair=key_pair, entropy=entropy)
                )
    in_use = load_generations(state)
    if in_use and in_use[-1].number in keyring:
        keyring.newest = in_use[-1].number
