"""Checks that a member kills a request server only if a fault has paused it.

The member starts a replacement and clients retry, so no other check would notice a server that hangs by itself.
"""

from collections.abc import Callable
from typing import Final, cast

import trio

from keycluster.simulations.region.environment.children import SimChild
from keycluster.simulations.region.node import SimNode

CHECKER: Final = "server-kills"
KILLED: Final = "a request server hangs, and is killed"
"""The member's log line, which comes just before the kill."""
CATCH_UP_S: Final = 1.0
"""The time that a server may need to respond to its member after a pause."""


def check_kill(node: SimNode, number: int, found: Callable[[str, str], None]) -> None:
    """Checks that a fault had paused request server `number`, which its member is about to kill."""
    pool = None if node.running is None else node.running.pool
    for server in [] if pool is None else pool.servers:
        if server.number == number and server.life is not None:
            process = cast(SimChild, server.life.child).process
            if not (process.killed or process.paused or trio.current_time() - process.resumed_at <= CATCH_UP_S):
                found(CHECKER, f"{node.name} killed its request server {number}, which no fault had paused")
