"""Moves the wall clock of child processes with libfaketime, so that OpenSSL's certificate checks follow it too."""

import sys
from concurrent.futures import ProcessPoolExecutor
from io import BytesIO, TextIOWrapper
from multiprocessing import get_context
from pathlib import Path

import pytest

from keycluster.cli.main import main


class FakeTime:
    """Applies to the processes that the test starts from now on, but not to the test's own."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        library = next(Path(sys.prefix, "faketime").glob("usr/lib/*/faketime/libfaketimeMT.so.1"), None)
        if library is None:
            pytest.skip("needs libfaketime: run `make faketime`")
        self._file = directory / "clock"
        self.jump_to(0)
        variables = {
            "LD_PRELOAD": str(library),
            "FAKETIME_TIMESTAMP_FILE": str(self._file),
            "FAKETIME_CACHE_DURATION": "1",
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
            # With this workaround on, Python's threads stall for longer than an election timeout.
            "FAKETIME_FORCE_MONOTONIC_FIX": "0",
            "NO_FAKE_STAT": "1",
        }
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        self._client = ProcessPoolExecutor(1, get_context("spawn"))

    def close(self) -> None:
        self._client.shutdown()

    def run(self, words: list[str], given: str) -> tuple[int, str, str]:
        """Returns a client command's exit status, output and errors. One process runs them all, to save its imports."""
        return self._client.submit(_run, words, given).result(timeout=120)

    def jump_to(self, days: int) -> None:
        """Sets the clocks `days` ahead of the real time. Running processes follow within two seconds."""
        new = self._file.with_suffix(".new")
        new.write_text(f"+{days}d")
        new.replace(self._file)


def _run(words: list[str], given: str) -> tuple[int, str, str]:
    streams = BytesIO(given.encode()), BytesIO(), BytesIO()
    sys.stdin, sys.stdout, sys.stderr = (TextIOWrapper(stream, write_through=True) for stream in streams)
    return main(words), streams[1].getvalue().decode(), streams[2].getvalue().decode()
