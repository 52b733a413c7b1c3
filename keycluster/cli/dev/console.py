"""The web console of `keycluster dev`.

`dev` only opens the port. The console's process starts at the first connection, so a region whose console nobody
visits pays nothing for it.
"""

import secrets
import socket
from pathlib import Path
from typing import Final

import trio

from keycluster.cli.common.console_extra import INSTALL_HINT, LINK_CODE_VARIABLE, has_console_extra
from keycluster.cli.dev.processes import Processes
from keycluster.cli.dev.settings import HOST

LOG: Final = "console.log"


class DevConsole:
    def __init__(self) -> None:
        self._listener = socket.create_server((HOST, 0)) if has_console_extra() else None
        self._code = secrets.token_urlsafe()

    @property
    def line(self) -> str:
        """The line for `dev`'s output."""
        if self._listener is None:
            return f"web console: not installed; {INSTALL_HINT}"
        port = self._listener.getsockname()[1]
        return f"web console (logs in once): http://{HOST}:{port}/login/link?code={self._code}"

    async def run(self, processes: Processes, endpoints: Path) -> None:
        """Waits for the first connection, then hands the port over to a `keycluster console`."""
        if self._listener is None:
            return
        with self._listener as listener:
            await trio.lowlevel.wait_readable(listener)
            processes.spawn(
                "console",
                ["console", f"--endpoints={endpoints}", "--login-link", f"--listen-fd={listener.fileno()}"],
                log=endpoints.with_name(LOG),
                variables={LINK_CODE_VARIABLE: self._code},
                pass_fds=[listener.fileno()],
            )
