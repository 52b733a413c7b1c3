"""Grants: what single principals may do with a key, beside its policy. From version 2 on.

A key may have 50,000 of them, and one principal may have them all: programs make one for each thing that they encrypt,
and these differ in the encryption context alone. So grants are in rows of their own, and nobody ever looks through
them. One row says which *forms* the grants of a principal on a key have: their operations, and the names in their
constraints. Where a form fits, the request's own values under these names lead to the grant, if there is one.

Principals are known by their unique ids. Whoever is made anew under an old name gets none of the old one's grants.

Source of operations, members and limits: AWS KMS API Reference, CreateGrant and GrantConstraints; AWS KMS developer
guide, "Grants in AWS KMS", "Quotas".
"""

from collections.abc import Iterable
from functools import lru_cache
from hashlib import sha256
from typing import Final

import msgspec
from msgspec.structs import replace

from keycluster.cluster.key_specs import SYMMETRIC_DEFAULT
from keycluster.cluster.policies import fold
from keycluster.cluster.schema.records import (
    Record,
    StateReader,
    Table,
    decode_record,
    encode_record,
    load,
    principal_row,
)
from keycluster.cluster.types import AccountId, ClusterTime, KeyId

SINCE: Final = 2

GRANTS_MAX: Final = 50_000  # Of a key.
FORMS_MAX: Final = 100
"""Of one principal's grants on one key. Ours: a program's grants have one or two. It bounds the work for a request."""
CONTEXT_PAIRS_MAX: Final = 8  # In a constraint. So is the next.
CONTEXT_CHARACTERS_MAX: Final = 384
GRANTS_PAGE_DEFAULT, GRANTS_PAGE_MAX = 50, 100
GRANT_ID_BYTES: Final = 32
_NAMED_LABEL: Final = b"keycluster/named-grant/1"

OPERATIONS: Final = (
    "Decrypt",
    "Encrypt",
    "GenerateDataKey",
    "GenerateDataKeyWithoutPlaintext",
    "ReEncryptFrom",
    "ReEncryptTo",
    "Sign",
    "Verify",
    "GetPublicKey",
    "CreateGrant",
    "RetireGrant",
    "DescribeKey",
    "GenerateDataKeyPair",
    "GenerateDataKeyPairWithoutPlaintext",
    "GenerateMac",
    "VerifyMac",
    "DeriveSharedSecret",
    "Encapsulate",
    "Decapsulate",
)
"""What a grant can allow, in the order of AWS's model and answers. In rows each is the bit of its place."""


def operation_set(names: Iterable[str]) -> int:
    """Operations as rows have them. Raises ValueError for one that no grant can allow."""
    found = 0
    for name in names:
        found |= 1 << OPERATIONS.index(name)
    return found


def operation_names(operations: int) -> tuple[str, ...]:
    return tuple(name for place, name in enumerate(OPERATIONS) if operations >> place & 1)


_MANAGEMENT: Final = ("CreateGrant", "RetireGrant", "DescribeKey")
_DATA_KEYS: Final = (
    "GenerateDataKey",
    "GenerateDataKeyWithoutPlaintext",
    "GenerateDataKeyPair",
    "GenerateDataKeyPairWithoutPlaintext",
)
_ENCRYPTION: Final = ("Decrypt", "Encrypt", "ReEncryptFrom", "ReEncryptTo")

IN_CONTEXT: Final = operation_set((*_ENCRYPTION, *_DATA_KEYS))
"""The operations that have an encryption context, if the key is symmetric. Its constraint is for these alone."""
CREATE_GRANT: Final = operation_set(["CreateGrant"])
RETIRE_GRANT: Final = operation_set(["RetireGrant"])
_OF_USAGE: Final = {
    "ENCRYPT_DECRYPT": operation_set((*_MANAGEMENT, *_ENCRYPTION, "GetPublicKey")),
    "SIGN_VERIFY": operation_set((*_MANAGEMENT, "Sign", "Verify", "GetPublicKey")),
    "GENERATE_VERIFY_MAC": operation_set((*_MANAGEMENT, "GenerateMac", "VerifyMac")),
    "KEY_AGREEMENT": operation_set((*_MANAGEMENT, "DeriveSharedSecret", "GetPublicKey")),
    "ENCAPSULATE_DECAPSULATE": operation_set((*_MANAGEMENT, "Encapsulate", "Decapsulate", "GetPublicKey")),
}


def operations_of(spec: str, usage: str) -> int:
    """All that a grant on a key of this kind can allow."""
    if spec == SYMMETRIC_DEFAULT:
        return operation_set(_MANAGEMENT) | IN_CONTEXT
    return _OF_USAGE[usage]


class GrantPrincipal(Record, frozen=True):
    """Who gets a grant, or may retire it."""

    name: str  # An ARN as it was given, or the name of an AWS service.
    identity: str
    """As in `Principal.itself`: the account, a unique id, or `AROA…:SESSION`. For a service that acts for an account
    `service_identity`, and empty for any other."""

    @property
    def is_service(self) -> bool:
        return not self.name.startswith("arn:")


class GrantConstraints(Record, frozen=True):
    """What a request has to have so that the grant counts."""

    context: tuple[tuple[str, str], ...] = ()  # Sorted pairs of the encryption context.
    exact: bool = False  # Whether the encryption context may have no other pairs: EncryptionContextEquals.
    source_arn: str = ""
    """For which resource a service calls. Here that is its role in the account, so a grant with another one never
    counts."""


