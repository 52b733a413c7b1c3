"""Allocates ports for servers whose address must be known before they listen.

An ephemeral port isn't safe: the kernel may give it to an outgoing connection in the meantime.
"""

import itertools
import random
import socket
from contextlib import suppress
from functools import cache

from keycluster.cli.dev.settings import is_free

PORTS_FROM, WORKER_PORTS, WORKERS = 10_000, 1_000, 8  # Below the ports of `keycluster dev` and the ephemeral range.

_turns = itertools.count(random.randrange(WORKER_PORTS))


@cache
def _claim_range() -> int:
    """Claims a range of ports until this process exits, by binding an abstract socket with its number."""
    with socket.socket(socket.AF_UNIX) as claim:
        for worker in range(WORKERS):
            with suppress(OSError):
                claim.bind(f"\0keycluster-test-ports-{worker}")
                claim.detach()
                return worker
    return random.randrange(WORKERS)


def free_port(in_a_row: int = 1) -> int:
    """Returns an unused port. Each process cycles through its own range, so concurrent test runs don't collide."""
    worker = _claim_range()
    for _ in range(WORKER_PORTS):
        ports = [PORTS_FROM + worker * WORKER_PORTS + next(_turns) % WORKER_PORTS for _ in range(in_a_row)]
        if ports[0] <= ports[-1] and all(map(is_free, ports)):
            return ports[0]
    raise AssertionError("this worker has no free ports left")


def free_address() -> str:
    return f"127.0.0.1:{free_port()}"
