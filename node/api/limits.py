"""The limits of a server on what clients may use, before and after they authenticate: counts, bytes and time."""

from dataclasses import dataclass, replace
from typing import Final

from keycluster.cluster.environment import ServeLimits
from keycluster.cluster.wire.frames import FRAME_BYTES_MAX, GREETING_BYTES_MAX

READ_BYTES: Final = 65_536
"""The most that one receive returns, which bounds one piece of work. `fair_scheduler.py` bounds all work of a turn."""

BATCH_SECONDS: Final = 0.005
BATCH_REQUESTS_MAX: Final = 512
"""The native API ends a batch of requests at either limit, or after an expensive request. The rest waits for a turn."""


@dataclass(frozen=True, slots=True)
class ServerLimits:
    """The limits of one server. Some of them concern only one of the two APIs.

    One account may have a quarter of the connections, of the requests in flight and of the buffered bytes
    (`node/quota.py`).
    """

    connections_max: int = 4_096
    unauthenticated_max: int = 1_024
    """Connections whose clients haven't authenticated. One more closes the oldest of them, so that clients that log in
    quickly get in, however many connections are idle."""
    requests_in_flight_max: int = 4_096
    """Requests of all connections that wait for the log, for other nodes, or for their client to take the answers."""
    connection_requests_max: int = 256
    """At the native API: requests in flight of one connection, and requests of one receive that are carried out."""
    log_in_seconds: float = 10.0
    idle_seconds: float = 600.0
    message_seconds: float = 20.0
    """The time from the first byte of a frame or request to its last."""
    buffer_bytes_max: int = 134_217_728
    """Bytes of incomplete frames and requests, for all connections whose account is known. A connection that would
    exceed it is closed. A message that arrives in one receive needs none of it."""
    unauthenticated_buffer_bytes_max: int = 16_777_216
    """The same for all connections of the AWS API whose account isn't known yet. Beyond it, the connection that buffers
    most is closed: most first requests arrive in one receive and buffer nothing. Log-ins at the native API don't count,
    because `unauthenticated_max` messages of `greeting_bytes_max` are no more than this."""
    write_seconds: float = 20.0
    """The time to send an answer. A client that doesn't read it loses the connection."""
    greeting_bytes_max: int = GREETING_BYTES_MAX
    frame_bytes_max: int = FRAME_BYTES_MAX
    join_seconds: float = 60.0
    joins_max: int = 4
    head_bytes_max: int = 16_384
    """The request line and the headers. Those of an SDK's signed call have under 2 KiB."""
    headers_max: int = 64
    body_bytes_max: int = 262_144
    """The largest request is a PutKeyPolicy. Its policy may have 128 KiB by AWS's constraints, and more if escaped."""
    unsigned_body_bytes_max: int = 32_768
    """The largest request without a signature is an AssumeRoleWithWebIdentity. AWS allows its token 20,000 characters,
    which a form needn't escape."""
    pipelined_max: int = 32
    """HTTP requests of one receive."""
    http_deadline_seconds: float = 20.0
    """How long the requests of one receive may wait, all together, for example for a leader. AWS's SDKs give up after
    60 s."""


DEFAULT_LIMITS: Final = ServerLimits()

WITHDRAWN_SECONDS: Final = 1.0
"""How long a connection stays open after its access key was withdrawn. A deadline may be noticed late by
`GLANCE_SECONDS`."""

NEWCOMERS: Final = 128
"""Connections that a port accepts beyond its server's limit. They are for connections in a TLS handshake, and for
evicted ones, which take a moment to close."""


def server_limits(connections_max: int, processes: int = 1) -> ServerLimits:
    """The default limits, but for `connections_max` connections, of which at most half may be unauthenticated.

    A process can close only its own connections to make room. So each gets its part of what strangers may hold.
    """
    unauthenticated = min(DEFAULT_LIMITS.unauthenticated_max, connections_max // 2)
    return replace(
        DEFAULT_LIMITS,
        connections_max=connections_max,
        unauthenticated_max=max(1, unauthenticated // processes),
        unauthenticated_buffer_bytes_max=DEFAULT_LIMITS.unauthenticated_buffer_bytes_max // processes,
    )


def port_limits(server: ServerLimits) -> ServeLimits:
    """The limits of the port that a server listens at. The port must not be full before the server is.

    A full server closes its oldest unauthenticated connection for a new one. A full port would refuse the new one,
    because it doesn't know which connections are authenticated.
    """
    return ServeLimits(connections_max=server.connections_max + NEWCOMERS)
