"""The session token that AWS's SDKs send along with temporary credentials.

It is derived from the secret access key, so there is nothing to store, and it carries no additional information. It
distinguishes temporary from long-term credentials: a request that omits the token, or sends one with a long-term access
key, is rejected, as at AWS.

    token = Base64 of HMAC-SHA-256(secret access key, "keycluster/session-token/1")
"""

import hmac
from base64 import b64encode
from typing import Final

TEMPORARY_PREFIX: Final = "ASIA"
"""The prefix of temporary access key ids. Long-term access key ids begin with `AKIA`."""
_LABEL: Final = b"keycluster/session-token/1"


def is_temporary(access_key_id: str) -> bool:
    return access_key_id.startswith(TEMPORARY_PREFIX)


def session_token(secret: bytes) -> str:
    """Derives the session token from the secret access key of temporary credentials."""
    return b64encode(hmac.digest(secret, _LABEL, "sha256")).decode()
