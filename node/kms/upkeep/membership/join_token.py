"""The string form of a join token, which an operator copies from the region to a new node (security.md, 8).

    `keycluster-join-1.` ‖ Base64url without padding of
    token id 16 ‖ secret 32 ‖ SHA-256 of the client CA 32 ‖ count u8 ‖ (length u8 ‖ address)… ‖ checksum 4

The addresses are native API endpoints to which the new node can send its request. The checksum is the start of the
SHA-256 of all preceding bytes. It distinguishes a token that was truncated in copying from one that the region rejects.
"""

import base64
import binascii
from dataclasses import dataclass
from hashlib import sha256

from keycluster.cluster.schema.region.members import TOKEN_ID_BYTES
from keycluster.node.common.settings.addresses import AddressMalformed, split_address

PREFIX = "keycluster-join-1."
SECRET_BYTES = 32
FINGERPRINT_BYTES = 32
CHECK_BYTES = 4
ADDRESSES_MAX = 8
ADDRESS_BYTES_MAX = 255
TEXT_CHARS_MAX = 4_096  # Longer than any token: eight addresses of 255 bytes give 2,900 characters.

_FIXED_BYTES = TOKEN_ID_BYTES + SECRET_BYTES + FINGERPRINT_BYTES + 1


class JoinTokenMalformed(ValueError):
    """The string is not a complete join token."""

    def __init__(self) -> None:
        super().__init__(f"this is not a complete join token: a token starts with {PREFIX!r} and has no spaces")


@dataclass(frozen=True, slots=True, repr=False)
class JoinToken:
    """Lets one node join, once, within an hour. Treat it as a password: a join needs nothing else."""

    token_id: bytes
    secret: bytes
    client_ca_fingerprint: bytes
    addresses: tuple[str, ...]


def format_join_token(token: JoinToken) -> str:
    """Returns the token's canonical string. Raises ValueError for a part of the wrong length or a malformed address."""
    if not 0 < len(token.addresses) <= ADDRESSES_MAX:
        raise ValueError(f"a join token has 1 to {ADDRESSES_MAX} addresses, not {len(token.addresses)}")
    lengths = (len(token.token_id), len(token.secret), len(token.client_ca_fingerprint))
    if lengths != (TOKEN_ID_BYTES, SECRET_BYTES, FINGERPRINT_BYTES):
        raise ValueError(f"a join token's parts have {lengths} bytes")
    parts = [token.token_id, token.secret, token.client_ca_fingerprint, bytes((len(token.addresses),))]
    for address in token.addresses:
        split_address(address)
        parts += [len(address).to_bytes(1, "big"), address.encode()]
    content = b"".join(parts)
    content += sha256(content).digest()[:CHECK_BYTES]
    return PREFIX + base64.urlsafe_b64encode(content, padded=False).decode()


def parse_join_token(text: str) -> JoinToken:
    """Parses the output of `format_join_token`. Raises `JoinTokenMalformed` for any other string."""
    if len(text) > TEXT_CHARS_MAX or not text.startswith(PREFIX) or not text.isascii():
        raise JoinTokenMalformed
    try:
        content = base64.b64decode(text.removeprefix(PREFIX), b"-_", padded=False, ignorechars=b"")
    except binascii.Error:
        raise JoinTokenMalformed from None
    body = content[:-CHECK_BYTES]
    if len(body) <= _FIXED_BYTES:
        raise JoinTokenMalformed
    secret_end = TOKEN_ID_BYTES + SECRET_BYTES
    try:
        token = JoinToken(
            token_id=body[:TOKEN_ID_BYTES],
            secret=body[TOKEN_ID_BYTES:secret_end],
            client_ca_fingerprint=body[secret_end : _FIXED_BYTES - 1],
            addresses=_parse_addresses(body[_FIXED_BYTES - 1 :]),
        )
        # Re-encoding verifies the checksum, the order and lengths of all parts, and Base64's unused trailing bits.
        if format_join_token(token) == text:
            return token
    except ValueError, IndexError:
        pass
    raise JoinTokenMalformed from None


def _parse_addresses(content: bytes) -> tuple[str, ...]:
    addresses = []
    position = 1
    for _ in range(content[0]):
        end = position + 1 + content[position]
        addresses.append(content[position + 1 : end].decode("ascii"))
        position = end
    if position != len(content):
        raise AddressMalformed("trailing bytes after the last address")
    return tuple(addresses)
