"""What an HSM node is asked over the link, and what it answers (docs/formats.md, "HSM link").

KMS nodes, the officer's command line and the cluster's other members connect alike: TLS 1.3 on which both sides show a
certificate of the tenant's CA. Frames are the native API's after log-in: arrays of `Request` and `Reply`, in any order.
`Request.request_id` is the id of the KMS request that a use is for, and goes into the HSM node's log.

The first request of a connection is `LogIn`, unless its certificate says already that it is the officer or a member. An
operation's name is its request's class. All messages are arrays, which get new members at their end only.
"""

from enum import StrEnum
from typing import Annotated, ClassVar, Final

from msgspec import Meta, Struct

from keycluster.cluster.types import NodeId

HSM_LINK_VERSION: Final = 2
"""Release 0.2.0 has version 1. docs/formats.md lists what version 2 brought."""
KEY_NAME_BYTES: Final = 16
SEALED_OVERHEAD_BYTES: Final = 28
"""What an encryption adds: a nonce of 12 bytes before the ciphertext, a tag of 16 behind it."""
CONTENT_BYTES_MAX: Final = 8_192
AAD_BYTES_MAX: Final = 65_536
RANDOM_BYTES_MAX: Final = 4_096
PASSWORD_CHARS_MIN, PASSWORD_CHARS_MAX = 7, 32
"""CloudHSM's, which KMS expects of `kmsuser`."""
KMS_USER: Final = "kmsuser"
LISTED_MAX: Final = 1_000

KeyName = Annotated[bytes, Meta(min_length=KEY_NAME_BYTES, max_length=KEY_NAME_BYTES)]
UserName = Annotated[str, Meta(min_length=1, max_length=64)]
Password = Annotated[str, Meta(min_length=1, max_length=128)]


class HsmRole(StrEnum):
    """What a connection may do."""

    OFFICER = "officer"
    """Manages members, users and orphaned keys. Can't use a key."""
    USER = "user"
    """Makes and uses keys. `kmsuser` is one."""
    MEMBER = "member"
    """Another HSM node of the cluster. Only takes and gives what members share."""


class HsmCode(StrEnum):
    """Why an HSM node refuses, in the place of an error's code in `Failure`."""

    WRONG_PASSWORD = "WrongPassword"  # noqa: S105
    USER_NOT_FOUND = "UserNotFound"
    USER_LOCKED = "UserLocked"
    """Too many wrong passwords. Only the officer can unlock the user."""
    USER_LOGGED_IN = "UserLoggedIn"
    """Another client uses this name. `kmsuser` belongs to one client at a time."""
    NOT_ALLOWED = "NotAllowed"
    INVALID = "Invalid"
    """The request can't be right, whatever the state."""
    KEY_NOT_FOUND = "KeyNotFound"
    KEY_EXHAUSTED = "KeyExhausted"
    """The key has encrypted as often as AES-GCM allows with random nonces. It goes on decrypting."""
    CIPHERTEXT_INVALID = "CiphertextInvalid"
    TOO_FEW_COPIES = "TooFewCopies"
    """The change isn't in two AZs, so it doesn't count."""
    TOKEN_FULL = "TokenFull"  # noqa: S105
    TOKEN_FAILED = "TokenFailed"  # noqa: S105
    THROTTLED = "Throttled"
    NOT_READY = "NotReady"
    """The member hasn't caught up with the others, or can't write its log."""


class HsmRefusal(Exception):
    """An HSM node's refusal, at both ends of the link."""

    def __init__(self, code: HsmCode, message: str = "") -> None:
        super().__init__(message or code)
        self.code = code
        self.message = message

    @property
    def retryable(self) -> bool:
        """Whether another member may do what this one refuses."""
        return self.code in (HsmCode.TOKEN_FAILED, HsmCode.TOKEN_FULL, HsmCode.NOT_READY, HsmCode.THROTTLED)


class HsmMessage(Struct, frozen=True, array_like=True, gc=False):
    """The base class of all requests and answers."""


