"""What the members of an HSM cluster share: signed facts (docs/formats.md, "Facts of an HSM cluster").

A fact has a kind, a name, a version and an origin, whose signature it bears: a member's, or the officer's, which is the
tenant's CA's. Of two facts with one kind and name the newer version counts; of equal versions the one whose origin
comes later in the alphabet. Facts about keys never change, so that no key can take another one's place.
"""

from enum import IntEnum
from typing import Annotated, Final

from msgspec import Meta, Struct

from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.hsm import HsmMessage

OFFICER: Final = "officer"
"""The officer's name in certificates and as an origin. No member has it."""
MEMBERS_MAX: Final = 16
"""Living members. Removed ones don't count."""
MEMBERS_EVER_MAX: Final = 1_000
"""Members including removed ones: every `Facts` response carries the records of all, in one frame of 1 MiB."""
REVOCATIONS_SINCE: Final = 2
"""The first link version that enforces revocations."""
FACT_BYTES_MAX: Final = 65_536


class FactKind(IntEnum):
    MEMBER = 1
    """Named by the member's id. Only the officer says these."""
    USER = 2
    """Named by the user."""
    KEY = 3
    """Named by the key's name ‖ the member that made it. Two members that can't reach each other may both make a key of
    one name; then both are kept, and each opens what it encrypted."""
    KEY_DELETED = 4
    """Named by the key. It ends all keys of that name, for ever."""
    OBJECT = 5
    """Data of another service of the HSM node, such as KMIP's, which encrypts it. The name's prefix says which
    service. A release that doesn't know a prefix stores and forwards the record without reading it."""
    REVOCATION = 6
    """Revokes KMIP client certificates. A member of link version 1 can't decode this kind, so it can't open a store
    that has one, and the others exchange no records with it once there is one."""


class Fact(HsmMessage, frozen=True, gc=False):
    kind: FactKind
    name: Annotated[bytes, Meta(min_length=1, max_length=256)]
    version: Annotated[int, Meta(ge=1, le=2**63 - 1)]
    origin: Annotated[str, Meta(min_length=1, max_length=64)]
    content: Annotated[bytes, Meta(max_length=FACT_BYTES_MAX)]
    """One of the structures below, as msgpack."""
    signature: Annotated[bytes, Meta(max_length=80)] = b""
    """ECDSA with SHA-256, DER."""

    def __repr__(self) -> str:
        return f"Fact({self.kind.name}, {self.name.hex()}, version={self.version}, origin={self.origin!r})"


class MemberFact(Struct, frozen=True, array_like=True):
    az: str
    address: str
    identity_key: bytes
    """SubjectPublicKeyInfo, DER."""
    token: str
    """The kind of its token, which is that of all members."""
    transport_key: bytes = b""
    """To which the masking key may be wrapped for it, once."""
    is_removed: bool = False
    """It must destroy its keys when it learns of this."""


class PasswordHash(Struct, frozen=True, array_like=True):
    """What is kept of a password: Argon2id's output."""

    salt: bytes
    hash: bytes

    def __repr__(self) -> str:
        return "PasswordHash()"


class UserFact(Struct, frozen=True, array_like=True):
    password: PasswordHash
    epoch: int
    """Counts how often the officer set the password. Sessions of an earlier epoch have ended."""
    is_locked: bool = False
    is_deleted: bool = False


class RevocationFact(Struct, frozen=True, array_like=True):
    """Named `serial/HEX`, it revokes one certificate. Named `kmip/CLIENT`, it revokes the client's older ones."""

    until_s: int
    """Certificates issued up to this time, in seconds since 1970, are revoked."""
    user_version: int = 0
    """The version of the `USER` record that shut the client out."""


class KeyFact(Struct, frozen=True, array_like=True):
    wrapped: bytes
    """Under the masking key, which exists in tokens alone."""
    check: bytes
    """Something that the key has encrypted. A token that opens it has got the right key."""
    made_at: int
    """Nanoseconds since 1970, by the clock of the member that made it."""
    request_id: bytes
    """Of the KMS request that it was made for. Empty if there was none."""
    members: tuple[NodeId, ...]
    """Those of the cluster at that time. Each may encrypt an equal part of what AES-GCM allows with one key."""

    def __repr__(self) -> str:
        return f"KeyFact(made_at={self.made_at}, members={self.members})"
