"""Maintains this node's logged-in connection to one HSM.

    CONNECTING → READY ⇄ DOUBTED
          ↘       ↓        ↓
             AWAY (reconnects with exponential backoff) → READY

A member that has missed a request's deadline and been silent since is *doubted*: it gets no more requests, and is
probed with a request for one random byte. If it responds, it was only slow. Otherwise it is considered hung, and is
*away*. Requests wait for a member that is connecting or doubted, because it may soon be ready, but not for one that is
away. `redial` moves a member from away back to connecting.
"""

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

import structlog
import trio

from keycluster.cluster.backoff import Backoff
from keycluster.cluster.environment import Network, TlsIdentity
from keycluster.cluster.wire.hsm import (
    KMS_USER,
    Content,
    GenerateRandom,
    HsmCode,
    HsmMessage,
    HsmRefusal,
    HsmRequest,
    check_link_version,
)
from keycluster.host.dialling.resolver import excluding_lookups
from keycluster.node.common.hsm_protocol.link_client import HsmLink, HsmMember, LinkLost, connected

CONNECT_S_MAX: Final = 5.0
"""Timeout for TCP and TLS. Login has its own timeout, because password hashing takes seconds on a busy HSM node."""
SILENCE_S_MAX: Final = 0.25
"""Time without any response after which a member is doubted. Request deadlines may be shorter, so one timeout alone
doesn't show that it hangs."""
PROBE_S_MAX: Final = 1.0
PAUSE_S_MIN: Final = 0.1
PAUSE_S_MAX: Final = 10.0
STEADY_S: Final = 5.0
"""A connection that lasted this long is re-established without backoff."""

log = structlog.get_logger(__name__)


class LinkState(StrEnum):
    CONNECTING = "connecting"
    READY = "ready"
    DOUBTED = "doubted"
    AWAY = "away"


HOPEFUL: Final = frozenset({LinkState.CONNECTING, LinkState.DOUBTED})
"""Transient states, which resolve within seconds and are worth waiting for."""


@dataclass(frozen=True, slots=True)
class HsmAccess:
    """The address and credentials for one HSM of a connected store. If any of them changes, the link is replaced."""

    member: HsmMember
    tenant_ca: bytes
    """X.509, DER."""
    identity: TlsIdentity
    """The region's client certificate and key, issued by the tenant's CA."""
    password: str = field(repr=False)


