"""The requests that concern crypto users and their objects (docs/internals/formats.md, "HSM link").

An application connects with a certificate that names one crypto user. The certificate alone lets it list that user's
objects, except private data objects. Everything else also needs the user's password.
"""

from enum import StrEnum
from typing import Annotated, ClassVar, Final, override

from msgspec import Meta

from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.hsm import (
    Content,
    Done,
    HsmMessage,
    HsmRequest,
    HsmRole,
    KeyName,
    Password,
    Session,
    Spread,
    UserName,
)
from keycluster.cluster.wire.hsm_mechanisms import ImportKey, KeyType, Operation

CRYPTO_USER: Final = "crypto-user/"
"""The prefix of the name in an application's certificate. See `certificate_name`."""
CRYPTO_USER_PATTERN: Final = r"\A[A-Za-z0-9][A-Za-z0-9_.-]{0,39}\Z"
SHARED_WITH_PATTERN: Final = rf"{CRYPTO_USER_PATTERN}|\Akmip/[A-Za-z0-9_.-]{{1,59}}\Z"
"""The pattern for the name of a shared key's recipient: a crypto user, or a KMIP client or group."""
CRYPTO_USERS_MAX: Final = 1_024
OBJECTS_PER_USER_MAX: Final = 4_096
OBJECTS_MAX: Final = 32_768
SHARES_MAX: Final = 64
"""The maximum number of users that one key is shared with."""
CONNECTIONS_PER_USER_MAX: Final = 512
"""The maximum number of one crypto user's connections to each member.

A process has one connection, and one more for each concurrent call.
"""
LABEL_CHARS_MAX: Final = 255
ID_BYTES_MAX: Final = 255
EXTRA_BYTES_MAX: Final = 4_096
CERTIFICATE_BYTES_MAX: Final = 16_384
WRAPPED_BYTES_MAX: Final = 8_192
OBJECTS_PER_PAGE: Final = 32
"""The number of objects in one page of a listing. This many of the largest objects fit into a frame."""
ATTEMPTS_MAX: Final = 64
MECHANISMS_MAX: Final = 64

CryptoUserName = Annotated[str, Meta(pattern=CRYPTO_USER_PATTERN)]
MechanismList = Annotated[tuple[Annotated[int, Meta(ge=0, le=2**32 - 1)], ...], Meta(max_length=MECHANISMS_MAX)]
"""The mechanisms that a key allows (CKA_ALLOWED_MECHANISMS, `hsm_allowed_mechanisms.py`).

Empty means the default.
"""

_LOGGED_IN: Final = (HsmRole.CRYPTO_USER,)
_OFFICER: Final = (HsmRole.OFFICER,)
_MEMBER: Final = (HsmRole.MEMBER,)


class ContentType(StrEnum):
    """The kind of a stored object that isn't a private or secret key: a certificate, a public key or data."""

    CERTIFICATE = "certificate"
    PUBLIC_KEY = "public-key"
    DATA = "data"


class UserOption(StrEnum):
    """A setting that allows one crypto user to use mechanisms that are off by default, such as AES-CBC.

    The officer turns the setting on. It applies to the keys that the user creates from then on.
    """

    RSA_PKCS1_DECRYPT = "rsa-pkcs1-decrypt"
    """RSA keys that decrypt also do so with PKCS #1 v1.5 padding, for as long as the option is on."""
    ALL_AES_MODES = "all-aes-modes"
    """AES keys that list no mechanisms get CBC and CTR as well as GCM."""


class Attributes(HsmMessage, frozen=True, gc=False):
    """The attributes of an object that its owner can change. Labels and ids needn't be unique."""

    label: Annotated[str, Meta(max_length=LABEL_CHARS_MAX)] = ""
    id: Annotated[bytes, Meta(max_length=ID_BYTES_MAX)] = b""
    """PKCS #11's CKA_ID. A certificate belongs to the key that has the same owner and id."""
    extra: Annotated[bytes, Meta(max_length=EXTRA_BYTES_MAX)] = b""
    """Further attributes (`hsm_attributes.py`). They must contain no secrets."""


