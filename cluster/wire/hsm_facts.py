"""The signed records ("facts") that an HSM cluster's members replicate (formats.md, "Facts of an HSM cluster").

A record has a kind, a name, a version and an origin. The origin signs the record, and is either a member or the
officer, who signs with the tenant's CA key.

If two records have the same kind and name, the higher version wins. In a tie, a record that removes a member wins, and
otherwise the one whose origin sorts later. Key records are immutable, so that no key can replace another.
"""

from enum import IntEnum
from typing import Annotated, Final, override

from msgspec import Meta, Struct

from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.hsm import HsmMessage
from keycluster.cluster.wire.hsm_applications import ContentType
from keycluster.cluster.wire.hsm_device_keys import DeviceKey
from keycluster.cluster.wire.hsm_mechanisms import KeyType

OFFICER: Final = "officer"
"""The officer's name in certificates and signed records. No member has it."""
MEMBERS_MAX: Final = 16
"""The maximum number of current members. Removed ones don't count."""
MEMBERS_EVER_MAX: Final = 1_000
"""The maximum number of members, including removed ones.

Each `Facts` response carries all their records in one frame of 1 MiB.
"""
FACT_BYTES_MAX: Final = 65_536
FACT_VERSION_MAX: Final = 2**63 - 1
SESSION_KEY_TOMBSTONE: Final = b"session"
"""The content of a session key's `OBJECT_DELETED` record, which causes no backup. Other tombstones are empty."""


class FactKind(IntEnum):
    MEMBER = 1
    """A member's record, named by the member's id. Only the officer may sign these."""
    USER = 2
    """A user's record, named by the user name."""
    KEY = 3
    """A key's record, named by the key's name ‖ the member that created it, and after a rotation `/` ‖ the generation
    of its masking key. Two members that can't reach each other may both create a key with the same name; then both keys
    are kept, and each decrypts its own ciphertexts. If it needs a device key, `#` ‖ that key's serial follows the
    member."""
    KEY_DELETED = 4
    """A tombstone, named by the key's name. It permanently deletes all keys with that name."""
    OBJECT = 5
    """Data of another service of the HSM node, such as KMIP's, which encrypts it. The name's prefix says which
    service. A release that doesn't know a prefix stores and forwards the record without reading it."""
    REVOCATION = 6
    """Revokes KMIP client certificates."""
    CRYPTO_USER = 7
    """A crypto user's record, named by the user name."""
    APPLICATION_OBJECT = 8
    """An application key or a certificate, named by the object's name. Immutable."""
    OBJECT_ATTRIBUTES = 9
    """An object's label, id and other `Attributes`, in a record with the object's name.

    The first is written once the object is in two AZs.
    """
    KEY_SHARE = 10
    """Shares a key or revokes that, named by the object's name ‖ the user name."""
    OBJECT_DELETED = 11
    """A tombstone, named like the object. It permanently deletes the object, its attributes and its shares."""
    RECOVERY_KEY = 12
    """The key to which backups are encrypted (`hsm_custody.py`). Only the officer may sign it."""
    QUORUM = 13
    """The officers who must approve commands (`hsm_custody.py`). Only a member may sign it."""
    VERSION_3 = 14
    """An empty record that earlier releases wrote once all members had link version 3. It has no effect."""
    USER_OPTION = 15
    """Turns a `UserOption` on or off, named by the crypto user ‖ `/` ‖ the option."""
    ROTATION = 20
    """Replaces the tenant's CA (`hsm_rotation.py`). The retired CA signs it. Its name and version are its number."""
    MASKING_GENERATION = 21
    """An empty record whose version says which generation of masking keys wraps new keys."""
    ROTATION_ATTEMPT = 22
    """A member's notice that it is about to switch to a new CA (`hsm_rotation.py`), named by that CA's id."""
    DEVICE_KEY = 23
    """The current `DeviceKey`. The record's version is the adoption's *serial*. Only a member may sign it."""


class Fact(HsmMessage, frozen=True, gc=False):
    kind: FactKind
    name: Annotated[bytes, Meta(min_length=1, max_length=256)]
    version: Annotated[int, Meta(ge=1, le=FACT_VERSION_MAX)]
    origin: Annotated[str, Meta(min_length=1, max_length=64)]
    content: Annotated[bytes, Meta(max_length=FACT_BYTES_MAX)]
    """The record's content: the struct for its kind, encoded as msgpack."""
    signature: Annotated[bytes, Meta(max_length=80)] = b""
    """The signature by the record's origin: ECDSA with SHA-256, in DER."""

    @override
    def __repr__(self) -> str:
        return f"Fact({self.kind.name}, {self.name.hex()}, version={self.version}, origin={self.origin!r})"


class MemberFact(Struct, frozen=True, array_like=True):
    az: str
    address: str
    identity_key: bytes
    """The member's public key (SubjectPublicKeyInfo, DER)."""
    token: str
    """The kind of the member's token. All members must have the same kind."""
    transport_key: bytes = b""
    """The public key to which the masking key may be wrapped, once, for this member."""
    is_removed: bool = False
    """Whether the member was removed. It must destroy its keys when it learns of this, unless it is suspended."""
    is_lost: bool = False
    """Whether the member predates a restore from a backup. The key materials that it created only decrypt."""


