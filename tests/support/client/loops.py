"""Runs an async function on asyncio or trio."""

from collections.abc import Awaitable, Callable

import anyio

Body = Callable[[], Awaitable[object]]
Run = Callable[[Body], None]


def run_on(backend: str, body: Body) -> None:
    """Runs `body` to completion, with a timeout of 30 seconds."""

    async def main() -> None:
        with anyio.fail_after(30):
            await body()

    anyio.run(main, backend=backend)
