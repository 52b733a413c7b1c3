"""Grant tokens, which CreateGrant returns. In AWS, a token lets a new grant be used before it has propagated.

Here a grant is in effect at every node once CreateGrant returns, so a token confers nothing: it only identifies its
grant, for RetireGrant. Tokens in requests that use a key are accepted and ignored. Each response has a different token,
and all of them stay valid as long as the grant exists.

    Base64 (URL alphabet, no padding) of: version 1 byte (1) ‖ account 12 ‖ key id 36 ‖ grant id 32 ‖ random 8 ‖ check 8
    check = the first 8 bytes of SHA-256 over the preceding bytes, which detects a truncated or mistyped token
"""

import binascii
from base64 import b64decode, urlsafe_b64encode
from hashlib import sha256
from typing import Final, NamedTuple

from keycluster.cluster.types import AccountId, KeyId
from keycluster.cluster.wire.errors import InvalidGrantTokenException

VERSION: Final = b"\x01"
RANDOM_BYTES: Final = 8
CHECK_BYTES: Final = 8


class NamedGrant(NamedTuple):
    """The grant that a token names."""

    account: AccountId  # The key's account.
    key_id: KeyId
    grant_id: bytes


def make_grant_token(grant: NamedGrant, random: bytes) -> str:
    content = VERSION + grant.account.encode() + grant.key_id.encode() + grant.grant_id + random
    return urlsafe_b64encode(content + sha256(content).digest()[:CHECK_BYTES], padded=False).decode()


def parse_grant_token(token: str) -> NamedGrant:
    """Decodes a token, without checking that its grant exists. Raises InvalidGrantTokenException."""
    try:
        content = b64decode(token, b"-_", padded=False, ignorechars=b"")
        named = NamedGrant(AccountId(content[1:13].decode()), KeyId(content[13:49].decode()), content[49:81])
        made = make_grant_token(named, content[81 : 81 + RANDOM_BYTES])
    except ValueError, binascii.Error:
        made, named = "", NamedGrant(AccountId(""), KeyId(""), b"")
    if not token or made != token:
        raise InvalidGrantTokenException("The grant token is not valid.")
    return named