class MemberLink:
    """The connection to one HSM, with health tracking. `run` keeps it connected until cancelled."""

    def __init__(
        self,
        access: HsmAccess,
        *,
        network: Network,
        jitter: random.Random,
        moved: Callable[[], None],
    ) -> None:
        """`moved` is called after each state change."""
        self.access = access
        self.state = LinkState.CONNECTING
        self.asked = 0
        """Number of requests in flight."""
        self.trouble = ""
        """A one-line reason why the connection to the HSM is down."""
        self.refusal: HsmCode | None = None
        """The error code of the last login, or None if the HSM accepted it or didn't respond."""
        self.scope = trio.CancelScope()
        self._network = network
        self._jitter = jitter
        self._moved = moved
        self._link: HsmLink | None = None
        self._nursery: trio.Nursery | None = None
        self._backoff = Backoff(first_s=PAUSE_S_MIN, longest_s=PAUSE_S_MAX)
        self._pause = trio.CancelScope()
        """Covers the pause after a connection attempt. It exists from the attempt's start, so that `redial` can cancel
        it during the attempt."""
        self._was_steady = False
        self._silent_since: float | None = None
        """Time at which the first request after the HSM's last response was sent, or None if none has been sent."""

    async def ask_all(
        self, requests: Sequence[HsmRequest], *, request_ids: Sequence[bytes], deadline: float
    ) -> Sequence[HsmMessage | HsmRefusal]:
        """Sends requests to this HSM, which must be ready, and returns the responses. Raises `LinkLost`."""
        link = self._link
        if link is None:
            raise LinkLost("the link has just closed")
        if self._silent_since is None:
            self._silent_since = trio.current_time()
        self.asked += len(requests)
        try:
            answers = await link.ask_all(requests, request_ids=request_ids, deadline=deadline)
        except LinkLost:
            if link is self._link and self._is_silent:
                self._doubt(link)
            raise
        finally:
            self.asked -= len(requests)
        self._silent_since = None
        if any(isinstance(answer, HsmRefusal) and answer.code is HsmCode.NOT_ALLOWED for answer in answers):
            link.lose("the officer has revoked the session")  # A new login will show whether access is revoked.
        return answers

    @property
    def _is_silent(self) -> bool:
        return self._silent_since is not None and trio.current_time() - self._silent_since >= SILENCE_S_MAX

    def end(self) -> None:
        """Closes the link immediately, and fails all requests in flight."""
        if self._link is not None:
            self._link.lose("the custom key store was disconnected")
        self._link = None
        self.scope.cancel()

    def redial(self) -> None:
        """Unless the link is open, has requests wait for a new connection attempt, which begins without a pause.

        An attempt that has already begun doesn't count: the HSM's machine may have been off then.
        """
        if self.state in (LinkState.AWAY, LinkState.CONNECTING):
            self._pause.cancel()
            self._become(LinkState.CONNECTING)

    async def run(self) -> None:
        with self.scope:
            while True:
                self._was_steady, self._pause = False, trio.CancelScope()
                trouble = await self._serve()
                if not self._was_steady and not self._pause.cancel_called:
                    self._go_away(trouble)
                    with self._pause:
                        await trio.sleep(self._backoff.take() * self._jitter.uniform(0.5, 1.0))

    async def _serve(self) -> str:
        """Connects, logs in and serves until the connection is lost. Returns the reason."""
        access = self.access
        with trio.move_on_after(CONNECT_S_MAX) as scope, excluding_lookups(scope):
            try:
                async with connected(
                    access.member, network=self._network, identity=access.identity, tenant_ca=access.tenant_ca
                ) as link:
                    scope.deadline = float("inf")
                    session = await link.log_in(KMS_USER, access.password)
                    # An older HSM names no material, so a disabled one would pass for the key's original one.
                    check_link_version(access.member.node, session.version)
                    self.refusal = None
                    return await self._stay(link)
            except LinkLost as lost:
                self.refusal = None
                return str(lost)
            except HsmRefusal as refusal:
                # Retry even after a wrong password. Repeating the same one doesn't lock the user, and this HSM may not
                # have received the region's password change yet.
                self.refusal = refusal.code
                return refusal.message if refusal.code is HsmCode.NOT_ENABLED else f"login refused: {refusal.code}"
        self.refusal = None
        return "the connection timed out"

    async def _stay(self, link: HsmLink) -> str:
        """Offers the link for requests until it is lost. Returns the reason."""
        began = trio.current_time()
        async with trio.open_nursery() as self._nursery:
            self._link, self._silent_since = link, None
            self._backoff.reset()
            self._become(LinkState.READY)
            try:
                await link.lost.wait()
            finally:
                self._link = None  # Before the nursery closes, so that no new probe can start.
            self._nursery.cancel_scope.cancel()
        trouble = "it isn't responding" if self.state is LinkState.DOUBTED else "the connection closed"
        self._was_steady = self.state is LinkState.READY and trio.current_time() - began > STEADY_S
        if self._was_steady:
            self._become(LinkState.CONNECTING)
        else:
            self._go_away(trouble)
        return trouble

    def _doubt(self, link: HsmLink) -> None:
        if self.state is LinkState.READY and self._nursery is not None:
            self._become(LinkState.DOUBTED)
            self._nursery.start_soon(self._probe, link)

    async def _probe(self, link: HsmLink) -> None:
        try:
            await link.ask(GenerateRandom(1), Content, deadline=trio.current_time() + PROBE_S_MAX)
        except HsmRefusal:
            pass  # An error response also shows that it is alive.
        except LinkLost:
            link.lose("it isn't responding")
            return
        self._silent_since = None
        self._become(LinkState.READY)

    def _become(self, state: LinkState) -> None:
        self.state = state
        self._moved()

    def _go_away(self, trouble: str) -> None:
        if self.state is not LinkState.AWAY:
            log.warning("HSM is unavailable", hsm=self.access.member.node, reason=trouble)
        self.trouble = trouble
        self._become(LinkState.AWAY)