class HsmRequest(HsmMessage, frozen=True, gc=False):
    """The base class of requests."""

    roles: ClassVar[tuple[HsmRole, ...]] = (HsmRole.USER,)
    """Who may ask. Nobody named: whoever has a certificate."""


class Done(HsmMessage, frozen=True, gc=False):
    """The answer where there is nothing to say."""


class LogIn(HsmRequest, frozen=True, gc=False):
    roles: ClassVar[tuple[HsmRole, ...]] = ()

    user: UserName
    password: Password

    def __repr__(self) -> str:
        return f"LogIn({self.user!r})"


class Session(HsmMessage, frozen=True, gc=False):
    """The answer to `LogIn`."""

    version: int
    """Of the link, the newest that the HSM node knows."""
    cluster_id: str
    member: NodeId
    az: str
    role: HsmRole


class ChangePassword(HsmRequest, frozen=True, gc=False):
    """Changes the user's own password. `Spread` says which members don't know it yet."""

    password: Password

    def __repr__(self) -> str:
        return "ChangePassword()"


class Spread(HsmMessage, frozen=True, gc=False):
    """How far a change came that every member must know."""

    missing: tuple[NodeId, ...] = ()
    """Members that haven't got it yet. They get it once they reach another one, and before they serve after a start.
    One that runs but can't reach the others goes on with what it knew."""


class MakeKey(HsmRequest, frozen=True, gc=False):
    """Makes a key. The same name again is the same key, so a request may be repeated."""

    key: KeyName


class KeyMade(HsmMessage, frozen=True, gc=False):
    azs: tuple[str, ...]
    """Where the key is on disk: at least two."""


class DeleteKey(HsmRequest, frozen=True, gc=False):
    """Deletes a key for ever, at each member as soon as it is there. The answer is a `Spread`. No other key ever gets
    this name."""

    roles: ClassVar[tuple[HsmRole, ...]] = (HsmRole.USER, HsmRole.OFFICER)

    key: KeyName


class ListKeys(HsmRequest, frozen=True, gc=False):
    roles: ClassVar[tuple[HsmRole, ...]] = (HsmRole.USER, HsmRole.OFFICER)

    after: bytes = b""
    limit: Annotated[int, Meta(ge=1, le=LISTED_MAX)] = LISTED_MAX


class Keys(HsmMessage, frozen=True, gc=False):
    keys: tuple[bytes, ...]
    """In order. Fewer than asked for: there are no more."""


class Encrypt(HsmRequest, frozen=True, gc=False):
    """AES-256-GCM. The answer is `Content`: nonce 12 ‖ ciphertext ‖ tag 16."""

    key: KeyName
    content: Annotated[bytes, Meta(max_length=CONTENT_BYTES_MAX)]
    aad: Annotated[bytes, Meta(max_length=AAD_BYTES_MAX)]

    def __repr__(self) -> str:
        return f"Encrypt({self.key.hex()})"


class Decrypt(HsmRequest, frozen=True, gc=False):
    """The answer is `Content`: the plaintext."""

    key: KeyName
    content: Annotated[bytes, Meta(max_length=CONTENT_BYTES_MAX + SEALED_OVERHEAD_BYTES)]
    aad: Annotated[bytes, Meta(max_length=AAD_BYTES_MAX)]

    def __repr__(self) -> str:
        return f"Decrypt({self.key.hex()})"


class GenerateRandom(HsmRequest, frozen=True, gc=False):
    """The answer is `Content`."""

    count: Annotated[int, Meta(ge=1, le=RANDOM_BYTES_MAX)]


class Content(HsmMessage, frozen=True, gc=False):
    content: bytes

    def __repr__(self) -> str:
        return f"Content({len(self.content)} bytes)"


ANSWERS: Final[dict[type[HsmRequest], type[HsmMessage]]] = {
    LogIn: Session,
    ChangePassword: Spread,
    MakeKey: KeyMade,
    DeleteKey: Spread,
    ListKeys: Keys,
    Encrypt: Content,
    Decrypt: Content,
    GenerateRandom: Content,
}
"""Every operation of the link, with its answer. The officer's and the members' are in `hsm_officer.py`."""
