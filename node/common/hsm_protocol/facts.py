"""Signs, verifies and merges the records (`Fact`) that HSM nodes replicate (`cluster/wire/hsm_facts.py`).

The merge doesn't depend on the order in which records arrive, so nodes that have exchanged all their records
converge.
"""

import hashlib
import re
from collections.abc import Callable, Collection, Iterable
from typing import Final

import msgspec
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import load_der_private_key, load_der_public_key
from msgspec import Struct

from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.approvals import Quorum
from keycluster.cluster.wire.hsm import KEY_NAME_BYTES
from keycluster.cluster.wire.hsm_applications import Attributes
from keycluster.cluster.wire.hsm_attributes import read_extra
from keycluster.cluster.wire.hsm_custody import RecoveryKeyFact
from keycluster.cluster.wire.hsm_device_keys import DeviceKey
from keycluster.cluster.wire.hsm_facts import (
    OFFICER,
    SESSION_KEY_TOMBSTONE,
    CryptoUserFact,
    DeviceMaterialFact,
    Fact,
    FactKind,
    KeyFact,
    MemberFact,
    ObjectFact,
    RestrictionFact,
    RevocationFact,
    ShareFact,
    SuspensionFact,
    UserFact,
    UserOptionFact,
)
from keycluster.cluster.wire.hsm_rotation import Rotation, RotationAttempt

ACCESS_KINDS: Final = (
    FactKind.USER, FactKind.CRYPTO_USER, FactKind.REVOCATION, FactKind.KEY_SHARE, FactKind.KEY_DELETED,
    FactKind.OBJECT_DELETED, FactKind.QUORUM, FactKind.VERSION_3, FactKind.USER_OPTION,
)  # fmt: skip
"""The kinds of record that the officer may relay between nodes, besides client certificates. None has a key."""
SIGNED_LABEL: Final = b"keycluster/hsm/fact/1"
MATERIAL_LABEL: Final = b"keycluster/hsm/material/1"
DEVICE_MATERIAL_LABEL: Final = b"keycluster/hsm/device-material/1"
KMIP_OBJECT: Final = b"kmip/"
"""The prefix of a KMIP object's record name, before its identifier."""
MEMBER_CERTIFICATE: Final = b"member-certificate/"
"""The prefix, before a member's name, of the name of the `OBJECT` record that holds that member's certificate."""
MEMBER_REPORT: Final = b"member/"
"""The prefix, before a member's name, of the name of the record that holds that member's protocol version."""
RESTRICTION: Final = b"restriction/"
"""The prefix of the names of the records that take a permission away (`state/restriction_records.py`)."""
KMIP_DESTRUCTION_STEP: Final = 1 << 44
"""The amount by which destroying a KMIP object raises its record's version. No other updates add up to this."""
KMIP_KEY: Final = b"keycluster/kmip\x01"
"""Name of the key that encrypts KMIP objects. Requests over the HSM link can't refer to it."""

RecordId = tuple[FactKind, bytes]

_GENERATION: Final = re.compile(rb"/([1-9][0-9]{0,3})\Z")
_SERIAL: Final = re.compile(rb"#([1-9][0-9]{0,17})")
_encoder: Final = msgspec.msgpack.Encoder()
_CONTENTS: Final[dict[FactKind, type[Struct]]] = {
    FactKind.MEMBER: MemberFact,
    FactKind.USER: UserFact,
    FactKind.KEY: KeyFact,
    FactKind.REVOCATION: RevocationFact,
    FactKind.CRYPTO_USER: CryptoUserFact,
    FactKind.APPLICATION_OBJECT: ObjectFact,
    FactKind.OBJECT_ATTRIBUTES: Attributes,
    FactKind.KEY_SHARE: ShareFact,
    FactKind.RECOVERY_KEY: RecoveryKeyFact,
    FactKind.QUORUM: Quorum,
    FactKind.USER_OPTION: UserOptionFact,
    FactKind.ROTATION: Rotation,
    FactKind.ROTATION_ATTEMPT: RotationAttempt,
    FactKind.DEVICE_KEY: DeviceKey,
}
_TOMBSTONES: Final = {
    FactKind.KEY: FactKind.KEY_DELETED,
    FactKind.APPLICATION_OBJECT: FactKind.OBJECT_DELETED,
    FactKind.OBJECT_ATTRIBUTES: FactKind.OBJECT_DELETED,
    FactKind.KEY_SHARE: FactKind.OBJECT_DELETED,
}
"""The kind of record that deletes each kind. Its name is the first 16 bytes of the deleted record's."""
_SIGNED_BY_OFFICER: Final = {
    FactKind.MEMBER: "member records",
    FactKind.RECOVERY_KEY: "the recovery key",
    FactKind.ROTATION: "rotations",
}
_SIGNED_BY_MEMBER: Final = {FactKind.QUORUM: "the quorum", FactKind.DEVICE_KEY: "the device key"}
_IMMUTABLE: Final = (FactKind.KEY, FactKind.KEY_DELETED, FactKind.APPLICATION_OBJECT, FactKind.OBJECT_DELETED)
_NAMED_BY_OBJECT: Final = (FactKind.APPLICATION_OBJECT, FactKind.OBJECT_ATTRIBUTES, FactKind.OBJECT_DELETED)


