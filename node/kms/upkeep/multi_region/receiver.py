"""Applies a linked region's messages about multi-Region keys, and responds to its requests.

Key material is re-encrypted between its stored form and its form in transit, and is in plaintext only in memory.
"""

from collections.abc import Iterator, Sequence
from functools import partial
from math import inf
from typing import Final

import msgspec
import trio

from keycluster.cluster.crypto.hierarchy import GenerationUnknown, Keyring
from keycluster.cluster.crypto.token import TokenInvalid, open_backing_key
from keycluster.cluster.environment import Entropy
from keycluster.cluster.schema.commands import COMMAND_BYTES_MAX, encode_command, region_caller
from keycluster.cluster.schema.keys.records import BackingKey, KeyRecord, Refusal
from keycluster.cluster.schema.multi_region.reports import SharedMaterial
from keycluster.cluster.state_machine.multi_region.reports import TEXT_CHARACTERS_MAX
from keycluster.cluster.state_machine.multi_region.settle import shared_of
from keycluster.cluster.state_machine.sealed_rows import token_meta
from keycluster.cluster.state_machine.voiding import VOID
from keycluster.cluster.types import LogIndex, NodeId
from keycluster.cluster.wire.errors import (
    DependencyTimeoutException,
    KmsError,
    KMSInternalException,
    ValidationException,
)
from keycluster.node.common.concurrency.pacing import paced_response
from keycluster.node.kms.upkeep.consensus.interface import ServerConsensus
from keycluster.node.kms.upkeep.consensus.proposing import PROPOSAL_S
from keycluster.node.kms.upkeep.identity.backing_keys import key_token
from keycluster.node.kms.upkeep.links.keys import OpenLink
from keycluster.node.kms.upkeep.multi_region import messages
from keycluster.node.kms.upkeep.multi_region.comparison import differences
from keycluster.node.kms.upkeep.multi_region.messages import Compare, Exchange, KeyMessage, ListKeys

WRITES_A_SECOND: Final = 500
"""The rate limit on the commands that one linked region causes, for each process and direction."""
WRITE_BYTES: Final = 4_096
"""The size of a message that counts as one more command against the rate limit."""
BURST_S: Final = 1.0


