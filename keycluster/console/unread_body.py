"""Discards the part of a request's body that a page didn't read, before the response is sent.

Hypercorn handles an early response badly. It closes the connection without `Connection: close`, so the client's next
request fails, or a reset destroys the response. And if its queue for the body is full, the connection never ends.
"""

from typing import Final

import trio
from starlette.datastructures import MutableHeaders
from starlette.types import ASGIApp, Message, Receive, Scope, Send

DISCARD_S_MAX: Final = 5.0


class DiscardUnreadBody:
    """ASGI middleware that holds a response until the body has ended. After `DISCARD_S_MAX`, it closes the connection.

    The application must not call `receive` once it has started its response.
    """

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        has_ended = trio.Event()

        async def receive_part() -> Message:
            message = await receive()
            if not message.get("more_body"):
                has_ended.set()
            return message

        async def discard() -> None:
            while not has_ended.is_set():
                await receive_part()

        async def send_after_body(message: Message) -> None:
            if message["type"] == "http.response.start":
                nursery.start_soon(discard)  # It continues after the deadline, to keep room in Hypercorn's queue.
                with trio.move_on_after(DISCARD_S_MAX):
                    await has_ended.wait()
                if not has_ended.is_set():
                    MutableHeaders(scope=message)["Connection"] = "close"
            await send(message)

        async with trio.open_nursery() as nursery:
            await self._app(scope, receive_part, send_after_body)
            nursery.cancel_scope.cancel()
