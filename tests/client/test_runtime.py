"""The client's background tasks behave like the application's own."""

import asyncio
import subprocess
import sys

import pytest

from keycluster.client.runtime import current_runtime

INTERRUPTED_IN_BACKGROUND = """
import signal, trio
from keycluster.client.runtime import BackgroundTasks, current_runtime

async def interrupted():
    signal.raise_signal(signal.SIGINT)

async def main():
    tasks = BackgroundTasks(current_runtime())
    await tasks.wait_started()
    tasks.group.start_soon(interrupted)
    await trio.sleep(30)

signal.signal(signal.SIGINT, signal.default_int_handler)
try:
    trio.run(main)
except KeyboardInterrupt:
    print("interrupted")
"""


def test_ctrl_c_in_a_background_task_reaches_the_main_task() -> None:
    command = [sys.executable, "-c", INTERRUPTED_IN_BACKGROUND]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (done.stdout, done.stderr) == ("interrupted\n", "")


CLOSED_BEFORE_EXIT = """
from keycluster.client.loop_thread import LoopThread

class Client:
    async def _open(self, connect): ...
    async def aclose(self): ...

thread = LoopThread(Client(), lambda _: None)
thread.start()
thread.stop()
thread.join()
"""


def test_a_closed_client_that_lives_until_the_exit_causes_no_resource_warning() -> None:
    command = [sys.executable, "-W", "always::ResourceWarning", "-c", CLOSED_BEFORE_EXIT]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)
    assert done.stderr == ""


def test_a_waiter_may_be_set_after_its_task_was_cancelled() -> None:
    """A response can arrive before the cancelled caller has run again."""

    async def body() -> None:
        waiter = current_runtime().new_waiter()

        async def wait() -> None:
            await waiter.wait()

        task = asyncio.create_task(wait())
        await asyncio.sleep(0)
        task.cancel()
        waiter.set()
        with pytest.raises(asyncio.CancelledError):
            await task

    asyncio.run(body())
