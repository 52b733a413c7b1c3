"""Opens a tunnel through an HTTP proxy (RFC 9110, 9.3.6)."""

import re
from typing import Final

import trio

from keycluster.cluster.environment import ByteStream, DialError
from keycluster.host.dialling.proxy import Proxy

HEAD_BYTES_MAX: Final = 16_384
_HEAD: Final = re.compile(rb"HTTP/1\.[01] (\d{3})\b.*?\n\r?\n", re.DOTALL)


async def open_tunnel(stream: ByteStream, proxy: Proxy, address: str) -> None:
    """Turns a stream to the proxy into one to a TLS server. The caller sets the deadline. Raises `DialError`."""
    headers = "".join(f"{name}: {value}\r\n" for name, value in {"Host": address, **proxy.headers}.items())
    head = b""
    try:
        await stream.send_all(f"CONNECT {address} HTTP/1.1\r\n{headers}\r\n".encode())
        # A TLS server waits for its client, so this can't read beyond the proxy's response.
        while (found := _HEAD.match(head)) is None:
            if len(head) >= HEAD_BYTES_MAX or not (part := await stream.receive_some(HEAD_BYTES_MAX - len(head))):
                raise DialError(f"the proxy {proxy.address} sends no valid HTTP response")
            head += part
    except trio.BrokenResourceError as error:
        raise DialError(f"the connection to the proxy {proxy.address} broke: {error}") from error
    if not found[1].startswith(b"2"):
        raise DialError(f"the proxy {proxy.address} refuses to connect to {address}: status {found[1].decode()}")
