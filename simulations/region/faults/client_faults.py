"""Faults of client programs. `nemesis.py` describes how faults are injected.

A killed program's requests may still take effect without anyone learning of it, so the checkers treat their outcome as
unknown. A paused program receives responses late, possibly after its own deadline.
"""

import random

from keycluster.simulations.faults import Fault, FaultKind
from keycluster.simulations.region.clients import SimClient
from keycluster.simulations.region.faults.nemesis import Nemesis, Strike


def client_crash(nemesis: Nemesis, fault: Fault, rng: random.Random) -> str | None:
    """Kills a client with SIGKILL. A new process soon starts on that machine (`SimClient.work`)."""
    client = _victim(nemesis, rng)
    if client is None:
        return None
    client.kill()
    return client.name


def client_pause(nemesis: Nemesis, fault: Fault, rng: random.Random) -> str | None:
    """Pauses a client with SIGSTOP, possibly beyond its connections' timeouts and its deadlines."""
    client = _victim(nemesis, rng)
    if client is None or client.process is None or client.process.paused:
        return None
    client.process.pause()
    nemesis.lasts(fault, client.process.resume)
    return client.name


def _victim(nemesis: Nemesis, rng: random.Random) -> SimClient | None:
    """Picks a running client."""
    running = [client for client in nemesis.programs if client.process is not None]
    return rng.choice(running) if running else None


CLIENT_STRIKES: dict[FaultKind, Strike] = {
    FaultKind.CLIENT_CRASH: client_crash,
    FaultKind.CLIENT_PAUSE: client_pause,
}
