"""Discards the part of a request's body that a page didn't read, before the response is sent.

Hypercorn handles an early response badly. If its queue for the body is full, the connection hangs forever. Otherwise
it reads the rest of the body without a deadline, even after a response with `Connection: close`.
"""

from contextlib import AsyncExitStack, suppress
from typing import Any, Final, cast

import trio
from hypercorn.events import Closed
from starlette.datastructures import MutableHeaders
from starlette.types import ASGIApp, Message, Receive, Scope, Send

BODY_S_MAX: Final = 60.0
"""This long after a request's start, the response is sent anyway, and the connection is closed. Pages and logins have
the same limit, as they read the body too."""


class DiscardUnreadBody:
    """The outermost ASGI middleware. The application must not call `receive` once it has started its response."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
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
                    # ASGI can't close a connection, so this goes past Hypercorn's stream and protocol to its server.
                    afterwards.push_async_callback(cast(Any, send).__self__.send.__self__.send, Closed())
            with suppress(OSError):  # The client has left. From inside a nursery, Hypercorn would log that as a bug.
                await send(message)

        async with AsyncExitStack() as afterwards, trio.open_nursery() as nursery:
            await self._app(scope, receive_part, send_after_body)
            nursery.cancel_scope.cancel()