class ObjectInfo(HsmMessage, frozen=True, gc=False):
    """Describes an object in an HSM cluster: an application's key, a certificate, a standalone public key or data.

    A key pair counts as one object.
    """

    name: bytes
    """16 bytes that identify the object at every member, and are never reused."""
    owner: str
    attributes: Attributes
    key_type: KeyType | None
    """The key's type, or None unless the object is a private or secret key."""
    usage: int
    """The key's `Usage` flags."""
    public: bytes
    """The public key (SubjectPublicKeyInfo) or the certificate in DER, or the data. Empty for a secret key."""
    is_imported: bool
    created_at: int
    """The object's creation time, in nanoseconds since the Unix epoch."""
    shared_with: tuple[str, ...] = ()
    """The users that the key is shared with. Shown only to the owner and the officer."""
    mechanisms: MechanismList = ()
    decrypts_pkcs1: bool = False
    content_type: ContentType = ContentType.CERTIFICATE
    """Whether the object is a certificate, a public key or data. Applies only if `key_type` is None."""

    @property
    def is_certificate(self) -> bool:
        return self.key_type is None and self.content_type is ContentType.CERTIFICATE

    @override
    def __repr__(self) -> str:
        return f"ObjectInfo({self.name.hex()}, {self.key_type or self.content_type}, {self.attributes.label!r})"


class Attempt(HsmMessage, frozen=True, gc=False):
    """Identifies one attempt to create an object in an HSM cluster, by a random nonce and the receiving member.

    The object's unique name is derived from the nonce, the member and the object's owner. A retry lists the earlier
    attempts, so the cluster can find any objects that they created.
    """

    nonce: KeyName
    member: NodeId


class Creation(HsmMessage, frozen=True, gc=False):
    """The part of an object-creation request that makes the request safe to retry at another HSM node.

    It lists the client's earlier attempts that got no response. The receiving node can then delete any duplicate
    objects that those attempts created.
    """

    nonce: KeyName
    """A random value from which the object's name is derived. It is new for each attempt."""
    abandoned: Annotated[tuple[Attempt, ...], Meta(max_length=ATTEMPTS_MAX)] = ()
    """Earlier attempts that got no response. Their objects are deleted, so that only one has the label."""


# Requests from applications


class LogInCryptoUser(HsmRequest, frozen=True, gc=False):
    """Logs in as the crypto user that the connection's TLS client certificate names. The response is a `Session`."""

    roles: ClassVar[tuple[HsmRole, ...]] = (HsmRole.APPLICATION, HsmRole.CRYPTO_USER)

    user: UserName
    password: Password

    @override
    def __repr__(self) -> str:
        return f"LogInCryptoUser({self.user!r})"


class ListObjects(HsmRequest, frozen=True, gc=False):
    """Lists a page of the keys and other objects that a crypto user can see.

    The user's own objects come first, sorted by name. Objects shared by other users follow, in the order in which they
    were shared. The officer gets the objects of all users.
    """

    roles: ClassVar[tuple[HsmRole, ...]] = (HsmRole.APPLICATION, HsmRole.CRYPTO_USER, HsmRole.OFFICER)

    after: Annotated[bytes, Meta(max_length=16)] = b""


class Objects(HsmMessage, frozen=True, gc=False):
    objects: tuple[ObjectInfo, ...]
    """One page of objects. Fewer than `OBJECTS_PER_PAGE` means that there are no more."""
    is_complete: bool = True
    """Whether the list is complete: false if other members may have objects that this one lacks."""


class GenerateKey(HsmRequest, frozen=True, gc=False):
    """Generates a key in the HSM. The response, an `ObjectInfo`, is sent once the key is in two availability zones."""

    roles: ClassVar[tuple[HsmRole, ...]] = _LOGGED_IN

    creation: Creation
    key_type: KeyType
    usage: int
    attributes: Attributes
    mechanisms: MechanismList = ()


class ReadImportKey(HsmRequest, frozen=True, gc=False):
    """Requests the public key under which a client must wrap a key to import it at this HSM node.

    The response is a `WrappingKey`.
    """

    roles: ClassVar[tuple[HsmRole, ...]] = _LOGGED_IN


class WrappingKey(HsmMessage, frozen=True, gc=False):
    key: ImportKey


