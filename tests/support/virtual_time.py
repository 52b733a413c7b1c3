"""Runs a test that is marked `virtual_time` on the simulator's clock and network.

Its waits take no real time, and every run has the same order of events. `VIRTUAL_TIME_SEED=7` selects another order.
Files are real, but are read and written on the event loop.

A socket or a trio thread fails the test. That rules out the command line, PyKMIP, PKCS #11 tokens and RSA application
keys. The network checks certificates with a model of TLS, so a test of a handshake runs in real time too.
"""

import gc
import itertools
import os
from functools import partial
from random import Random

import trio

from keycluster.cluster.environment import Environment
from keycluster.cluster.key_specs import Family
from keycluster.cluster.types import SECOND
from keycluster.node.common.system.environment import RealDisk, RealEntropy, real_environment
from keycluster.simulations.region.environment.clock import SimClock
from keycluster.simulations.region.environment.deterministic import run_deterministically
from keycluster.simulations.region.environment.entropy import RSA_BITS, SimEntropy
from keycluster.simulations.region.environment.helpers import SimHelpers
from keycluster.simulations.region.environment.network import SimNetwork
from keycluster.simulations.region.environment.wire import Wire
from tests.support.ports import free_address

SEED = int(os.environ.get("VIRTUAL_TIME_SEED", "0"))
DEADLINE_S = 600
"""In virtual time. Members poll each other, so a test that hangs never looks like a deadlock."""
DISK_S = 0.001
"""Lets messages overtake a write."""


class InlineDisk(RealDisk):
    """Real files without threads, so that only the seed determines the order of events."""

    async def run(self, work):
        await trio.lowlevel.checkpoint_if_cancelled()
        with trio.CancelScope(shield=True):  # Like work in a thread, it isn't abandoned.
            await trio.sleep(DISK_S)
        return work()

    async def run_append(self, path, offset, content, *, synced=True):
        await self.run(lambda: self.append(path, offset, content, synced=synced))

    def create(self, path, content):
        # The real one draws a temporary name from the system's randomness, against other processes.
        if path.exists():
            raise FileExistsError(path)
        self.replace(path, content)


class EntropyOfEveryKind(SimEntropy):
    """Uses real randomness where the library accepts no seed. Those values have fixed sizes, and change no event.

    A recovery key is a real X25519 key, which the simulator's stand-in for HPKE can't use.
    """

    new_wrap_key_pair = RealEntropy.new_wrap_key_pair
    wrap = RealEntropy.wrap
    unwrap = RealEntropy.unwrap

    def new_private_key(self, spec):
        is_seeded = spec.family is not Family.RSA or spec.size == RSA_BITS
        return super().new_private_key(spec) if is_seeded else RealEntropy.new_private_key(spec)

    def sign(self, key, *arguments):
        return RealEntropy.sign(key, *arguments) if key.spec.family is Family.ML_DSA else super().sign(key, *arguments)


class SimulatedHost:
    """The machine on which all of a test's members and clients run."""

    def __init__(self, wire: Wire, seed: int) -> None:
        self.ports = itertools.count(20_000)
        self.new_clock = partial(SimClock, wire, base_ns=1_000 * SECOND)
        self.environment = Environment(
            clock=self.new_clock(),
            entropy=EntropyOfEveryKind(str(seed)),
            disk=InlineDisk(),
            audit_disk=InlineDisk(),
            network=SimNetwork(wire, Random(seed)).of("host"),
            helpers=SimHelpers(),
        )


_host = trio.lowlevel.RunVar("host", default=None)


def is_virtual_time() -> bool:
    return trio.lowlevel.in_trio_run() and _host.get() is not None


def current_environment() -> Environment:
    """Returns the simulated environment in virtual time, and otherwise a new real one."""
    return _host.get().environment if is_virtual_time() else real_environment()


def new_clock() -> SimClock:
    """Returns a clock in virtual time that a test can set apart from the others."""
    return _host.get().new_clock()


def unused_address() -> str:
    """Returns an address in the network of `current_environment`."""
    return f"127.0.0.1:{next(_host.get().ports)}" if is_virtual_time() else free_address()


async def run_blocking(work):
    """Runs `work` in a thread or, in virtual time, at once."""
    return work() if is_virtual_time() else await trio.to_thread.run_sync(work)


def run_in_virtual_time(test, *, seed=SEED, clock=None, instruments=()):
    """Replaces `trio.run`. pytest-trio passes `clock` and `instruments`, if the test has such fixtures."""
    assert clock is None, "virtual time has its own clock"
    assert not instruments, "virtual time takes no instruments"

    async def main():
        wire = Wire()
        _host.set(SimulatedHost(wire, seed))
        trio.lowlevel.spawn_system_task(wire.run)  # A nursery would wrap the test's failure into a group.
        with trio.fail_after(DEADLINE_S):
            return await test()

    try:
        return run_deterministically(main, seed=seed)
    finally:
        # The run has undone `_short_collections` of tests/conftest.py. Its own garbage is still young.
        gc.collect(1)
        gc.freeze()
