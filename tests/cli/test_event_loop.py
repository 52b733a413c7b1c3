"""Ctrl-C and timeouts during a command's calls."""

import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextvars import ContextVar

import anyio
import pytest

from keycluster.cli.common.event_loop import run_on_asyncio
from keycluster.client import credentials
from keycluster.client.errors import CredentialsUnavailable


@pytest.fixture(autouse=True)
def _default_handler() -> Iterator[None]:
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    assert signal.signal(signal.SIGINT, before) is signal.default_int_handler


def interrupt() -> None:
    signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)


def test_a_credential_source_that_hangs_doesnt_keep_the_process_alive() -> None:
    code = """
import anyio, threading
from keycluster.cli.common.event_loop import run_on_asyncio
from keycluster.client.credentials import in_thread
async def give_up():
    with anyio.move_on_after(0.05):
        await in_thread(threading.Event().wait)
run_on_asyncio(give_up)
"""
    subprocess.run([sys.executable, "-c", code], timeout=20, check=True)


def test_reads_of_credentials_keep_their_context_and_are_limited(monkeypatch) -> None:
    monkeypatch.setattr(credentials, "THREADS_MAX", 3)
    trace, ends = ContextVar("trace"), threading.Event()

    async def read() -> None:
        trace.set("id")
        assert await credentials.in_thread(trace.get) == "id"
        for _ in range(5):
            with anyio.move_on_after(0.01):
                await credentials.in_thread(ends.wait)

    try:
        with pytest.raises(CredentialsUnavailable, match="3 earlier reads"):
            run_on_asyncio(read)
    finally:
        ends.set()


@pytest.mark.timeout(10)
def test_it_interrupts_a_blocking_read() -> None:
    """A command may read a policy from standard input between two calls."""
    reader, writer = os.pipe()

    async def read() -> None:
        threading.Timer(0.05, interrupt).start()
        os.read(reader, 1)

    with pytest.raises(KeyboardInterrupt):
        run_on_asyncio(read)
    os.close(reader)
    os.close(writer)


@pytest.mark.timeout(10)
def test_it_waits_for_a_worker_thread() -> None:
    """Otherwise the command would close a file that the thread still uses."""
    steps = []

    def work() -> None:
        time.sleep(0.05)
        interrupt()
        time.sleep(0.1)
        steps.append("worked")

    async def run() -> None:
        try:
            await anyio.to_thread.run_sync(work)
            await anyio.sleep_forever()
        finally:
            steps.append("closed")

    with pytest.raises(KeyboardInterrupt):
        run_on_asyncio(run)
    assert steps == ["worked", "closed"]