class ImportWrappedKey(HsmRequest, frozen=True, gc=False):
    """Imports a key that the client has wrapped under this HSM node's public import key (from `ReadImportKey`).

    The response, an `ObjectInfo`, describes the imported key.
    """

    roles: ClassVar[tuple[HsmRole, ...]] = _LOGGED_IN

    creation: Creation
    key_type: KeyType
    usage: int
    attributes: Attributes
    wrapped: Annotated[bytes, Meta(max_length=WRAPPED_BYTES_MAX)]
    public_key: Annotated[bytes, Meta(max_length=1_024)]
    """The imported key's public key (SubjectPublicKeyInfo, DER), which must match it. Empty for a secret key."""
    mechanisms: MechanismList = ()


class StoreCertificate(HsmRequest, frozen=True, gc=False):
    """Stores an X.509 certificate (DER). The response is an `ObjectInfo`."""

    roles: ClassVar[tuple[HsmRole, ...]] = _LOGGED_IN

    creation: Creation
    attributes: Attributes
    certificate: Annotated[bytes, Meta(max_length=CERTIFICATE_BYTES_MAX)]


class StoreObject(HsmRequest, frozen=True, gc=False):
    """Stores a certificate, a public key (SubjectPublicKeyInfo, DER) or data. The response is an `ObjectInfo`."""

    roles: ClassVar[tuple[HsmRole, ...]] = _LOGGED_IN

    creation: Creation
    attributes: Attributes
    content_type: ContentType
    content: Annotated[bytes, Meta(max_length=CERTIFICATE_BYTES_MAX)]

    @override
    def __repr__(self) -> str:
        return f"StoreObject({self.content_type}, {len(self.content)} bytes)"


class CopyKey(HsmRequest, frozen=True, gc=False):
    """Copies a key that the user owns, with the same or tighter restrictions. The response is an `ObjectInfo`."""

    roles: ClassVar[tuple[HsmRole, ...]] = _LOGGED_IN

    creation: Creation
    name: KeyName
    usage: int
    attributes: Attributes
    mechanisms: MechanismList = ()
    """The mechanisms that the copy allows. If empty, it keeps the original's."""


class SetAttributes(HsmRequest, frozen=True, gc=False):
    """Replaces the attributes, such as the label and id, of an object that the crypto user owns.

    The response (`Spread`) lists the members that haven't acknowledged the update.
    """

    roles: ClassVar[tuple[HsmRole, ...]] = _LOGGED_IN

    name: KeyName
    attributes: Attributes


class ShareKey(HsmRequest, frozen=True, gc=False):
    """Lets another crypto user use a key and read its certificates, or revokes that access.

    The key's owner may do both, and the other user may give up its own access. The response (`Spread`) lists the
    members that haven't acknowledged the update.
    """

    roles: ClassVar[tuple[HsmRole, ...]] = _LOGGED_IN

    name: KeyName
    user: Annotated[str, Meta(pattern=SHARED_WITH_PATTERN)]
    is_shared: bool = True


class DeleteObject(HsmRequest, frozen=True, gc=False):
    """Permanently deletes a key, certificate or data object.

    Only the object's owner or the officer may send this request. It is idempotent. The response (`Spread`) lists the
    members that haven't acknowledged the update.
    """

    roles: ClassVar[tuple[HsmRole, ...]] = (HsmRole.CRYPTO_USER, HsmRole.OFFICER)

    name: KeyName
    force: bool = False
    """Lets the officer delete an object that has CKA_DESTROYABLE false."""


class UseKey(HsmRequest, frozen=True, gc=False):
    """Signs, decrypts, encrypts or derives with a key. The response (`Content`) holds the output."""

    roles: ClassVar[tuple[HsmRole, ...]] = _LOGGED_IN

    name: KeyName
    operation: Operation


# Requests from the officer


class EnableApplications(HsmRequest, frozen=True, gc=False):
    """Lets crypto users keep their own keys, the *application keys*, in the HSM cluster.

    Users' keys are replicated under dedicated masking keys. The HSM node that gets this request sends those masking
    keys to every node that lacks them. The response (`Spread`) lists the nodes that haven't acknowledged them.

    If the masking keys don't exist yet, only one node may generate them. `node/hsm/state/masking_keys.py` has the rule
    that picks the node.
    """

    roles: ClassVar[tuple[HsmRole, ...]] = _OFFICER


