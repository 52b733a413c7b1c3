"""Connections go to the process that has the fewest, and none hangs if that process is gone."""

import os
import socket
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from keycluster.node.common.system.hand_over import Inlet, Outlet, hand_to_idlest


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as opened:
        yield opened


def way(stack: ExitStack, *, takes: bool = True) -> tuple[Outlet, Inlet]:
    outlet = Outlet(lambda: takes)
    stack.callback(outlet.close)
    inlet = Inlet((os.dup(outlet.theirs[0]), outlet.theirs[1]))
    stack.callback(inlet._socket.close)
    outlet.passed_on()
    return outlet, inlet


def offer(stack: ExitStack, outlets: list[Outlet], *, here: int) -> socket.socket | None:
    """The client's end, if the connection was handed over."""
    client, accepted = socket.socketpair()
    stack.enter_context(client).settimeout(5)
    with accepted:
        return client if hand_to_idlest(outlets, accepted, here=here) else None


def test_the_idlest_gets_it(stack: ExitStack) -> None:
    (first, inlet), (second, _), (unready, _) = way(stack), way(stack), way(stack, takes=False)
    outlets = [unready, first, second]
    clients = [offer(stack, outlets, here=2) for _ in range(5)]
    assert [outlet.connections() for outlet in outlets] == [0, 2, 2]
    assert clients[4] is None
    with inlet.accept()[0] as taken:
        taken.sendall(b"hello")
    inlet.ended()
    assert clients[0].recv(9) == b"hello"
    assert first.connections() == 1
    assert offer(stack, outlets, here=2) is not None
    assert first.connections() == 2


def test_connections_of_a_process_that_is_gone_are_closed(stack: ExitStack) -> None:
    outlet, inlet = way(stack)
    waiting = offer(stack, [outlet], here=9)
    inlet._socket.close()
    assert waiting.recv(1) == b""
    assert offer(stack, [outlet], here=9) is None
