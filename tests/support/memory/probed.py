"""Starts servers with a memory probe (`probe.py`), and finds what a repeated step leaves behind in them."""

import json
import logging
import marshal
import os
import socket
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from unittest.mock import patch

import keycluster
from tests.support.memory.probe import COMMANDS, DESCRIPTORS, MALLOC
from tests.support.memory.small_caches import CANCELLED_TIMERS
from tests.support.paths import TESTS

CLIENT = "client"
"""The name of the test's own process."""
PRODUCT = str(Path(keycluster.__file__).parent)
PRODUCT_BYTES_MIN = 4
"""The growth per repetition that makes a line of the product a suspect: half of a list's pointer."""
LIBRARY_BYTES_MIN = 24
"""The same for other lines, which vary more: the smallest object."""
GROWTH_MIN = {DESCRIPTORS: 0.25, MALLOC: 2_048}
ROUNDS = 5
"""A leak keeps its rate in ever longer rounds. Buffers, requests in flight and small caches don't."""

SITE = """
import sys
if {{"keycluster", "request-server"}} & set(sys.orig_argv):
    sys.path.append({root!r})
    from tests.support.memory import probe
    probe.install({directory!r}, has_small_caches={has_small_caches})
    exec({patch!r})
"""


class Probes:
    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def ask(self, command: str) -> dict:
        """Returns the result of each running server, under a name like `node.PID`."""
        results = {}
        for path in self._directory.glob("*.sock"):
            with socket.socket(socket.AF_UNIX) as connection:
                connection.settimeout(60)
                try:
                    connection.connect(str(path))
                except ConnectionRefusedError:  # The process has exited.
                    continue
                connection.sendall(command.encode())
                with connection.makefile("rb") as stream:
                    results[path.stem] = json.load(stream)
        assert results, "no server has loaded the probe"
        return results

    def _ask_all(self, command: str) -> dict:
        return {CLIENT: COMMANDS[command](), **self.ask(command)}

    def _allocations_after(self, step: Callable[[], object], times: int) -> bytes:
        """Returns one marshalled object, which the probe ignores. Decoded JSON would count as the client's growth."""
        for _ in range(times):
            step()
        return marshal.dumps(self._ask_all("allocations"))

    def leaks(self, step: Callable[[], object], times: int) -> dict[tuple[str, str], float]:
        """Returns the growth per repetition of each process and line that leaks.

        Compares the live allocations after `times` and three times as many repetitions. While any line has grown in
        every round so far, another round of twice the length follows, up to `ROUNDS`.
        """
        step()  # Imports are slow while they are traced.
        logging.disable()  # pytest keeps every log record.
        self._ask_all("start")
        try:
            before, suspects = self._allocations_after(step, times), None
            for _ in range(ROUNDS):
                times *= 2
                after = self._allocations_after(step, times)
                grown = _grown(marshal.loads(before), marshal.loads(after), times)
                before, suspects = after, {at: size for at, size in grown.items() if suspects is None or at in suspects}
                if not suspects:
                    break
            return suspects
        finally:
            logging.disable(logging.NOTSET)
            self._ask_all("stop")


def _growth_min(line: str) -> float:
    return GROWTH_MIN.get(line, PRODUCT_BYTES_MIN if line.startswith(PRODUCT) else LIBRARY_BYTES_MIN)


def _grown(before: dict, after: dict, times: int) -> dict[tuple[str, str], float]:
    assert before.keys() == after.keys(), "a server started or exited"
    return {
        (process, line): growth
        for process, lines in after.items()
        for line, size in lines.items()
        if (growth := (size - before[process].get(line, 0)) / times) >= _growth_min(line)
    }


@contextmanager
def probed(*, has_small_caches: bool = True, plant: str = "") -> Iterator[Probes]:
    """Gives a probe to each server that starts inside the block. `plant` is code that each runs first."""
    with tempfile.TemporaryDirectory() as directory:  # pytest's directories are too long for a socket's path.
        Path(directory, "sitecustomize.py").write_text(
            SITE.format(root=str(TESTS.parent), directory=directory, has_small_caches=has_small_caches, patch=plant)
        )
        path = os.pathsep.join(filter(None, (directory, os.environ.get("PYTHONPATH"))))
        with patch.dict(os.environ, PYTHONPATH=path), ExitStack() as stack:
            for module, limits in CANCELLED_TIMERS.items() if has_small_caches else ():
                stack.enter_context(patch.multiple(module, **limits))
            yield Probes(Path(directory))
