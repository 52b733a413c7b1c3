"""The client's access to the network, randomness and the system clock.

`KeyClient` uses `REAL` by default. Simulations and tests substitute their own; applications don't need to. Deadlines
use the event loop's clock, which isn't part of this interface.
"""

import os
import random
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Protocol

from keycluster.client import system
from keycluster.client.transport import TlsConnector
from keycluster.cluster.wire.frames import REQUEST_ID_BYTES

if TYPE_CHECKING:  # A dataclass evaluates its fields' annotations, which would trigger a lazy import.
    from cryptography.hazmat.primitives.asymmetric import ec


class Stream(Protocol):
    """A connected, encrypted stream for one reader and one writer. If it breaks, methods raise `StreamBroken`."""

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
        """Sends the buffered data. If this is cancelled, the stream is unusable."""
        ...

    async def receive(self) -> bytes:
        """Waits for data and returns all that has arrived, or no bytes at the end of the stream."""
        ...

    async def aclose(self) -> None:
        """Closes within half a second. Not interrupted by a cancellation."""
        ...


Connect = Callable[[str, int], Awaitable[Stream]]
"""Connects to a host and port. Raises `StreamBroken`, or `NodeNotTrusted` for a certificate that isn't the region's."""


@dataclass(frozen=True, slots=True)
class ClientEnvironment:
    """The functions through which a client reaches the operating system."""

    connect_by: Callable[[str], Connect]
    """Takes the path of a CA certificate, and returns a function that connects to nodes certified by that CA. Raises
    OSError or ssl.SSLError if the file can't be read."""
    random_bytes: Callable[[int], bytes]
    """Returns the given number of cryptographically secure random bytes."""
    new_request_id: Callable[[], bytes]
    """Returns the request id that makes a write idempotent. Called once per write, in the caller's task."""
    new_jitter: Callable[[], random.Random]
    """Returns a generator for backoff and node selection. Not for secrets."""
    new_signing_key: Callable[[], ec.EllipticCurvePrivateKey]
    """Generates a P-384 key for signing one message."""
    machine_seconds: Callable[[], float]
    """Reads a clock that counts while the machine is suspended, which the event loop's clock may not."""
    unix_seconds: Callable[[], float] = time.time
    """Reads the machine's date and time. Only a login with a certificate depends on it."""


def _new_signing_key() -> ec.EllipticCurvePrivateKey:
    from cryptography.hazmat.primitives.asymmetric import ec  # noqa: PLC0415  # Only envelope encryption needs it.

    return ec.generate_private_key(ec.SECP384R1())


REAL = ClientEnvironment(
    connect_by=TlsConnector,
    random_bytes=os.urandom,
    new_request_id=partial(os.urandom, REQUEST_ID_BYTES),
    new_jitter=random.Random,
    new_signing_key=_new_signing_key,
    machine_seconds=system.machine_seconds,
)
