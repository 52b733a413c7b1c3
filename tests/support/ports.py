"""Allocates ports for servers whose address must be known before they listen.

An ephemeral port isn't safe: the kernel may give it to an outgoing connection in the meantime.
"""

import itertools
import os
import random

from keycluster.cli.dev.settings import is_free

PORTS_FROM, WORKER_PORTS, WORKERS = 10_000, 1_000, 8  # Below the ports of `keycluster dev` and the ephemeral range.

_turns = itertools.count(random.randrange(WORKER_PORTS))


def free_port(in_a_row: int = 1) -> int:
    """Returns an unused port. Each pytest worker cycles through its own range, so workers never collide."""
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw")) % WORKERS
    for _ in range(WORKER_PORTS):
        ports = [PORTS_FROM + worker * WORKER_PORTS + next(_turns) % WORKER_PORTS for _ in range(in_a_row)]
        if ports[0] <= ports[-1] and all(map(is_free, ports)):
            return ports[0]
    raise AssertionError("this worker has no free ports left")


def free_address() -> str:
    return f"127.0.0.1:{free_port()}"