class KeyReceiver:
    """Merges a linked region's updates of multi-Region keys into this region's state.

    It runs on any node, and forwards the resulting Raft proposals to the leader.
    """

    def __init__(self, *, node: NodeId, consensus: ServerConsensus, keyring: Keyring, entropy: Entropy) -> None:
        self._caller = region_caller(node)
        self._consensus = consensus
        self._keyring = keyring
        self._entropy = entropy
        self._busy_until: dict[str, float] = {}  # By region: when its rate limit will have covered its commands so far.

    async def respond(self, link: OpenLink, payload: bytes) -> bytes:
        """Handles one request from a linked region, and returns the encoded response. Raises KmsError."""
        request, view = messages.decode(payload), self._consensus.view
        if isinstance(request, ListKeys):
            listed = await paced_response(partial(messages.key_list, view, link.record, link.peer, request.after))
            return messages.encode(listed)
        if isinstance(request, Compare):
            return messages.encode(await paced_response(partial(differences, view, link.record, link.peer, request)))
        if not isinstance(request, Exchange) or any(one.materials or one.refusal for one in request.keys):
            raise ValidationException("The message about multi-Region keys is not a request")
        errors = await self.merge(link, request.keys, [LogIndex(0)] * len(request.keys))
        for error in errors:
            if error is not None and error.retryable and error.message != VOID.error_message:
                raise error
        if not self._consensus.may_serve():  # A stale state could report a new replica as deleted.
            raise DependencyTimeoutException("This node has no lease.")
        return messages.encode(messages.batch(self._responses(link, request.keys, errors)))

    async def merge(
        self, link: OpenLink, keys: Sequence[KeyMessage], acknowledged: Sequence[LogIndex]
    ) -> list[KmsError | None]:
        """Merges a linked region's messages about keys into this region's state, with concurrent Raft proposals.

        Returns, for each message, its error or None if it was applied.
        """
        errors: list[KmsError | None] = [DependencyTimeoutException("The command timed out.")] * len(keys)

        async def merge_one(place: int) -> None:
            try:
                errors[place] = await self._propose(link, keys[place], acknowledged[place])
            except KmsError as error:
                errors[place] = error

        await self._limit_rate(link.region, keys)
        with trio.move_on_after(PROPOSAL_S):
            async with trio.open_nursery() as nursery:
                for place in range(len(keys)):
                    nursery.start_soon(merge_one, place)
                    await trio.lowlevel.checkpoint()  # Unwrapping takes time, and the order must be reproducible.
        return errors

    async def _limit_rate(self, region: str, keys: Sequence[KeyMessage]) -> None:
        """Waits until the rate limit for incoming messages from `region` allows these messages about keys.

        Only a few requests can wait here: a linked region has few connections, and each connection carries one request
        at a time.
        """
        while (free_at := self._busy_until.get(region, -inf) - BURST_S) > trio.current_time():  # noqa: ASYNC110
            await trio.sleep_until(free_at)
        cost = sum(1 + len(messages.encode(one)) // WRITE_BYTES for one in keys)
        self._busy_until[region] = max(self._busy_until.get(region, -inf), trio.current_time()) + cost / WRITES_A_SECOND

    async def _propose(self, link: OpenLink, message: KeyMessage, acknowledges: LogIndex) -> KmsError | None:
        link.check_account(message.account)
        if message.report is not None and message.report.roster is None:
            raise ValidationException(
                f"Region {link.region} is in a version that can't replicate keys with {link.own_region}: upgrade all "
                "its nodes, without hold_version."
            )
        body = messages.command_for(
            self._consensus.view,
            link.region,
            link.peer,
            message,
            seal=partial(self._seal, link),
            acknowledges=acknowledges,
        )
        command = encode_command(body, self._caller)
        if len(command) > COMMAND_BYTES_MAX:
            raise ValidationException("The report of a multi-Region key is too large")
        return (await self._consensus.propose(command)).error()

    def _responses(
        self, link: OpenLink, requests: Sequence[KeyMessage], errors: Sequence[KmsError | None]
    ) -> Iterator[KeyMessage]:
        view, wrap, left = self._consensus.view, partial(self._wrap, link), messages.MATERIALS_PER_RESPONSE
        for request, error in zip(requests, errors, strict=True):
            if error is None:
                response = messages.response_to(view, link.region, link.peer, request, wrap=wrap, limit=max(left, 1))
                left -= len(response.materials)
                yield response
            else:
                refusal = Refusal(link.own_region, error.code, error.message[:TEXT_CHARACTERS_MAX])
                yield KeyMessage(request.account, request.key_id, refusal=refusal)

    def _wrap(self, link: OpenLink, key: KeyRecord, backing: BackingKey) -> bytes:
        try:
            material = open_backing_key(self._keyring, backing.token, token_meta(key, backing.id))
        except (GenerationUnknown, TokenInvalid) as error:
            raise KMSInternalException("This node can't unseal key material.", detail=str(error)) from None
        return link.wrap(material, account=key.account, binding=_binding(key, backing.id))

    def _seal(self, link: OpenLink, key: KeyRecord, shared: SharedMaterial) -> bytes:
        material = link.unwrap(shared.secret, account=key.account, binding=_binding(key, shared.id))
        try:
            return key_token(material, token_meta(key, shared.id), self._keyring, self._keyring.newest, self._entropy)
        except ValueError:
            raise ValidationException(f"Key material from region {link.region} doesn't fit its key") from None


def _binding(key: KeyRecord, backing_key_id: bytes) -> bytes:
    lineage = shared_of(key).lineage
    return msgspec.msgpack.encode((key.key_id, lineage, backing_key_id, key.spec, key.usage, key.origin))
