"""Raises an exception if simulated code bypasses the environment and uses real clocks, randomness, sockets or threads.

Clocks, system randomness and the global generator are denied to callers in the product's modules. Sockets and threads
are denied to all callers, since nothing in a simulated run needs them. Only the simulation's own thread is guarded. The
guards replace module attributes, so they miss a function imported with `from time import time`.
"""

import os
import random
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, NoReturn

from trio import _threads

PRODUCT = ("keycluster.node", "keycluster.trail", "keycluster.officer", "keycluster.cluster", "keycluster.client")

PASSED_THROUGH = frozenset({"os", "random", "secrets", "uuid", "tempfile"})
"""Modules that call these functions on behalf of others. Their callers are checked instead."""

CLOCKS = ("time", "time_ns", "monotonic", "monotonic_ns", "perf_counter", "perf_counter_ns", "clock_gettime",
          "clock_gettime_ns", "sleep")  # fmt: skip
RANDOM = ("random", "uniform", "randint", "randrange", "getrandbits", "randbytes", "choice", "choices", "sample",
          "shuffle", "gauss", "expovariate", "seed")  # fmt: skip


Refuse = Callable[[str], NoReturn]


class EnvironmentBypassed(RuntimeError):
    """Simulated code used a real clock, real randomness, a socket or a thread."""


@contextmanager
def guarded(report: Callable[[BaseException], object]) -> Iterator[None]:
    """Blocks real clocks, randomness, sockets and threads. Attempts are also passed to `report`, since their exceptions
    may be caught."""
    with ExitStack() as stack:

        def refuse(what: str) -> NoReturn:
            bypassed = EnvironmentBypassed(
                f"{what} in a simulated run, past the seams of keycluster.cluster.environment"
            )
            report(bypassed)
            raise bypassed

        def replace(owner: Any, name: str, guard: object) -> None:
            stack.callback(setattr, owner, name, getattr(owner, name))
            setattr(owner, name, guard)

        for name in CLOCKS:
            replace(time, name, _refuse_product(f"time.{name}", getattr(time, name), refuse))
        for name in RANDOM:
            replace(random, name, _refuse_product(f"random.{name}", getattr(random, name), refuse))
        for owner, name in ((os, "urandom"), (os, "getrandom"), (random, "_urandom")):
            replace(owner, name, _refuse_product("os.urandom", getattr(owner, name), refuse))
        replace(socket.socket, "__init__", _refuse_all("a socket", socket.socket.__init__, refuse))
        replace(_threads, "start_thread_soon", _refuse_all("a thread", vars(_threads)["start_thread_soon"], refuse))
        yield


def _refuse_product(what: str, original: Callable[..., Any], refuse: Refuse) -> Callable[..., Any]:
    thread = threading.get_ident()

    def guard(*args: Any, **named: Any) -> Any:
        if threading.get_ident() == thread:
            frame = sys._getframe(1)
            while frame.f_back is not None and frame.f_globals.get("__name__") in PASSED_THROUGH:
                frame = frame.f_back
            if str(frame.f_globals.get("__name__")).startswith(PRODUCT):
                refuse(f"{frame.f_globals['__name__']}, line {frame.f_lineno}, calls {what}")
        return original(*args, **named)

    return guard


def _refuse_all(what: str, original: Callable[..., Any], refuse: Refuse) -> Callable[..., Any]:
    thread = threading.get_ident()

    def guard(*args: Any, **named: Any) -> Any:
        if threading.get_ident() == thread:
            refuse(f"{what} is wanted")
        return original(*args, **named)

    return guard
