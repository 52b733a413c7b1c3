"""The KMS plugin's HTTP probes for the kubelet: `/health` for the process, and `/ready` for its key."""

from http import HTTPStatus
from typing import Final, override

import trio

from keycluster.cluster.environment import Network
from keycluster.kubernetes.errors import SetupError
from keycluster.kubernetes.kms_plugin import KmsPlugin
from keycluster.node.common.http import HttpRequest
from keycluster.node.common.monitoring.listener import PLAIN, Answer, ProbeListener
from keycluster.node.common.settings.listeners import MetricsConfig

CHECK_S_MAX: Final = 3.0
USABLE_S: Final = 90.0
"""A successful check counts this long. An API server's own checks, once a minute, then make further calls needless."""
FAILED_S: Final = 5.0


class PluginProbes(ProbeListener):
    def __init__(self, address: str, plugin: KmsPlugin, *, network: Network) -> None:
        super().__init__(MetricsConfig(address), network=network, identity=None)
        self._plugin = plugin
        self._checking = trio.Lock()

    async def listen(self) -> None:
        """Serves until cancelled. Raises SetupError if the port is in use: probes would reach another process."""
        try:
            await self._network.serve_plain(self._config.listen, self.serve)
        except OSError as error:
            raise SetupError(f"--probe-port: can't listen at {self._config.listen}: {error.strerror}") from None

    @override
    async def _answer(self, request: HttpRequest) -> Answer:
        match request.target.partition(b"?")[0]:
            case b"/health":
                return HTTPStatus.OK, b"alive\n", PLAIN
            case b"/ready" if await self._is_key_usable():
                return HTTPStatus.OK, b"ready\n", PLAIN
            case b"/ready":  # The port has no authentication, and the cause names the key and the user.
                return HTTPStatus.SERVICE_UNAVAILABLE, b"not ready: the key can't be used; see the log\n", PLAIN
        return HTTPStatus.NOT_FOUND, b"Not found. This port serves /health and /ready.\n", PLAIN

    async def _is_key_usable(self) -> bool:
        plugin = self._plugin
        async with self._checking:
            if trio.current_time() - plugin.checked_at > (USABLE_S if plugin.is_usable else FAILED_S):
                await plugin.check(CHECK_S_MAX)
        return plugin.is_usable