class SetCryptoUser(HsmRequest, frozen=True, gc=False):
    """Creates a crypto user, or resets an existing user's password.

    A reset also unlocks the user and revokes its sessions. The response (`Spread`) lists the members that haven't
    acknowledged the update.
    """

    roles: ClassVar[tuple[HsmRole, ...]] = _OFFICER

    user: CryptoUserName
    password: Password
    is_new: bool
    """Whether to create the user, which then must not exist. If false, the user must exist."""

    @override
    def __repr__(self) -> str:
        return f"SetCryptoUser({self.user!r})"


class DeleteCryptoUser(HsmRequest, frozen=True, gc=False):
    """Deletes a crypto user.

    The request is refused if the user owns keys or other objects, unless `with_objects` is set to delete those too. The
    response (`Spread`) lists the members that haven't acknowledged the update.
    """

    roles: ClassVar[tuple[HsmRole, ...]] = _OFFICER

    user: CryptoUserName
    with_objects: bool = False
    force: bool = False
    """Also deletes objects that have CKA_DESTROYABLE false."""


class SetUserOption(HsmRequest, frozen=True, gc=False):
    """Allows or forbids an optional mechanism (`UserOption`) for one crypto user.

    The response (`Spread`) lists the members that haven't acknowledged the update.
    """

    roles: ClassVar[tuple[HsmRole, ...]] = _OFFICER

    user: CryptoUserName
    option: UserOption
    is_allowed: bool


class ListCryptoUsers(HsmRequest, frozen=True, gc=False):
    roles: ClassVar[tuple[HsmRole, ...]] = _OFFICER


class CryptoUserStatus(HsmMessage, frozen=True, gc=False):
    name: str
    generation: int
    is_locked: bool
    objects: int
    connections: int
    """The number of this user's connections to the responding member."""
    options: tuple[str, ...] = ()
    """The `UserOption` values that are on."""


class CryptoUserList(HsmMessage, frozen=True, gc=False):
    users: tuple[CryptoUserStatus, ...]
    is_enabled: bool
    """Whether the responding member has the masking keys for application keys."""


# Requests from other members


class ReadMaskingState(HsmRequest, frozen=True, gc=False):
    roles: ClassVar[tuple[HsmRole, ...]] = _MEMBER


class MaskingState(HsmMessage, frozen=True, gc=False):
    is_enabled: bool
    """Whether the responding member has the masking keys for application keys."""
    keys: tuple[tuple[int, str], ...] = ()
    """The generation and purpose of each masking key that the responding member has."""
    is_unrestricted: bool = False
    """Whether its token has a masking key of release 0.2.0, which allows every mechanism."""


class OfferMaskingKeys(HsmRequest, frozen=True, gc=False):
    """Asks an HSM node for a temporary public key, under which the caller will send it the cluster's masking keys.

    The node generates the temporary key pair inside its token. The response is a `Content` with the public key.
    """

    roles: ClassVar[tuple[HsmRole, ...]] = _MEMBER


class TakeMaskingKeys(HsmRequest, frozen=True, gc=False):
    """Delivers the cluster's masking keys, which wrap all other keys, to a member. The response is empty (`Done`).

    They are encrypted to the temporary public key that the member returned for `OfferMaskingKeys`.
    """

    roles: ClassVar[tuple[HsmRole, ...]] = _MEMBER

    wrapped: Annotated[bytes, Meta(max_length=262_144)]


APPLICATION_ANSWERS: Final[dict[type[HsmRequest], type[HsmMessage]]] = {
    LogInCryptoUser: Session,
    ListObjects: Objects,
    GenerateKey: ObjectInfo,
    ReadImportKey: WrappingKey,
    ImportWrappedKey: ObjectInfo,
    StoreCertificate: ObjectInfo,
    StoreObject: ObjectInfo,
    CopyKey: ObjectInfo,
    SetAttributes: Spread,
    ShareKey: Spread,
    DeleteObject: Spread,
    UseKey: Content,
    EnableApplications: Spread,
    SetCryptoUser: Spread,
    DeleteCryptoUser: Spread,
    SetUserOption: Spread,
    ListCryptoUsers: CryptoUserList,
    ReadMaskingState: MaskingState,
    OfferMaskingKeys: Content,
    TakeMaskingKeys: Done,
}
"""Maps each of these requests to its response type."""


def certificate_name(user: str, generation: int) -> str:
    """Returns the name that a client certificate must have to connect as this crypto user.

    `generation` tells the user from earlier, deleted users with the same name.
    """
    return f"{CRYPTO_USER}{user}/{generation}"
