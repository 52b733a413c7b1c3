"""Lets a member fetch domain keys from its peers when its own state has no wrapped copy for it.

This is needed by a node that joined while a generation was being created, and by one that was offline: it can't verify
the snapshot that contains its wrapped copy. The peer stream authenticates both sides by their pinned keys.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

import trio

from keycluster.cluster.consensus.peer_messages import DomainKeysAnswer, DomainKeysAsk, PeerMessage
from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.environment import Entropy, WrapError, WrapKeyPair
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.members import MemberState, load_member
from keycluster.cluster.schema.region.records import load_region
from keycluster.cluster.types import NodeId
from keycluster.node.common.seals.sealing import SealedFile, SealError, unwrap_generation, wrap_info

ANSWER_S_MAX: Final = 2.0


@dataclass(slots=True, repr=False)
class _Question:
    peer: NodeId
    key_pair: WrapKeyPair
    answered: trio.Event = field(default_factory=trio.Event)
    keys: dict[int, bytes] = field(default_factory=dict)


class DomainKeyExchange:
    """Requests domain keys from peers and responds to their requests."""

    def __init__(
        self,
        *,
        keyring: Keyring,
        view: StateReader,
        sealed_file: SealedFile,
        entropy: Entropy,
        send: Callable[[NodeId, PeerMessage], bool],
    ) -> None:
        self._keyring = keyring
        self._view = view
        self._sealed_file = sealed_file
        self._entropy = entropy
        self._send = send
        self._question: _Question | None = None

    async def ask(self, peer: NodeId) -> dict[int, bytes]:
        """Returns the generations that the peer has and this node lacks; empty on a timeout.

        Don't call concurrently.
        """
        question = self._question = _Question(peer, self._entropy.new_wrap_key_pair(hybrid=True))
        if self._send(peer, DomainKeysAsk(self._keyring.generations, question.key_pair.public)):
            with trio.move_on_after(ANSWER_S_MAX):
                await question.answered.wait()
        self._question = None
        return question.keys

    def take_answer(self, sender: NodeId, answer: DomainKeysAnswer) -> None:
        question, secrets = self._question, self._sealed_file.secrets
        if question is None or sender != question.peer:
            return
        with suppress(SealError):  # A late response to an earlier request doesn't unwrap.
            question.keys = {
                number: unwrap_generation(secrets, number, wrapped, key_pair=question.key_pair, entropy=self._entropy)
                for number, wrapped in answer.wraps
            }
            question.answered.set()

    def answer(self, sender: NodeId, ask: DomainKeysAsk) -> None:
        """Sends a peer the generations that it lacks.

        Omits any that are newer than this node's state, because the peer may have been removed in the meantime.
        """
        member, region = load_member(self._view, sender), load_region(self._view)
        if member is None or member.state is MemberState.REMOVED or region is None:
            self._send(sender, DomainKeysAnswer(()))
            return
        with suppress(WrapError):
            wraps = tuple(
                (number, self._entropy.wrap(key, to=ask.public_key, info=wrap_info(region.region, number, sender)))
                for number, key in self._keyring.export()
                if number <= region.generation and number not in ask.held
            )
            self._send(sender, DomainKeysAnswer(wraps))
