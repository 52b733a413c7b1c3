"""Generates access keys (the id and secret with which a caller signs requests) and the unique ids of users and roles.

They have the same form as AWS's, so that AWS's tools accept them. An id is `AKIA`, or `ASIA` for a session, followed by
16 characters of Base32. A secret has 40 characters of Base64. Secrets are generated here, shown once and stored sealed.
Users may choose their own only in `dev`.
"""

import base64
import re
from dataclasses import dataclass, field

from keycluster.cluster.crypto.hierarchy import Keyring, Purpose
from keycluster.cluster.crypto.token import NONCE_BYTES, seal_secret
from keycluster.cluster.environment import Entropy
from keycluster.cluster.schema.iam.credentials import NewCredential
from keycluster.cluster.schema.iam.identities import SESSION_KEY_PREFIX, USER_KEY_PREFIX, IdentityKind
from keycluster.cluster.schema.region.access_keys import NewAccessKey
from keycluster.cluster.types import AccountId

ID_RANDOM_BYTES = 10  # 16 characters of Base32.
UNIQUE_ID_CHARACTERS = 17  # After the four-letter prefix that identifies a user or a role.
SECRET_RANDOM_BYTES = 30  # 240 bits, 40 characters of Base64.

_ACCESS_KEY_ID = re.compile(r"[A-Za-z0-9_]{16,128}", re.ASCII)  # AWS IAM, data type AccessKey.
_ACCOUNT = re.compile(r"[0-9]{12}", re.ASCII)
SECRET_CHARS_MIN = 16
SECRET_CHARS_MAX = 128


class InvalidAccessKey(ValueError):
    """A user-supplied account id, access key id or secret is invalid. The message never includes the secret."""


@dataclass(frozen=True, slots=True)
class AccessKeySecret:
    """An access key id with its secret in plaintext."""

    access_key_id: str
    secret: str = field(repr=False)


def generate_access_key(entropy: Entropy, *, for_session: bool = False) -> AccessKeySecret:
    """Generates a long-term access key or, with `for_session`, a temporary one."""
    prefix = SESSION_KEY_PREFIX if for_session else USER_KEY_PREFIX
    return AccessKeySecret(
        access_key_id=prefix + base64.b32encode(entropy.random_bytes(ID_RANDOM_BYTES)).decode(),
        secret=base64.b64encode(entropy.random_bytes(SECRET_RANDOM_BYTES)).decode(),
    )


def generate_account_id(entropy: Entropy) -> AccountId:
    """Generates an id without a leading zero, which YAML and spreadsheets would drop."""
    return AccountId(str(10**11 + int.from_bytes(entropy.random_bytes(16)) % (9 * 10**11)))


def generate_unique_id(kind: IdentityKind, entropy: Entropy) -> str:
    """Generates the unique id of a new user or role."""
    return generate_id(kind.value, entropy)


def generate_id(prefix: str, entropy: Entropy) -> str:
    """Generates an IAM unique id with AWS's prefix for its kind."""
    return prefix + base64.b32encode(entropy.random_bytes(ID_RANDOM_BYTES + 5)).decode()[:UNIQUE_ID_CHARACTERS]


def check_access_key(account: AccountId, access_key: AccessKeySecret) -> None:
    """Validates the format of an account id and its access key. Raises `InvalidAccessKey`."""
    if not _ACCOUNT.fullmatch(account):
        raise InvalidAccessKey(f"an account id must have twelve decimal digits, not {account[:40]!r}")
    if not _ACCESS_KEY_ID.fullmatch(access_key.access_key_id):
        raise InvalidAccessKey("an access key id must have 16 to 128 letters, digits and underscores")
    secret = access_key.secret
    if not SECRET_CHARS_MIN <= len(secret) <= SECRET_CHARS_MAX or not (secret.isascii() and secret.isprintable()):
        raise InvalidAccessKey(
            f"a secret access key must have {SECRET_CHARS_MIN} to {SECRET_CHARS_MAX} printable ASCII characters"
        )


def seal_access_key(
    access_key: AccessKeySecret, *, account: AccountId, operator: bool, keyring: Keyring, entropy: Entropy
) -> NewAccessKey:
    """Seals the secret of an access key for the account's root user, so that log and state can store it."""
    sealed = seal_credential(access_key, keyring=keyring, entropy=entropy)
    return NewAccessKey(
        access_key_id=sealed.access_key_id,
        account=account,
        principal=f"arn:aws:iam::{account}:root",
        secret_sealed=sealed.secret_sealed,
        operator=operator,
    )


def seal_credential(access_key: AccessKeySecret, *, keyring: Keyring, entropy: Entropy) -> NewCredential:
    """Seals the secret of a user's or session's access key. `apply` supplies the principal."""
    sealed = seal_secret(
        keyring,
        keyring.newest,
        Purpose.ACCESS_KEY,
        secret=access_key.secret.encode(),
        owner=access_key.access_key_id.encode(),
        nonce=entropy.random_bytes(NONCE_BYTES),
    )
    return NewCredential(access_key.access_key_id, sealed)
