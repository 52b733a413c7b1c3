"""The client's interface to the outside: connections, randomness and the machine's clock.

`KeyClient` uses the real ones (`REAL`) unless it is given others: simulations put in their network and a seed, tests
whatever they need. Not meant for applications. Deadlines are on the event loop's clock, which isn't part of this.
"""

import os
import random
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Protocol

from cryptography.hazmat.primitives.asymmetric import ec

from keycluster.client import system
from keycluster.client.transport import SecureStream, client_context
from keycluster.cluster.wire.frames import REQUEST_ID_BYTES


class Stream(Protocol):
    """A connected, encrypted stream. One task receives and one writes. If it breaks, methods raise `StreamBroken`."""

    @property
    def certificate(self) -> bytes:
        """The node's certificate (DER). Its chain and its host name have been checked."""
        ...

    @property
    def has_output(self) -> bool:
        """Whether `flush` has something to send."""
        ...

    def write_nowait(self, content: bytes) -> None:
        """Buffers content; `flush` sends it."""
        ...

    async def flush(self) -> None:
        """Sends what is buffered. If this is cancelled, the stream is of no more use."""
        ...

    async def receive(self) -> bytes:
        """Waits for content and returns all that has arrived, or nothing at the end of the stream."""
        ...

    async def aclose(self) -> None:
        """Closes within half a second. Not interrupted by a cancellation."""
        ...


Connect = Callable[[str, int], Awaitable[Stream]]
"""Connects to a host and port. Raises `StreamBroken`, or `NodeNotTrusted` for a certificate that isn't the region's."""


@dataclass(frozen=True, slots=True)
class ClientEnvironment:
    """All that a client gets from outside its own code."""

    connect_by: Callable[[str], Connect]
    """Takes the path of the CA's certificate and returns how to connect to nodes with certificates of this CA.
    Raises OSError or ssl.SSLError if the file can't be read."""
    random_bytes: Callable[[int], bytes]
    """Returns that many bytes, fit for nonces and message ids."""
    new_request_id: Callable[[], bytes]
    """The id by which the region makes a change only once. Called once for each changing call, in the caller's task."""
    new_jitter: Callable[[], random.Random]
    """A generator for pauses and the choice of nodes, for nothing secret."""
    new_signing_key: Callable[[], ec.EllipticCurvePrivateKey]
    """A key on P-384, for one signed message."""
    machine_seconds: Callable[[], float]
    """A clock that goes on while the machine sleeps; the event loop's clock may stand still then."""


def _connect_by(ca_file: str) -> Connect:
    return partial(SecureStream.connect, context=client_context(ca_file))


REAL = ClientEnvironment(
    connect_by=_connect_by,
    random_bytes=os.urandom,
    new_request_id=partial(os.urandom, REQUEST_ID_BYTES),
    new_jitter=random.Random,
    new_signing_key=partial(ec.generate_private_key, ec.SECP384R1()),
    machine_seconds=system.machine_seconds,
)
