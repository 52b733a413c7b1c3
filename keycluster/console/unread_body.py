"""Discards the part of a request's body that a page didn't read, before the response is sent.

Hypercorn handles an early response badly. It closes the connection without `Connection: close`, so the client's next
request fails, or a reset destroys the response. And if its queue for the body is full, the connection never closes.
"""

from typing import Final

import trio
from starlette.datastructures import MutableHeaders
from starlette.types import ASGIApp, Message, Receive, Scope, Send

BODY_S_MAX: Final = 60.0
"""Counted from the start of the request. Pages and logins have the same limit, as they read the body too."""


class DiscardUnreadBody:
    """ASGI middleware that holds a response until the request's body has ended.

    After `BODY_S_MAX`, it sends the response anyway, with `Connection: close`. The application must not call `receive`
    once it has started its response.
    """

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        has_ended, deadline = trio.Event(), trio.current_time() + BODY_S_MAX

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
                nursery.start_soon(discard)  # It outlasts the deadline, to keep Hypercorn's queue from filling.
                with trio.move_on_at(deadline):
                    await has_ended.wait()
                if not has_ended.is_set():
                    MutableHeaders(scope=message)["Connection"] = "close"
            await send(message)

        async with trio.open_nursery() as nursery:
            await self._app(scope, receive_part, send_after_body)
            nursery.cancel_scope.cancel()