class RecordRefused(Exception):
    """A record is malformed, or lacks an authorised signature. The message is one line without secrets."""


class RecordSigner:
    """Signs replicated records on behalf of one author (origin): an HSM node or the officer."""

    def __init__(self, cluster_id: str, origin: str, private_key: bytes) -> None:
        """Creates a signer for the author named `origin`, whose `private_key` is an EC P-256 key in PKCS #8 (DER)."""
        loaded = load_der_private_key(private_key, None)
        if not isinstance(loaded, ec.EllipticCurvePrivateKey):
            raise TypeError("an EC key is needed")
        self.origin = origin
        self._cluster_id = cluster_id
        self._key = loaded

    def say(self, kind: FactKind, name: bytes, content: Struct | bytes = b"", *, version: int = 1) -> Fact:
        encoded = content if isinstance(content, bytes) else _encoder.encode(content)
        fact = Fact(kind, name, version, self.origin, encoded)
        signature = self._key.sign(_signed(self._cluster_id, fact), ec.ECDSA(SHA256(), deterministic_signing=True))
        return msgspec.structs.replace(fact, signature=signature)


def check_record(fact: Fact, *, cluster_id: str, key_of: Callable[[str], bytes | None]) -> None:
    """Raises `RecordRefused` unless the record is well-formed and signed by the author that it names.

    `key_of` returns an author's public key (SubjectPublicKeyInfo, DER), or None for an unknown name.
    """
    # The author's right. Otherwise one compromised member could admit others, switch the CA, or redirect the backups.
    if fact.kind in _SIGNED_BY_OFFICER and fact.origin != OFFICER:
        raise RecordRefused(f"only the officer may sign {_SIGNED_BY_OFFICER[fact.kind]}")
    # A member signs these after it has checked the approvals, which the officer's key alone must not replace.
    if fact.kind in _SIGNED_BY_MEMBER and fact.origin == OFFICER:
        raise RecordRefused(f"only a member may sign {_SIGNED_BY_MEMBER[fact.kind]}")
    if fact.kind is FactKind.KEY:
        _check_key_name(fact)
    # A member presents the certificate in this record, so another author could cut it off with a useless one.
    if (
        fact.kind is FactKind.OBJECT
        and fact.name.startswith(MEMBER_CERTIFICATE)
        and fact.name != MEMBER_CERTIFICATE + fact.origin.encode()
    ):
        raise RecordRefused("only a member may sign the record of its own certificate")

    # The name's form. Tombstones are found by a name's first bytes, and readers decode users' names as text.
    if fact.kind is FactKind.KEY_DELETED and len(fact.name) != KEY_NAME_BYTES:
        raise RecordRefused("a key deletion record has a name of the wrong length")
    if fact.kind in _NAMED_BY_OBJECT and len(fact.name) != KEY_NAME_BYTES:
        raise RecordRefused("an object's record has a name of the wrong length")
    if fact.kind is FactKind.KEY_SHARE and not fact.name[KEY_NAME_BYTES:].isascii():
        raise RecordRefused("a share record must name an object and a user")
    if fact.kind is FactKind.CRYPTO_USER and not fact.name.isascii():
        raise RecordRefused("a crypto user's name must be ASCII")

    # The signature. It covers the cluster's id, so that a record is valid in no other cluster.
    public_key = key_of(fact.origin)
    if public_key is None:
        raise RecordRefused(f"{fact.origin!r} is not a member")
    loaded = load_der_public_key(public_key)
    if not isinstance(loaded, ec.EllipticCurvePublicKey):
        raise RecordRefused(f"{fact.origin!r} has a key of an unsupported type")
    try:
        loaded.verify(fact.signature, _signed(cluster_id, fact), ec.ECDSA(SHA256()))
    except InvalidSignature:
        raise RecordRefused(f"the record isn't validly signed by {fact.origin!r}") from None

    # The content. Once stored, a record that doesn't decode would fail each of its readers, on every member.
    kind = RestrictionFact if is_restriction(fact) else _CONTENTS.get(fact.kind)
    if kind is not None:
        content_of(fact, kind)


