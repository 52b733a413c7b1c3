"""Runs a test that is marked `virtual_time` on the simulator's clock, network and disk.

Its waits take no real time, and every run has the same order of events. `VIRTUAL_TIME_SEED=7` selects another order.

A socket or a trio thread fails the test. That rules out the command line, PyKMIP, PKCS #11 tokens and RSA application
keys. Nothing warns of two other limits: the members' files are in `environment.disk`, not in `tmp_path`, and the
network checks certificates with a model of TLS. A test of files or of a handshake therefore runs in real time.
"""

import gc
import itertools
import os
from contextlib import closing
from random import Random

import trio

from keycluster.cluster.environment import Environment
from keycluster.cluster.types import SECOND
from keycluster.node.system.environment import RealEntropy, real_environment
from keycluster.simulations.disk import CrashDisk
from keycluster.simulations.region.environment.clock import SimClock
from keycluster.simulations.region.environment.deterministic import run_deterministically
from keycluster.simulations.region.environment.entropy import SimEntropy
from keycluster.simulations.region.environment.helpers import SimHelpers
from keycluster.simulations.region.environment.network import SimNetwork
from keycluster.simulations.region.environment.wire import Wire
from tests.support.ports import free_address

SEED = int(os.environ.get("VIRTUAL_TIME_SEED", "0"))
DEADLINE_S = 600
"""In virtual time. Members poll each other, so a test that hangs never looks like a deadlock."""


class EntropyWithHpke(SimEntropy):
    """A recovery key is a real X25519 key, which the simulator's stand-in for HPKE can't use."""

    new_wrap_key_pair = RealEntropy.new_wrap_key_pair
    wrap = RealEntropy.wrap
    unwrap = RealEntropy.unwrap


class SimulatedHost:
    """The machine on which all of a test's members and clients run."""

    def __init__(self, wire: Wire, disk: CrashDisk, seed: int) -> None:
        self.ports = itertools.count(20_000)
        self.environment = Environment(
            clock=SimClock(wire, base_ns=1_000 * SECOND),
            entropy=EntropyWithHpke(str(seed)),
            disk=disk.mount(),
            audit_disk=disk.mount(),
            network=SimNetwork(wire, Random(seed)).of("host"),
            helpers=SimHelpers(),
        )


_host = trio.lowlevel.RunVar("host", default=None)


def is_virtual_time() -> bool:
    return _host.get() is not None


def current_environment() -> Environment:
    """Returns the simulated environment in virtual time, and otherwise a new real one."""
    return host.environment if (host := _host.get()) else real_environment()


def unused_address() -> str:
    """Returns an address in the network of `current_environment`."""
    return f"127.0.0.1:{next(host.ports)}" if (host := _host.get()) else free_address()


def run_in_virtual_time(test, *, seed=SEED, clock=None, instruments=()):
    """Replaces `trio.run`. pytest-trio passes `clock` and `instruments`, if the test has such fixtures."""
    assert clock is None, "virtual time has its own clock"
    assert not instruments, "virtual time takes no instruments"

    async def main():
        wire = Wire()
        _host.set(SimulatedHost(wire, disk, seed))
        trio.lowlevel.spawn_system_task(wire.run)  # A nursery would wrap the test's failure into a group.
        with trio.fail_after(DEADLINE_S):
            return await test()

    with closing(CrashDisk(seed)) as disk:
        disk.delay_s = 0.001  # Lets messages overtake a write.
        try:
            return run_deterministically(main, seed=seed)
        finally:
            # The run has undone `_short_collections` of tests/conftest.py. Its own garbage is still young.
            gc.collect(1)
            gc.freeze()
