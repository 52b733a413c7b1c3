"""Routes trio's name resolution through `RESOLVER`. Not for the client library, which doesn't own its event loop."""

import socket
from typing import Any, override

import trio

from keycluster.host.dialling.resolver import RESOLVER


def use_resolver() -> None:
    """Makes the running event loop use `RESOLVER` from now on. Idempotent."""
    trio.socket.set_custom_hostname_resolver(_Adapter())


class _Adapter(trio.abc.HostnameResolver):
    @override
    async def getaddrinfo(  # Trio's signature.
        self,
        host: bytes | None,
        port: bytes | str | int | None,
        family: int = 0,
        type: int = 0,
        proto: int = 0,
        flags: int = 0,
    ) -> list[Any]:
        return [
            found
            for address in await RESOLVER.resolve((host or b"").decode(), trio.sleep)
            for found in socket.getaddrinfo(address, port, 0, type, proto, socket.AI_NUMERICHOST)
            if family in (socket.AF_UNSPEC, found[0])
        ]

    @override
    async def getnameinfo(self, sockaddr: tuple[str, int] | tuple[str, int, int, int], flags: int) -> tuple[str, str]:
        return await trio.to_thread.run_sync(socket.getnameinfo, sockaddr, flags, abandon_on_cancel=True)