class SuspensionFact(MemberFact, frozen=True, array_like=True):
    """A membership record that can suspend an HSM node: it leaves the cluster and stops serving, but keeps its keys."""

    is_suspended: bool = False


class PasswordHash(Struct, frozen=True, array_like=True):
    """A stored password: its Argon2id hash and salt."""

    salt: bytes
    hash: bytes

    @override
    def __repr__(self) -> str:
        return "PasswordHash()"


class UserFact(Struct, frozen=True, array_like=True):
    password: PasswordHash
    epoch: int
    """A number that changes whenever the officer sets the password. Sessions from any other epoch are invalid."""
    is_locked: bool = False
    is_deleted: bool = False


class CryptoUserFact(UserFact, frozen=True, array_like=True):
    generation: int = 1
    """Counts the users that have had this name. A new one gets no keys, shares or certificates of an earlier one."""


class ObjectFact(Struct, frozen=True, array_like=True, omit_defaults=True):
    owner: str
    generation: int
    """The owner's generation, which tells it from earlier and later users with the same name."""
    key_type: KeyType | None
    """The key's type, or None unless the object is a private or secret key."""
    usage: int
    wrapped: bytes
    """The private or secret key, wrapped under a masking key."""
    public: bytes
    """The public key (SubjectPublicKeyInfo) or the certificate in DER, or the data."""
    is_imported: bool
    created_at: int
    mechanisms: tuple[int, ...] = ()
    """The key's CKA_ALLOWED_MECHANISMS."""
    decrypts_pkcs1: bool = False
    content_type: ContentType = ContentType.CERTIFICATE
    """Whether the object is a certificate, a public key or data. Applies only if `key_type` is None."""

    @property
    def is_certificate(self) -> bool:
        return self.key_type is None and self.content_type is ContentType.CERTIFICATE

    @override
    def __repr__(self) -> str:
        return f"ObjectFact(owner={self.owner!r}, key_type={self.key_type})"


class UserOptionFact(Struct, frozen=True, array_like=True):
    generation: int
    """The crypto user's generation, which tells it from earlier and later users with the same name."""
    is_allowed: bool


class SharedCertificate(Struct, frozen=True, array_like=True):
    """Records the label under which a crypto user sees the certificate of a key that another user has shared.

    The record exists only if the certificate's label differs from the key's label.
    """

    name: bytes
    since: int
    label: str


class SharedNames(Struct, frozen=True, array_like=True):
    """The PKCS #11 labels and id under which a crypto user (the recipient) sees a key that another user has shared.

    They are chosen when the key is shared, so that the owner can't later relabel the key to pose as one of the
    recipient's keys. If the recipient creates an object with the same label or id, the shared key loses that label or
    id. HSM nodes store these values from version 3 of their protocol on.
    """

    since: int
    """When the shared key got these labels and this id, in milliseconds since the Unix epoch.

    If two shared keys claim the same one, the earlier wins.
    """
    label: str
    id: bytes
    public_label: bytes | None
    """The public key's label, if it has its own."""
    certificates: tuple[SharedCertificate, ...]


class ShareFact(Struct, frozen=True, array_like=True, omit_defaults=True):
    generation: int
    """The recipient's generation, which tells it from earlier and later users with the same name."""
    is_shared: bool
    names: SharedNames | None = None


class RevocationFact(Struct, frozen=True, array_like=True):
    """A replicated record that revokes KMIP client certificates.

    A record named `serial/HEX` revokes the certificate with that serial number. A record named `kmip/CLIENT` revokes
    all certificates that were issued to that client up to the time `until_s`.
    """

    until_s: int
    """Certificates issued up to this time, in seconds since 1970, are revoked."""
    user_version: int = 0
    """The version of the `USER` record that revoked the client's access."""


class RestrictionFact(Struct, frozen=True, array_like=True):
    """A replicated record that revokes a permission, such as access to a shared key.

    The revocation is stored apart from the record that granted the permission. So a concurrent update of the granting
    record can't bring the permission back.
    """

    kind: FactKind
    name: bytes
    """The kind and name of the record that it restricts."""
    until_s: int = 0
    """The time at which the permission ends, if the restriction is a KMIP date."""


class KeyFact(Struct, frozen=True, array_like=True):
    wrapped: bytes
    """The key material, wrapped under the masking key, which exists only in tokens."""
    check: bytes
    """A key check value: a ciphertext that a token can decrypt only if it has the right key."""
    made_at: int
    """The creation time in nanoseconds since the Unix epoch, by the clock of the member that created the key."""
    request_id: bytes
    """The id of the KMS request that the key was created for. Empty if there was none."""
    members: tuple[NodeId, ...]
    """The cluster's members when the key was created. Each gets an equal share of AES-GCM's encryption limit."""

    @override
    def __repr__(self) -> str:
        return f"KeyFact(made_at={self.made_at}, members={self.members})"


class DeviceMaterialFact(KeyFact, frozen=True, array_like=True):
    """The record of a material that needs a device key. Other materials' records lack the last field."""

    device_key: DeviceKey | None = None
    """The device key that encrypts each of this material's ciphertexts again."""
