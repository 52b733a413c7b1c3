"""This node's streams to and from the other members.

The `MemberDirectory` lists the other members and their public keys. It is consulted when a stream opens and whenever
the members change. Streams are closed if their member has left or its key has changed.

Each member also sends the others its own list of members. A node needs this if a member that it doesn't know has become
leader, while the node was down or just after it joined. It would otherwise reject that leader's streams, and only the
leader sends the entries from which the node could learn of it.

Each peer's outbox is bounded, so messages to a peer that is down or slow are dropped. Raft and the lease protocol
retransmit theirs. Forwarded commands are sent again after `peer_lost` reports the stream that may have lost them.

Once this node's log has raised the region's version, it doesn't talk to nodes whose release lacks that version.

A malformed message closes only the stream on which it arrived. An exception propagates from this module, and stops the
node, only if the node must not continue: it was removed or rolled back, its release is too old, or its state has
diverged from the region's.
"""

from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf
from typing import Final, NoReturn, Protocol

import structlog
import trio

from keycluster.cluster.backoff import Backoff
from keycluster.cluster.consensus.history import HistoryReport
from keycluster.cluster.consensus.peer_messages import Introduced, Introduction, PeerMessage, encode_peer_message
from keycluster.cluster.environment import (
    DEFAULT_LIMITS,
    AddressReport,
    ByteStream,
    DialError,
    Entropy,
    Network,
    Renewable,
    ServeLimits,
    TlsIdentity,
    Trusted,
    each_of,
    present,
)
from keycluster.cluster.types import LogIndex, NodeId, Term
from keycluster.cluster.versions import KNOWN, Versions
from keycluster.node.kms.upkeep.consensus.peer_link import (
    FrameReader,
    Hello,
    LeaseTiming,
    Opening,
    PeerProtocolError,
    Rejection,
    check_versions,
    decode_messages,
    decode_opening,
    encode_opening,
    frame_of,
)

OUTBOX_BYTES_MAX = 24 * 1024 * 1024  # Exceeds Raft's in-flight window for one member plus a burst of forwards.
MESSAGE_BYTES_OVERHEAD = 64  # Added to each queued message's size, so that the number of small ones is bounded too.
FRAME_FILL_BYTES = 1024 * 1024  # No more messages are added to a frame once it holds this much.
SEND_S_MAX = 5.0  # If sending one frame takes longer, the stream is closed and redialled.
NOT_TAKEN: Final = "sending to the peer timed out"
TOO_OLD: Final = "the peer's release doesn't support the region's version"
HELLO_S_MAX = 5.0
TEST_DIAL_S_MAX = 20.0  # Includes the name lookup, which the network's own timeout doesn't.
DIAL_AGAIN_FIRST_S = 0.03
DIAL_AGAIN_LONGEST_S = 1.0
LASTING_S = 1.0  # Only a stream that lasted longer resets the backoff, because handshakes are costly for both sides.

log = structlog.get_logger(__name__)


class RejectedByPeer(Exception):
    """A peer reports that this node may not participate in the region. The node must stop."""


@dataclass(frozen=True, slots=True)
class Peer:
    """Another member: its address, and the public key with which it must authenticate."""

    node: NodeId
    identity_key: bytes  # SubjectPublicKeyInfo, DER.
    address: str


class MemberDirectory(Protocol):
    """The source of the list of other members."""

    def peers(self) -> Mapping[NodeId, Peer]:
        """Returns all other members that haven't been removed."""
        ...

    def introduction(self) -> Introduction:
        """Returns the members in this node's applied state, in the form sent to other members."""
        ...

    def farewell_to(self, certificate: bytes) -> str | None:
        """Returns the reason to send to a non-member that presents this certificate, or None if that node may still
        become a member."""
        ...