def _check_key_name(fact: Fact) -> None:
    maker, serial = NodeId(fact.origin), device_serial(fact)
    own = key_record_name(fact.name[:KEY_NAME_BYTES], maker, masking_generation(fact), serial)
    if fact.name not in (own, kept_key_record_name(fact, maker)):
        raise RecordRefused("a key record's name must end with the member that signed it")
    if bool(serial) != (content_of(fact, DeviceMaterialFact).device_key is not None):
        raise RecordRefused("a key record's name and content disagree about its device key")


def content_of[S: Struct](fact: Fact, kind: type[S]) -> S:
    """Decodes a record's content. Raises `RecordRefused`."""
    try:
        return msgspec.msgpack.decode(fact.content, type=kind)
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        raise RecordRefused(f"a record of kind {fact.kind.name} has malformed content") from None


def supersedes(new: Fact, old: Fact | None) -> bool:
    """Whether `new` replaces `old`, a record of the same kind and name."""
    if old is None:
        return True
    if new.kind in _IMMUTABLE:
        return False
    if new.kind is FactKind.MEMBER and new.version == old.version and _finality(new) != _finality(old):
        return _finality(new) > _finality(old)  # A removal can't exceed the highest version.
    # The content breaks the tie only if an origin reused a version after its disk was rolled back.
    return (new.version, new.origin, new.content) > (old.version, old.origin, old.content)


def _finality(record: Fact) -> tuple[bool, bool, bool]:
    try:
        member = content_of(record, MemberFact)
    except RecordRefused:  # Records are compared before they are verified.
        return False, False, False
    return member.is_removed, member.is_lost, not is_suspension(record)


def is_suspension(record: Fact) -> bool:
    """Whether a membership record suspends an HSM node, which removes the node but lets it keep its keys."""
    try:
        member = content_of(record, SuspensionFact)
    except RecordRefused:
        return False
    return member.is_removed and member.is_suspended


def is_news(fact: Fact, lookup: Callable[[FactKind, bytes], Fact | None]) -> bool:
    """Whether a replicated record is new to the store that `lookup` reads.

    The result is false if the store has the same record, a newer version, or a tombstone for the record.
    """
    return not is_deleted(fact, lookup) and supersedes(fact, lookup(fact.kind, fact.name))


def is_deleted(fact: Fact, lookup: Callable[[FactKind, bytes], Fact | None]) -> bool:
    """Whether the key or object that `fact` describes has a tombstone in the record store that `lookup` reads."""
    tombstone = _TOMBSTONES.get(fact.kind)
    return tombstone is not None and lookup(tombstone, fact.name[:KEY_NAME_BYTES]) is not None


def merge(known: dict[RecordId, Fact], facts: Iterable[Fact]) -> None:
    """Merges the replicated records `facts` into the dictionary `known`.

    If two records have the same kind and name, the newer version is kept, as decided by `supersedes`.
    """
    for fact in facts:
        if supersedes(fact, known.get((fact.kind, fact.name))):
            known[fact.kind, fact.name] = fact


def is_session_tombstone(fact: Fact) -> bool:
    return fact.kind is FactKind.OBJECT_DELETED and fact.content == SESSION_KEY_TOMBSTONE


def without_session_keys(facts: Collection[Fact]) -> list[Fact]:
    """Leaves out PKCS #11 session keys and their tombstones.

    Such a key must not come back from a backup or a removed member: its deletion may be in no backup, and be forgotten.
    """
    attributes = (
        (fact.name, content_of(fact, Attributes)) for fact in facts if fact.kind is FactKind.OBJECT_ATTRIBUTES
    )
    sessions = {name for name, each in attributes if read_extra(each).is_session_key}
    sessions.update(fact.name for fact in facts if is_session_tombstone(fact))
    return [fact for fact in facts if fact.kind not in _NAMED_BY_OBJECT or fact.name not in sessions]


