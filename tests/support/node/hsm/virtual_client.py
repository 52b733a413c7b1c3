"""Runs the blocking `HsmClient` in virtual time.

Each call has a thread, which hands its waits to the event loop. Only one of the two runs at a time, so the order of
events stays deterministic.
"""

import os
import threading
from contextlib import contextmanager
from functools import partial
from queue import SimpleQueue
from types import SimpleNamespace
from unittest.mock import patch

import outcome
import trio

from keycluster.client.hsm import client, connection
from keycluster.client.hsm.connection import Connection, ConnectionLost
from keycluster.cluster.environment import DialError, Environment
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire.frames import FRAME_BYTES_MAX, FrameSplitter

TURN_S_MAX = 100
"""In real time."""

_thread = threading.local()


async def run_in_lockstep(work):
    """Like `trio.to_thread.run_sync`, but the event loop runs only while `work` waits."""
    to_loop, to_thread = SimpleQueue(), SimpleQueue()

    def wait(function, *arguments):
        to_loop.put(partial(function, *arguments))
        return to_thread.get(timeout=TURN_S_MAX).unwrap()

    def run():
        _thread.wait = wait
        to_loop.put(outcome.capture(work))

    threading.Thread(target=run, daemon=True).start()
    while not isinstance(step := to_loop.get(timeout=TURN_S_MAX), outcome.Outcome):
        to_thread.put(await outcome.acapture(step))
    return step.unwrap()


async def _with_socket_errors(timeout_s, function, *arguments):
    try:
        with trio.move_on_after(timeout_s):
            return await function(*arguments)
    except (DialError, trio.BrokenResourceError) as error:
        raise ConnectionError(str(error)) from error
    raise TimeoutError("timed out")


class SimulatedSocket:
    def __init__(self, dial, timeout_s):
        self._timeout_s = timeout_s
        self.stream = self._wait(dial)

    def settimeout(self, timeout_s):
        self._timeout_s = timeout_s

    def sendall(self, content):
        self._wait(self.stream.send_all, content)

    def recv(self, count):
        return self._wait(self.stream.receive_some, count)

    def close(self):
        self.stream.close()

    def _wait(self, function, *arguments):
        return _thread.wait(_with_socket_errors, self._timeout_s, function, *arguments)


class SimulatedConnection(Connection):
    def __init__(self, diallers, member, tls, *, timeout_s):
        self.member, self.tls = member, tls
        self.login = 0
        self._splitter = FrameSplitter(FRAME_BYTES_MAX)
        dial = partial(diallers[tls], member.address, expected_public_key=member.identity_key)
        try:
            self._socket = SimulatedSocket(dial, timeout_s)
        except OSError as error:
            raise ConnectionLost(str(error)) from None

    def is_closed_by_member(self):
        return self._socket.stream.ended or self._socket.stream.broken is not None


@contextmanager
def simulated_clients(environment: Environment, diallers):
    """Replaces the clock, randomness and sockets of all clients.

    `diallers` maps each client's TLS context to a `dial_peer` with its identity and CA.
    """
    time = SimpleNamespace(
        monotonic=lambda: environment.clock.now() / SECOND, sleep=lambda seconds: _thread.wait(trio.sleep, seconds)
    )
    system = SimpleNamespace(urandom=environment.entropy.random_bytes, getpid=os.getpid)
    with (
        patch.multiple(
            client, time=time, monotonic=time.monotonic, os=system, Connection=partial(SimulatedConnection, diallers)
        ),
        patch.object(connection, "monotonic", time.monotonic),
    ):
        yield