class PeerReceiver(Protocol):
    """Handles the messages received from peers."""

    def receive(self, sender: NodeId, messages: Sequence[PeerMessage]) -> None: ...

    def known_of(self, peer: NodeId) -> tuple[Term, LogIndex] | None: ...

    def region_version(self) -> int:
        """Returns the region's version according to this node's log. Peers must support it."""
        ...

    def learn_known_of_me(self, peer: NodeId, known: tuple[Term, LogIndex] | None) -> None:
        """Checks the last log position that the peer knows this node to have acknowledged.

        Raises RolledBack if this node's disk holds less.
        """
        ...

    def history(self) -> HistoryReport | None:
        """Describes the end of this node's applied history. Returns None if the region's version keeps none."""
        ...

    async def store_history(self, peer: NodeId, report: HistoryReport) -> None:
        """Stores the report if the peer has applied a command that this node hasn't."""
        ...

    def learn_history(self, peer: NodeId, report: HistoryReport) -> None:
        """Raises RolledBack if this node leads, and lacks a command that the peer has applied."""
        ...

    def peer_lost(self, peer: NodeId) -> None:
        """Called when a stream to or from the peer breaks. Messages in flight on it may be lost."""
        ...


@dataclass(slots=True)
class _Outbox:
    peer: Peer
    waiting: deque[bytes] = field(default_factory=deque)  # Encoded messages.
    waiting_bytes: int = 0
    filled: trio.Event = field(default_factory=trio.Event)
    dial_now: trio.Event = field(default_factory=trio.Event)
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    connected: bool = False
    versions: Versions | None = None  # The versions that the peer announced on this stream.
    introduced: tuple[Introduced, ...] = ()  # The member list last sent to the peer on this stream.
    dropped: int = 0

    def put(self, message: bytes) -> bool:
        """Queues an encoded message. Returns False if the outbox is full."""
        if self.waiting_bytes > OUTBOX_BYTES_MAX:
            self.dropped += 1
            return False
        self.waiting.append(message)
        self.waiting_bytes += len(message) + MESSAGE_BYTES_OVERHEAD
        self.filled.set()
        return True

    def take_frame(self) -> bytes:
        """Removes queued messages until they total at least `FRAME_FILL_BYTES`, and returns them as a frame."""
        parts: list[bytes] = []
        filled = 0
        while self.waiting and filled < FRAME_FILL_BYTES:
            part = self.waiting.popleft()
            self.waiting_bytes -= len(part) + MESSAGE_BYTES_OVERHEAD
            parts.append(part)
            filled += len(part)
        return frame_of(parts)

    def empty(self) -> None:
        self.waiting.clear()
        self.waiting_bytes = 0


@dataclass(frozen=True, slots=True)
class _Incoming:
    """A stream that a peer dialled."""

    identity_key: bytes
    versions: Versions
    scope: trio.CancelScope


