"""Parses and formats addresses: `host:port`, with an IPv6 host in brackets."""

PORT_MAX = 65535
HOST_LENGTH_MAX = 253  # RFC 1035, 2.3.4: a domain name's 255 octets on the wire are 253 characters of text.
LABEL_LENGTH_MAX = 63  # Same section. Python can't resolve a name with a longer or an empty label.

_HOST_PUNCTUATION = frozenset("-._:%")


class AddressMalformed(ValueError):
    """The string is not an address. The message describes the expected form."""


def split_address(address: str) -> tuple[str, int]:
    """Splits `host:port` or `[ipv6]:port` into host and port. Raises `AddressMalformed`.

    Only the canonical form is accepted, so `join_address` returns exactly the same string.
    """
    host, colon, port_text = address.rpartition(":")
    bracketed = host.startswith("[") and host.endswith("]")
    if bracketed:
        host = host[1:-1]
    port_ok = port_text.isascii() and port_text.isdigit() and len(port_text) <= len(str(PORT_MAX))
    if not colon or not port_ok or not _is_host(host) or bracketed != (":" in host):
        raise AddressMalformed(f"{address[:300]!r} is not an address: write host:port, or [host]:port for IPv6")
    port = int(port_text)
    if port > PORT_MAX or port_text != str(port):
        raise AddressMalformed(f"{address[:300]!r} has no port between 0 and {PORT_MAX} after its last colon")
    return host, port


def join_address(host: str, port: int) -> str:
    """Formats an address in the form that `split_address` accepts."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _is_host(host: str) -> bool:
    if not 0 < len(host) <= HOST_LENGTH_MAX or not host.isascii():
        return False
    if not all(0 < len(label) <= LABEL_LENGTH_MAX for label in host.removesuffix(".").split(".")):
        return False
    return all(letter.isalnum() or letter in _HOST_PUNCTUATION for letter in host)