def is_kmip_object(fact: Fact) -> bool:
    return fact.kind is FactKind.OBJECT and fact.name.startswith(KMIP_OBJECT)


def is_destroyed_kmip_object(fact: Fact) -> bool:
    return is_kmip_object(fact) and fact.version >= KMIP_DESTRUCTION_STEP


def is_restriction(fact: Fact) -> bool:
    return fact.kind is FactKind.OBJECT and fact.name.startswith(RESTRICTION)


def has_key(fact: Fact) -> bool:
    """Whether a replicated record is of a kind that can contain wrapped key material."""
    return fact.kind in (FactKind.KEY, FactKind.APPLICATION_OBJECT) or is_kmip_object(fact)


def without_key(fact: Fact) -> Fact:
    """Returns the record with any wrapped key or secret data removed, so that it can be shown to the officer.

    A record that is redacted also loses its signature, which would no longer match.
    """
    if not has_key(fact) or not fact.signature:
        return fact
    content = b""
    if fact.kind is FactKind.KEY:
        kind = DeviceMaterialFact if device_serial(fact) else KeyFact
        content = _encoder.encode(msgspec.structs.replace(content_of(fact, kind), wrapped=b""))
    elif fact.kind is FactKind.APPLICATION_OBJECT:  # A data object may be secret too.
        content = _encoder.encode(msgspec.structs.replace(content_of(fact, ObjectFact), wrapped=b"", public=b""))
    return msgspec.structs.replace(fact, content=content, signature=b"")


def key_record_name(key: bytes, maker: NodeId, generation: int = 0, serial: int = 0) -> bytes:
    return key + maker.encode() + (b"#%d" % serial if serial else b"") + (b"/%d" % generation if generation else b"")


def kept_key_record_name(fact: Fact, keeper: NodeId) -> bytes:
    """Returns the name under which the HSM node `keeper` stores a key record that it takes over from another node.

    If the node that signed the record is no longer listed as a member, its signature can't be verified, and `keeper`
    signs the record instead. A key record's name includes its signer, so the name must change too.
    """
    maker = NodeId(f"{keeper}+{hashlib.sha256(fact.content).hexdigest()[:16]}")
    return key_record_name(fact.name[:KEY_NAME_BYTES], maker, masking_generation(fact), device_serial(fact))


def masking_generation(fact: Fact) -> int:
    """Returns the generation of the masking key under which the key in this record is wrapped.

    The cluster's original masking key is number 0. Each CA rotation adds one with the next number.
    """
    found = _GENERATION.search(fact.name, KEY_NAME_BYTES)
    return int(found[1]) if found else 0


def device_serial(fact: Fact) -> int:
    """Returns the serial of the device key that a record adopts or its material needs, or 0. Later ones are higher."""
    if fact.kind is FactKind.KEY and (found := _SERIAL.search(fact.name, KEY_NAME_BYTES)):
        return int(found[1])
    return fact.version if fact.kind is FactKind.DEVICE_KEY else 0


def device_key_of(fact: Fact) -> DeviceKey | None:
    """Returns the device key that a record adopts or its material needs."""
    if not device_serial(fact):
        return None
    return content_of(fact, DeviceMaterialFact).device_key if fact.kind is FactKind.KEY else content_of(fact, DeviceKey)


def needed_device_keys(facts: Iterable[Fact]) -> tuple[DeviceKey, ...]:
    """Returns the device keys that these records name, beginning with the last to be adopted."""
    by_serial = {device_serial(fact): fact for fact in facts}
    keys = (device_key_of(by_serial[serial]) for serial in sorted(by_serial, reverse=True))
    return tuple(dict.fromkeys(key for key in keys if key is not None))


def material_name(fact: Fact) -> bytes:
    """Returns the 16-byte identifier under which each member's token holds this record's key material."""
    return material_name_of(fact.name)


def material_name_of(fact_name: bytes) -> bytes:
    # Rule H6. Release 0.5.0 ignores a material's device key. It must not find such material in its token after a
    # downgrade, so that it tries to import it, and fails (`state/key_material.py`).
    label = DEVICE_MATERIAL_LABEL if _SERIAL.search(fact_name, KEY_NAME_BYTES) else MATERIAL_LABEL
    return hashlib.sha256(label + fact_name).digest()[:KEY_NAME_BYTES]


def _signed(cluster_id: str, fact: Fact) -> bytes:
    return _encoder.encode((SIGNED_LABEL, cluster_id, fact.kind, fact.name, fact.version, fact.origin, fact.content))
