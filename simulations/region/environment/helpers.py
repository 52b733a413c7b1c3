"""Simulates a node's helper processes and threads by running their work inline after a short delay."""

from collections.abc import Callable
from hashlib import sha256
from importlib import import_module
from typing import Final

import trio

HELPER_S: Final = 0.2
THREAD_S: Final = 0.02

STAND_INS: Final[dict[str, Callable[[bytes], bytes]]] = {
    "keycluster.node.hsm.passwords": lambda question: sha256(question).digest(),
    "keycluster.node.common.system.page_cache": lambda _path: b"",
}
"""Replacements for helpers. Argon2id would dominate the time of a run, and a simulated disk has no kernel cache."""


class SimHelpers:
    """The `Helpers` interface."""

    cores = 2

    async def compute[T](self, work: Callable[[], T]) -> T:
        await trio.sleep(THREAD_S)
        return work()

    async def run_apart(self, module: str, question: bytes) -> bytes:
        return await self.run(module, question)

    async def run_when_idle(self, module: str, question: bytes) -> bytes:
        return await self.run(module, question)

    async def run(self, module: str, question: bytes) -> bytes:
        await trio.sleep(HELPER_S)
        work = STAND_INS.get(module) or import_module(module).answer
        answer: bytes = work(question)
        return answer