class GrantRecord(Record, frozen=True):
    key_id: KeyId
    account: AccountId  # The key's.
    grant_id: bytes
    grantee: GrantPrincipal
    operations: int
    created: ClusterTime
    issuer: AccountId  # Whoever created it was of this account.
    name: str = ""
    constraints: GrantConstraints = GrantConstraints()
    retiring: GrantPrincipal | None = None

    @property
    def counts(self) -> bool:
        """Whether there can be a request that it allows something."""
        return bool(self.grantee.identity) and (self.grantee.is_service or not self.constraints.source_arn)


class GrantForm(Record, frozen=True):
    """What many grants have in common."""

    operations: int
    exact: bool
    names: tuple[str, ...]  # Of the pairs in the constraint: folded and sorted.
    grants: int = 0  # How many have it.

    @property
    def digest(self) -> bytes:
        return _digest((self.operations, self.exact, self.names))


class GranteeRecord(Record, frozen=True):
    """The forms of the grants that one principal has on one key, oldest first. Never empty."""

    account: AccountId  # The key's.
    forms: tuple[GrantForm, ...]


class KeyGrantsRecord(Record, frozen=True):
    """How many grants a key has. The row outlives the key until they are deleted."""

    grants: int
    bytes_used: int  # As they count towards the quota of the key's account.


def service_identity(account: str, service: str) -> str:
    """How a grant knows a service that acts for an account. For any other account it is somebody else."""
    return f"{account}:{service}"


def named_grant_id(grant: GrantRecord) -> bytes:
    """Follows from the grant's name and all its other members, so a repeated CreateGrant finds the grant that it made.
    With any other member it makes another one."""
    return sha256(_NAMED_LABEL + encode_record(replace(grant, grant_id=b"", created=ClusterTime(0)))).digest()


Folded = tuple[tuple[str, str], ...]
"""Pairs of an encryption context, sorted, their names folded: in constraints, names ignore case and values don't."""


def folded(context: Iterable[tuple[str, str]]) -> Folded:
    return tuple(sorted((fold(name), value) for name, value in context))


def form_of(grant: GrantRecord) -> GrantForm:
    names = tuple(name for name, _ in folded(grant.constraints.context))
    return GrantForm(grant.operations, grant.constraints.exact, names)


def values_digest(values: tuple[str, ...]) -> bytes:
    """By which a grant is found among those of its form: the values in its constraint, in the order of its names."""
    return _digest(values)


def _digest(value: object) -> bytes:
    return sha256(_ENCODER.encode(value)).digest()[:16]


_ENCODER: Final = msgspec.msgpack.Encoder()


def grant_row(key_id: KeyId, grant_id: bytes = b"") -> bytes:
    return key_id.encode() + grant_id


@lru_cache(maxsize=4_096)  # Asked for each request.
def grantee_row(key_id: KeyId, identity: str) -> bytes:
    return key_id.encode() + principal_row(identity)


def grantee_grant_row(grant: GrantRecord) -> bytes:
    """Where a request that the grant allows finds it. One that counts for no request is listed there all the same."""
    values = values_digest(tuple(value for _, value in folded(grant.constraints.context)))
    found_by = form_of(grant).digest + values if grant.counts else bytes(32)
    return grantee_row(grant.key_id, grant.grantee.identity) + found_by + grant.grant_id


def grant_id_in(row: bytes) -> bytes:
    """The grant's id in a row of `Table.GRANTEE_GRANTS`."""
    return row[-GRANT_ID_BYTES:]


def retirable_row(identity: str, key_id: KeyId, grant_id: bytes) -> bytes:
    return principal_row(identity) + grant_id + key_id.encode()


def parse_retirable_row(row: bytes) -> tuple[KeyId, bytes]:
    return KeyId(row[48:].decode()), row[16:48]


def key_grants_row(key_id: KeyId, *, is_gone: bool = False) -> bytes:
    return (GONE if is_gone else b"\x01") + key_id.encode()


GONE: Final = b"\x00"
"""The first byte of the row of a key that was deleted and still has grants."""


def load_grant(state: StateReader, key_id: KeyId, grant_id: bytes) -> GrantRecord | None:
    return load(state, Table.GRANTS, grant_row(key_id, grant_id), GrantRecord)


def load_grantee(state: StateReader, key_id: KeyId, identity: str) -> GranteeRecord | None:
    return load(state, Table.GRANTEES, grantee_row(key_id, identity), GranteeRecord)


def load_key_grants(state: StateReader, key_id: KeyId, *, is_gone: bool = False) -> KeyGrantsRecord:
    row = key_grants_row(key_id, is_gone=is_gone)
    return load(state, Table.KEY_GRANTS, row, KeyGrantsRecord) or KeyGrantsRecord(0, 0)


def grants_of(state: StateReader, key_id: KeyId, *, after: bytes | None = None, limit: int) -> list[GrantRecord]:
    """The key's grants in the order of their ids, from behind the id `after` on."""
    begin = None if after is None else grant_row(key_id, after)
    rows = state.scan(Table.GRANTS, prefix=grant_row(key_id), after=begin, limit=limit)
    return [decode_record(row, GrantRecord) for _, row in rows]


def with_form(forms: tuple[GrantForm, ...], form: GrantForm, change: int) -> tuple[GrantForm, ...]:
    """The forms with one grant more or less of this one. Forms without grants are left out."""
    had = next((known for known in forms if replace(known, grants=0) == form), None)
    if had is None:
        return (*forms, replace(form, grants=change))
    has = replace(had, grants=had.grants + change)
    return tuple(has if known is had else known for known in forms if known is not had or has.grants)
