"""The officer's connection to an HSM node, which collects M-of-N approvals for the requests that need them."""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import override

import msgspec
import trio

from keycluster.cluster.crypto.approvals import ApprovalFailed, quorums_of, shortfall
from keycluster.cluster.environment import ByteStream
from keycluster.cluster.wire.approvals import Approval, ApprovalRequest, Challenge
from keycluster.cluster.wire.hsm import Done, HsmCode, HsmMessage, HsmRefusal, HsmRequest, check_link_version
from keycluster.cluster.wire.hsm_custody import Challenges, RequestChallenge, SubmitApprovals
from keycluster.cluster.wire.hsm_officer import HsmStatus, ReadStatus
from keycluster.node.common.hsm_protocol.link_client import HsmLink, LinkLost


async def no_approvals(request: ApprovalRequest) -> Sequence[Approval]:
    raise ApprovalFailed(f"this command needs approval by {shortfall(quorums_of(request), ())}")


@dataclass(frozen=True, slots=True)
class OfficerHooks:
    """Callbacks with which the officer's client collects M-of-N approvals and updates the tenant directory."""

    collect_approvals: Callable[[ApprovalRequest], Awaitable[Sequence[Approval]]] = no_approvals
    """Waits until enough officers have signed. Raises `ApprovalFailed`."""
    note_request: Callable[[HsmRequest], None] = lambda _request: None
    """Is called after a member has executed a request, or may have."""
    note_member_time: Callable[[int], None] = lambda _time: None
    """Is called with the time on a member's clock, in nanoseconds since 1970, whenever a member reports it."""


class OfficerLink(HsmLink):
    """The officer's connection to one HSM node. If the node's release is too old, every request is refused."""

    def __init__(self, stream: ByteStream, *, cluster_id: str, hooks: OfficerHooks) -> None:
        super().__init__(stream)
        self.is_release_checked = False
        self._cluster_id = cluster_id
        self._hooks = hooks
        self.collects_approvals = True
        """Whether to collect the officers' approvals for a request that needs them, instead of raising `HsmRefusal`."""

    @override
    async def ask[M: HsmMessage](
        self, request: HsmRequest, response_type: type[M], *, deadline: float | None = None
    ) -> M:
        """Sends a request and returns its response, collecting M-of-N approvals if the HSM node demands them.

        The wait for approvals doesn't count against the deadline. Raises `HsmRefusal`, `LinkLost` or `ApprovalFailed`.
        """
        started = trio.current_time()
        if not self.is_release_checked:
            [status] = await self.ask_all([ReadStatus()], deadline=deadline)
            if isinstance(status, HsmStatus):  # Otherwise the node obeys another CA, and executes no command.
                check_link_version(status.node, status.link_version)
                self.is_release_checked = True
        try:
            return await self._ask_and_note(request, response_type, deadline)
        except HsmRefusal as refusal:
            if refusal.code is not HsmCode.APPROVAL_REQUIRED or not self.collects_approvals:
                raise
        await self.have_approved(request)
        later = None if deadline is None else deadline + trio.current_time() - started
        return await self._ask_and_note(request, response_type, later)

    async def _ask_and_note[M: HsmMessage](
        self, request: HsmRequest, response_type: type[M], deadline: float | None
    ) -> M:
        try:
            response = await super().ask(request, response_type, deadline=deadline)
        except LinkLost:
            self._hooks.note_request(request)
            raise
        self._hooks.note_request(request)
        if isinstance(response, HsmStatus):
            self._hooks.note_member_time(response.time)
        return response

    async def have_approved(self, request: HsmRequest) -> None:
        """Collects and submits the approvals for a request, if it needs any. Raises `ApprovalFailed`."""
        challenge = await request_challenge(self, request)
        if challenge is not None:
            signed = ApprovalRequest(self._cluster_id, (challenge,))
            approvals = await self._hooks.collect_approvals(signed)
            await self.ask(SubmitApprovals(challenge.nonce, signed, tuple(approvals)), Done)


async def request_challenge(link: HsmLink, request: HsmRequest) -> Challenge | None:
    """Asks an HSM node for the challenge that M of N officers must sign to approve `request`.

    Returns None if the request needs no approval.
    """
    announced = RequestChallenge(type(request).__name__, msgspec.msgpack.encode(request))
    return (await link.ask(announced, Challenges)).challenge
