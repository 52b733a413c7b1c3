"""A server's limits on clients, before and after they authenticate: counts, bytes and timeouts."""

from dataclasses import dataclass, replace
from typing import Final

from keycluster.cluster.environment import ServeLimits
from keycluster.cluster.wire.frames import FRAME_BYTES_MAX, GREETING_BYTES_MAX

READ_BYTES: Final = 65_536
"""Maximum size of one socket read, which bounds the requests that are handled in one go. `fair_scheduler.py` bounds the
total per event loop iteration."""

BATCH_SECONDS: Final = 0.005
BATCH_REQUESTS_MAX: Final = 512
"""A native API batch ends at this many requests, at `BATCH_SECONDS`, or after an expensive request. The remaining
requests wait for a later iteration of the event loop."""


@dataclass(frozen=True, slots=True)
class ServerLimits:
    """The limits of one server. Some apply to only one of the two APIs.

    One account may use a quarter of the connections, of the requests in flight and of the buffered bytes
    (`node/common/concurrency/quota.py`).
    """

    connections_max: int = 4_096
    unauthenticated_max: int = 1_024
    """Maximum number of unauthenticated connections. Another one evicts the oldest, so that clients that log in
    promptly get in however many connections are idle."""
    requests_in_flight_max: int = 4_096
    """Maximum number of requests, over all connections, that wait for the log, other nodes, or their client to read."""
    connection_requests_max: int = 256
    """Native API only: the most requests that one connection may have in flight, or have executed from one socket read.
    """
    log_in_seconds: float = 10.0
    """Time allowed for each of: responding to the ClientHello, the rest of the TLS handshake, and a login or a first
    valid request."""
    idle_seconds: float = 600.0
    message_seconds: float = 20.0
    """Time allowed from the first byte of a frame or request to its last."""
    buffer_bytes_max: int = 134_217_728
    """Maximum bytes of incomplete frames and requests, over all authenticated connections. A connection that would
    exceed it is closed. A message that arrives in one socket read uses none of it."""
    unauthenticated_buffer_bytes_max: int = 16_777_216
    """Maximum bytes buffered for all unauthenticated AWS API connections. Beyond it, the connection with the largest
    buffer is closed: most first requests arrive in one socket read and buffer nothing. Native API logins don't count,
    because `unauthenticated_max` messages of `greeting_bytes_max` fit within this."""
    write_seconds: float = 20.0
    """Time allowed to send a response. A client that doesn't read it is disconnected."""
    greeting_bytes_max: int = GREETING_BYTES_MAX
    frame_bytes_max: int = FRAME_BYTES_MAX
    join_seconds: float = 60.0
    joins_max: int = 4
    head_bytes_max: int = 16_384
    """Maximum size of the request line and headers. An SDK's signed request needs under 2 KiB."""
    headers_max: int = 64
    body_bytes_max: int = 262_144
    """Maximum body size. The largest request is PutKeyPolicy: AWS allows a policy of 128 KiB, which grows if escaped.
    """
    unsigned_body_bytes_max: int = 32_768
    """Maximum body size without a signature. The largest such request is AssumeRoleWithWebIdentity: AWS allows its
    token 20,000 characters, which need no escaping in a form."""
    pipelined_max: int = 32
    """Maximum number of pipelined HTTP requests in one socket read."""
    http_deadline_seconds: float = 20.0
    """Total time that the HTTP requests from one socket read may wait, for example for a leader. AWS's SDKs time out
    after 60 s."""

    def for_unsigned(self) -> ServerLimits:
        """Returns the limits of a native connection without an access key, which are those of unsigned HTTP."""
        return replace(
            self,
            frame_bytes_max=self.unsigned_body_bytes_max,
            connection_requests_max=self.pipelined_max,
            idle_seconds=self.log_in_seconds,
        )


DEFAULT_LIMITS: Final = ServerLimits()

WITHDRAWN_SECONDS: Final = 1.0
"""Time for which a connection stays open after its access key is revoked, plus up to `TIMEOUT_SLACK_SECONDS`."""

NEWCOMERS: Final = 128
"""Connections that a port accepts beyond its server's limit. This allows for connections in a TLS handshake, and for
evicted ones, which take a moment to close."""

HALF_OPEN_MAX: Final = 512
"""Concurrent TLS handshakes at a client port. Many clients that start together are slow to finish theirs."""


def server_limits(connections_max: int, processes: int = 1) -> ServerLimits:
    """Returns the default limits adjusted to `connections_max`, of which at most half may be unauthenticated.

    A process can evict only its own connections, so the limits on unauthenticated clients are divided among the
    processes.
    """
    unauthenticated = min(DEFAULT_LIMITS.unauthenticated_max, connections_max // 2)
    return replace(
        DEFAULT_LIMITS,
        connections_max=connections_max,
        unauthenticated_max=max(1, unauthenticated // processes),
        unauthenticated_buffer_bytes_max=DEFAULT_LIMITS.unauthenticated_buffer_bytes_max // processes,
    )


def port_limits(server: ServerLimits) -> ServeLimits:
    """Returns the limits for a server's port, which must not fill up before the server does.

    A full server evicts its oldest unauthenticated connection for a new one. A full port would reject the new one,
    because it doesn't know which connections are authenticated.
    """
    return ServeLimits(
        half_open_max=HALF_OPEN_MAX,
        connections_max=server.connections_max + NEWCOMERS,
        handshake_seconds=server.log_in_seconds,
    )
