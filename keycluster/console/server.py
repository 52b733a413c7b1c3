"""Runs the console with Hypercorn."""

import socket
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, cast

import hypercorn
import hypercorn.trio
import trio

from keycluster.console.app import build_app
from keycluster.console.login import Login
from keycluster.console.review_jobs import ReviewJobs
from keycluster.console.sessions import Sessions
from keycluster.console.settings import Settings

READ_S_MAX: Final = 120


@dataclass(frozen=True, slots=True)
class TlsFiles:
    certificate: Path
    key: Path


class Console:
    def __init__(self, settings: Settings) -> None:
        self.sessions = Sessions(settings)
        self.login = Login(settings, self.sessions)
        self._reviews = ReviewJobs()
        self._app = build_app(settings, self.sessions, self.login, self._reviews)

    async def serve(
        self,
        listener: socket.socket,
        tls: TlsFiles | None = None,
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Serves until it is cancelled. Takes over the bound socket, and closes it."""
        config = hypercorn.Config()
        config.bind = [f"fd://{listener.detach()}"]
        config.accesslog = None  # URLs contain login codes.
        config.loglevel = "WARNING"
        config.include_server_header = False
        config.read_timeout = READ_S_MAX
        config.alpn_protocols = ["http/1.1"]
        if tls is not None:
            config.certfile, config.keyfile = str(tls.certificate), str(tls.key)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.sessions.run)
            await nursery.start(self._reviews.run)
            await nursery.start(hypercorn.trio.serve, cast(Any, self._app), config)
            task_status.started()
