"""Encodes headers of the PROXY protocol, version 2."""

from ipaddress import ip_address

SIGNATURE = bytes.fromhex("0d0a0d0a000d0a515549540a")


def raw_header(command: int, transport: int, body: bytes = b"") -> bytes:
    return SIGNATURE + bytes([command, transport]) + len(body).to_bytes(2, "big") + body


def proxy_header(client: str, port: int = 50_000, options: bytes = b"") -> bytes:
    source = ip_address(client).packed
    body = source + bytes(len(source)) + port.to_bytes(2, "big") + (443).to_bytes(2, "big") + options
    return raw_header(0x21, 0x11 if len(source) == 4 else 0x21, body)