class Peers:
    """The peer transport: sends messages to, and receives them from, all other members."""

    def __init__(
        self,
        *,
        node: NodeId,
        region: str,
        network: Network,
        entropy: Entropy,
        identity: Renewable[TlsIdentity],
        peer_ca: Renewable[Trusted],
        listen: str,
        directory: MemberDirectory,
        timing: LeaseTiming,
        limits: ServeLimits = DEFAULT_LIMITS,
        versions: Versions = KNOWN,
    ) -> None:
        self._node = node
        self._region = region
        self._network = network
        self._jitter = entropy.jitter()
        self._identity = identity
        self._peer_ca = peer_ca
        self._listen = listen
        self._directory = directory
        self._limits = limits
        self._versions = versions
        self._timing = timing
        self._receiver: PeerReceiver | None = None
        self._outboxes: dict[NodeId, _Outbox] = {}
        self._incoming: dict[NodeId, _Incoming] = {}
        self._nursery: trio.Nursery | None = None

    def connect_to(self, receiver: PeerReceiver) -> None:
        """Sets the receiver of peers' messages. Call it before `run`."""
        self._receiver = receiver

    def send(self, peer: NodeId, message: PeerMessage) -> bool:
        """Queues a message. Returns False if it was dropped: the peer is unknown or disconnected, or its outbox is
        full."""
        outbox = self._outboxes.get(peer)
        if outbox is None or not outbox.connected:
            return False
        return outbox.put(encode_peer_message(message))

    def connected(self) -> list[NodeId]:
        """Returns the peers to which this node has a stream, sorted."""
        return sorted(node for node, outbox in self._outboxes.items() if outbox.connected)

    def versions(self) -> dict[NodeId, Versions]:
        """Returns the versions supported by this node and by each connected peer."""
        known = {node: out.versions for node, out in self._outboxes.items() if out.connected and out.versions}
        return {**known, self._node: self._versions}

    async def test_dials(self) -> dict[NodeId, str | None]:
        """Opens and closes a new connection to each peer. Returns the reason for each failure, or None for a success.

        Open streams prove nothing about the next start, because a stateful firewall exempts them from a new rule.
        """
        peers = self._directory.peers()
        failures: dict[NodeId, str | None] = {node: f"dialling {peers[node].address} timed out" for node in peers}

        async def test(peer: Peer) -> None:
            try:
                stream = await self._dial(peer)
            except DialError as error:
                failures[peer.node] = str(error)
            else:
                failures[peer.node] = None
                await stream.aclose()  # After a `Hello`, the peer would close the stream that is in use.

        with trio.move_on_after(TEST_DIAL_S_MAX):
            async with trio.open_nursery() as nursery:
                for peer in peers.values():
                    nursery.start_soon(test, peer)
        return failures

    def version_rose(self) -> None:
        """Closes the streams of peers whose release doesn't support the region's new version.

        They are told the reason when they redial.
        """
        version = self._require_receiver().region_version()
        for node, outbox in list(self._outboxes.items()):
            if outbox.versions is not None and outbox.versions.newest < version:
                outbox.scope.cancel()
                del self._outboxes[node]
        for node, incoming in list(self._incoming.items()):
            if incoming.versions.newest < version:
                incoming.scope.cancel()
                del self._incoming[node]
        self.members_changed()

    def members_changed(self) -> None:
        """Updates the streams to match the member directory, and sends connected peers the new member list.

        Dials new members, redials those whose address has changed, and closes the streams of members that have left or
        whose key has changed.
        """
        if self._nursery is None:
            return
        wanted = self._directory.peers()
        for node, outbox in list(self._outboxes.items()):
            if wanted.get(node) != outbox.peer:
                outbox.scope.cancel()
                del self._outboxes[node]
        for node, incoming in list(self._incoming.items()):
            known = wanted.get(node)
            if known is None or known.identity_key != incoming.identity_key:
                incoming.scope.cancel()
                del self._incoming[node]
        for node in sorted(wanted):
            if node not in self._outboxes:
                outbox = self._outboxes[node] = _Outbox(wanted[node])
                self._nursery.start_soon(self._keep_dialling, outbox)
            elif self._outboxes[node].connected:
                self._introduce(self._outboxes[node])

    async def run(self, task_status: AddressReport) -> None:
        """Listens and dials until cancelled. Reports the listening address through `task_status`."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            try:
                address = await nursery.start(self._serve)
                self.members_changed()
                task_status.started(address)
                await trio.sleep_forever()
            finally:
                self._nursery = None
                self._outboxes.clear()

    async def _serve(self, task_status: AddressReport) -> None:
        await self._network.serve_peers(
            self._listen,
            self._accept,
            identity=self._identity,
            peer_ca=self._peer_ca,
            limits=self._limits,
            task_status=task_status,
        )

    async def _keep_dialling(self, outbox: _Outbox) -> None:
        backoff = Backoff(first_s=DIAL_AGAIN_FIRST_S, longest_s=DIAL_AGAIN_LONGEST_S)
        with outbox.scope:
            while True:
                outbox.dial_now = trio.Event()
                lasted = False
                try:
                    lasted = await self._dial_and_send(outbox)
                except (DialError, PeerProtocolError, trio.BrokenResourceError, trio.ClosedResourceError) as error:
                    log.debug("no stream to peer", peer=outbox.peer.node, reason=str(error))
                backoff.advance(made_progress=lasted)
                with trio.move_on_after(backoff.pause_s * (0.5 + self._jitter.random())):
                    await outbox.dial_now.wait()

    async def _dial(self, peer: Peer) -> ByteStream:
        return await self._network.dial_peer(
            peer.address,
            identity=present(self._identity),
            peer_ca=each_of(self._peer_ca),
            expected_public_key=peer.identity_key,
        )

    async def _dial_and_send(self, outbox: _Outbox) -> bool:
        """Runs one stream until it breaks. Returns whether it lasted longer than `LASTING_S`."""
        stream = await self._dial(outbox.peer)
        try:
            outbox.versions = await self._greet(stream, outbox.peer.node)
            greeted_at = trio.current_time()
            outbox.connected, outbox.introduced = True, ()
            self._introduce(outbox)
            await self._send_until_broken(stream, outbox)
            return trio.current_time() - greeted_at > LASTING_S
        finally:
            if outbox.connected:
                outbox.connected = False
                outbox.empty()
                self._require_receiver().peer_lost(outbox.peer.node)
            await stream.aclose()

    def _introduce(self, outbox: _Outbox) -> None:
        """Sends the peer the member list, unless the same list was already sent on this stream."""
        introduction = self._directory.introduction()
        if introduction.members != outbox.introduced and outbox.put(encode_peer_message(introduction)):
            outbox.introduced = introduction.members

    async def _greet(self, stream: ByteStream, peer: NodeId) -> Versions:
        """Exchanges `Hello` messages on a stream that this node dialled. Returns the peer's supported versions."""
        receiver = self._require_receiver()
        await self._send(stream, encode_opening(self._hello(peer)))
        with trio.move_on_after(HELLO_S_MAX):
            body = await FrameReader(stream).read()
            answer = self._decode_opening(body) if body is not None else None
            if isinstance(answer, Rejection):
                raise RejectedByPeer(answer.reason)
            if answer is None or answer.node != peer:
                raise PeerProtocolError("the peer did not respond to the hello")
            if answer.versions.newest < receiver.region_version():
                raise PeerProtocolError(TOO_OLD)
            check_versions(self._versions, answer.versions)
            await self._check_for_rollback(answer)
            return answer.versions
        raise PeerProtocolError("the peer did not respond to the hello in time")

    def _decode_opening(self, body: bytes) -> Opening:
        opening = decode_opening(body, region=self._region)
        if isinstance(opening, Hello) and opening.timing != self._timing:
            raise PeerProtocolError("the peer has a different lease_ms or election_ms: all nodes need the same")
        return opening

    def _hello(self, peer: NodeId) -> Hello:
        receiver = self._require_receiver()
        return Hello(
            self._versions, self._region, self._node, receiver.known_of(peer), self._timing, receiver.history()
        )

    async def _check_for_rollback(self, hello: Hello) -> None:
        receiver = self._require_receiver()
        if hello.history is not None:  # First, because either check may stop this node.
            await receiver.store_history(hello.node, hello.history)
        receiver.learn_known_of_me(hello.node, hello.known_of_you)
        if hello.history is not None:
            receiver.learn_history(hello.node, hello.history)

    async def _send_until_broken(self, stream: ByteStream, outbox: _Outbox) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch_for_end, stream, nursery.cancel_scope)
            try:
                await self._send_all_of(stream, outbox)
            except (PeerProtocolError, trio.BrokenResourceError, trio.ClosedResourceError) as error:
                # Caught here, because the nursery would raise it wrapped in an exception group.
                log.debug("stream to peer broke", peer=outbox.peer.node, reason=str(error))
                nursery.cancel_scope.cancel()

    @staticmethod
    async def _send_all_of(stream: ByteStream, outbox: _Outbox) -> NoReturn:
        """Sends queued messages. Each frame has a timeout of between one and two times `SEND_S_MAX`.

        Several seconds' worth of frames share one cancel scope, because moving its deadline for every frame would cost
        as much as the send. If the scope expires while idle, nothing is lost.
        """
        is_sending = False
        while not is_sending:
            with trio.CancelScope() as scope:
                while True:
                    if not outbox.waiting:
                        outbox.filled = trio.Event()
                        await outbox.filled.wait()
                    left = scope.deadline - trio.current_time()
                    if left < SEND_S_MAX or left == inf:
                        scope.deadline = trio.current_time() + 2 * SEND_S_MAX
                    is_sending = True
                    await stream.send_all(outbox.take_frame())
                    is_sending = False
        raise PeerProtocolError(NOT_TAKEN)

    @staticmethod
    async def _watch_for_end(stream: ByteStream, scope: trio.CancelScope) -> None:
        """Cancels `scope` when the stream closes or any data arrives: the peer sends nothing here after its `Hello`."""
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            await stream.receive_some(1)
        scope.cancel()

    @staticmethod
    async def _send(stream: ByteStream, frame: bytes) -> None:
        with trio.move_on_after(SEND_S_MAX) as scope:
            await stream.send_all(frame)
        if scope.cancelled_caught:
            raise PeerProtocolError(NOT_TAKEN)

    async def _accept(self, stream: ByteStream) -> None:
        """Serves a stream that a peer dialled: the peer sends, this node receives."""
        peer = self._peer_of(stream)
        if peer is None:
            await self._turn_away(stream)
            return
        try:
            frames = FrameReader(stream)
            versions = await self._answer_hello(stream, peer.node, frames)
            # The peer may have left or changed its key during the handshake.
            if versions is not None and self._peer_of(stream) is not None:
                await self._listen_to(peer, versions, frames)
        except PeerProtocolError as error:
            log.warning("peer's stream closed", peer=peer.node, reason=str(error))

    def _peer_of(self, stream: ByteStream) -> Peer | None:
        """Returns the member whose key authenticated the stream, or None if the key isn't a member's."""
        return next((p for p in self._directory.peers().values() if p.identity_key == stream.peer_public_key), None)

    async def _turn_away(self, stream: ByteStream) -> None:
        """Rejects the stream of a non-member, and tells it why if it can never be a member again.

        Its `Hello` is read first: closing a socket with unread bytes resets the connection, which could lose the
        `Rejection`.
        """
        farewell = self._directory.farewell_to(stream.peer_certificate) if stream.peer_certificate else None
        if farewell is None:
            return
        log.warning("rejected a connection from a non-member", source=stream.peer_address, told=farewell)
        with trio.move_on_after(HELLO_S_MAX), suppress(PeerProtocolError):
            await FrameReader(stream).read()
            await stream.send_all(encode_opening(Rejection(farewell)))

    async def _answer_hello(self, stream: ByteStream, peer: NodeId, frames: FrameReader) -> Versions | None:
        """Exchanges `Hello` messages on a stream that `peer` dialled.

        Returns the peer's supported versions, or None if it closed the stream without a message, as `test_dials` does.
        """
        body = None
        with trio.move_on_after(HELLO_S_MAX):
            if (body := await frames.read()) is None:
                return None
        if body is None:
            raise PeerProtocolError("no hello")
        hello = self._decode_opening(body)
        if isinstance(hello, Rejection):
            raise RejectedByPeer(hello.reason)
        if hello.node != peer:
            raise PeerProtocolError("the hello names another node")
        version = self._require_receiver().region_version()
        if hello.versions.newest < version:
            farewell = f"the region is in version {version}, which this release doesn't support: install a newer one"
            await self._send(stream, encode_opening(Rejection(farewell)))
            raise PeerProtocolError(TOO_OLD)
        # No `Rejection` here, which would stop the peer. The first node to skip a release would stop all the others.
        check_versions(self._versions, hello.versions)
        # Responds before the check, so that the peer learns of this node's history even if that stops this node.
        await self._send(stream, encode_opening(self._hello(peer)))
        await self._check_for_rollback(hello)
        return hello.versions

    async def _listen_to(self, peer: Peer, versions: Versions, frames: FrameReader) -> None:
        receiver = self._require_receiver()
        with trio.CancelScope() as scope:
            incoming = _Incoming(peer.identity_key, versions, scope)
            self._take_over_from(self._incoming.get(peer.node))
            self._incoming[peer.node] = incoming
            self._dial_back(peer.node)
            try:
                # `read` notices cancellation only when it has to wait. Without the first check, frames already in its
                # buffer would still be accepted from a peer that has left.
                while not scope.cancel_called and (body := await frames.read()) is not None:
                    receiver.receive(peer.node, decode_messages(body))
            finally:
                if self._incoming.get(peer.node) is incoming:
                    del self._incoming[peer.node]
                receiver.peer_lost(peer.node)

    @staticmethod
    def _take_over_from(older: _Incoming | None) -> None:
        """Closes the peer's older stream. A member sends on one stream at a time, so the older one is dead, even if
        this machine hasn't noticed yet."""
        if older is not None:
            older.scope.cancel()

    def _dial_back(self, peer: NodeId) -> None:
        """Dials the peer now, without waiting for the back-off: it has just connected, so it is up."""
        outbox = self._outboxes.get(peer)
        if outbox is not None and not outbox.connected:
            outbox.dial_now.set()

    def _require_receiver(self) -> PeerReceiver:
        if self._receiver is None:
            raise RuntimeError("connect_to comes before run")
        return self._receiver
