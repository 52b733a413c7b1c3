"""Gives every member the masking keys for application keys.

The cluster's first masking key can only unwrap AES keys for custom key stores, so application keys need their own. One
member generates them and pushes them to the others. A member can't request them: otherwise a stolen identity key,
without the token, would be enough to get the masking keys.
"""

from typing import Final

import trio

from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.hsm import Content, Done, HsmCode, HsmRefusal, Spread
from keycluster.cluster.wire.hsm_applications import MaskingState, OfferMaskingKeys, ReadMaskingState, TakeMaskingKeys
from keycluster.node.hsm.state.member_reports import require_version
from keycluster.node.hsm.state.peer_connections import PeerConnections
from keycluster.node.hsm.state.replicated_state import ReplicatedState
from keycluster.node.hsm.token.interface import Token

TRANSFER_S_MAX: Final = 120.0
"""Timeout for a member's token to generate a transport key or import the masking keys."""
FEATURE: Final = "application keys"


class MaskingKeys:
    """Handles `EnableApplications` and the requests that it causes. Methods may raise `HsmRefusal` or `TokenError`."""

    def __init__(self, sharing: ReplicatedState, others: PeerConnections, *, token: Token) -> None:
        self._sharing = sharing
        self._others = others
        self._token = token
        self._enabling = trio.Lock()

    async def require(self) -> None:
        """Raises `HsmRefusal` unless this member may store crypto users and application keys."""
        await require_version(self._sharing, self._others, FEATURE)
        if not await self._token.has_application_masking_keys():
            text = "application keys aren't enabled: the officer must run `keycluster hsm enable-applications`"
            raise HsmRefusal(HsmCode.NOT_ENABLED, text)

    async def enable(self) -> Spread:
        await require_version(self._sharing, self._others, FEATURE)
        async with self._enabling:
            states = await self._others.ask(ReadMaskingState(), MaskingState)
            if not await self._token.has_application_masking_keys():
                self._check_may_generate(states)
                await self._token.make_application_masking_keys()
            enabled = {node for node, state in states.items() if state.is_enabled or await self._push(node)}
        return Spread(tuple(sorted(self._sharing.others().keys() - enabled)))

    def _check_may_generate(self, states: dict[NodeId, MaskingState]) -> None:
        """Prevents two members from generating different masking keys."""
        others = self._sharing.others().keys()
        if silent := sorted(others - states.keys()):
            text = f"every member must be running, but {', '.join(silent)} can't be reached"
            raise HsmRefusal(HsmCode.NOT_ENABLED, text)
        holder = next((node for node, state in states.items() if state.is_enabled), None)
        source = holder or min([self._sharing.me.node, *others])
        if source != self._sharing.me.node:
            raise HsmRefusal(HsmCode.NOT_ENABLED, f"the masking keys must come from {source}")

    async def _push(self, node: NodeId) -> bool:
        offered = await self._others.ask(OfferMaskingKeys(), Content, only=[node], timeout_s=TRANSFER_S_MAX)
        if node not in offered:
            return False
        wrapped = await self._token.wrap_masking_key(offered[node].content)
        return node in await self._others.ask(TakeMaskingKeys(wrapped), Done, only=[node], timeout_s=TRANSFER_S_MAX)

    # Requests from other members.

    async def state(self) -> MaskingState:
        return MaskingState(await self._token.has_application_masking_keys())

    async def make_transport_key(self) -> Content:
        return Content(await self._token.make_transport_key())

    async def take(self, request: TakeMaskingKeys) -> Done:
        await self._token.take_masking_key(request.wrapped)
        return Done()
