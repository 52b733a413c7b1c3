"""Grants: permissions of individual principals on a key, in addition to its policy. From version 2 on.

A key may have 50,000 grants, all for one principal: applications create one per encrypted resource, and these differ
only in their encryption context. Grants therefore have rows of their own, and are never scanned to authorise a request.
One row lists the *forms* of a principal's grants on a key, where a form is a set of operations and the names in the
constraint. For each form that fits a request, the request's values for those names are the index key of the grant, if
there is one.

Principals are identified by unique id, so one that is recreated under the same name inherits no grants.

Source of operations, fields and limits: AWS KMS API Reference, CreateGrant and GrantConstraints; AWS KMS developer
guide, "Grants in AWS KMS", "Quotas".
"""

from collections.abc import Iterable
from functools import lru_cache
from hashlib import sha256
from typing import Annotated, Any, ClassVar, Final

import msgspec
from msgspec.structs import replace

from keycluster.cluster import features
from keycluster.cluster.key_specs import SYMMETRIC_DEFAULT
from keycluster.cluster.policies import fold
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import AfterRestore, Effect, Footprint, SentBy, no_details, read, write
from keycluster.cluster.schema.iam.identities import SESSION_KEY_PREFIX
from keycluster.cluster.schema.operation import KeyStates, kms_operation
from keycluster.cluster.schema.records import Record, StateReader, Table, decode_record, encode_record, load
from keycluster.cluster.schema.requests import principal_row
from keycluster.cluster.types import AccountId, ClusterTime, KeyId
from keycluster.cluster.versions import Since
from keycluster.cluster.wire.errors import DependencyTimeoutException

GRANTS_MAX: Final = 50_000  # Per key.
FORMS_MAX: Final = 100
"""The most combinations of operations and constraint names among one principal's grants on a key.

AWS has no such limit; it bounds the work per request. Applications use one or two.
"""
CONTEXT_PAIRS_MAX: Final = 8  # This limit and the next are per constraint.
CONTEXT_CHARACTERS_MAX: Final = 384
GRANTS_PAGE_DEFAULT, GRANTS_PAGE_MAX = 50, 100
GRANT_ID_BYTES: Final = 32
UNKNOWN_ORIGIN: Final = "?"
UNKNOWN_SESSIONS: Final = "?sessions"
ORIGIN_MAX: Final = 64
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
"""The operations that a grant can allow, in the order of AWS's model and responses. Rows store them as a bit set."""


_MANAGEMENT: Final = ("CreateGrant", "RetireGrant", "DescribeKey")
_DATA_KEYS: Final = (
    "GenerateDataKey",
    "GenerateDataKeyWithoutPlaintext",
    "GenerateDataKeyPair",
    "GenerateDataKeyPairWithoutPlaintext",
)
_ENCRYPTION: Final = ("Decrypt", "Encrypt", "ReEncryptFrom", "ReEncryptTo")


Folded = tuple[tuple[str, str], ...]
"""The sorted pairs of an encryption context, with case-folded names. In constraints, only values are case-sensitive."""


_ENCODER: Final = msgspec.msgpack.Encoder()


GONE: Final = b"\x00"
"""The prefix in `Table.KEY_GRANTS` for a deleted KMS key whose grants still await cleanup."""

Pairs = tuple[tuple[str, str], ...]


def operation_set(names: Iterable[str]) -> int:
    """Converts operation names to the bit set that rows store. Raises ValueError for one that no grant can allow."""
    found = 0
    for name in names:
        found |= 1 << OPERATIONS.index(name)
    return found


def operation_names(operations: int) -> tuple[str, ...]:
    return tuple(name for place, name in enumerate(OPERATIONS) if operations >> place & 1)


IN_CONTEXT: Final = operation_set((*_ENCRYPTION, *_DATA_KEYS))
"""The operations that take an encryption context with a symmetric key. Context constraints apply only to these."""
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
    """Returns the bit set of all operations that a grant can allow on a key of this spec and usage."""
    if spec == SYMMETRIC_DEFAULT:
        return operation_set(_MANAGEMENT) | IN_CONTEXT
    return _OF_USAGE[usage]


class GrantPrincipal(Record, frozen=True):
    """A grant's grantee or retiring principal."""

    name: str  # An ARN as the caller gave it, or the name of an AWS service.
    identity: str
    """An identity in the form of `Principal.itself`: an account id, a unique id, or `AROA…:SESSION`.

    For a service that acts for an account it is `service_identity`, and for any other service it is empty.
    """

    @property
    def is_service(self) -> bool:
        return not self.name.startswith("arn:")


class GrantConstraints(Record, frozen=True):
    """The conditions that a request must meet for the grant to apply."""

    context: tuple[tuple[str, str], ...] = ()  # Sorted pairs of the encryption context.
    exact: bool = False  # True for EncryptionContextEquals: the encryption context may have no other pairs.
    source_arn: str = ""
    """The resource on whose behalf a service calls. Here that is always its service-linked role in the account, so a
    grant with any other ARN never applies."""


class GrantRecord(Record, frozen=True):
    key_id: KeyId
    account: AccountId  # The key's account.
    grant_id: bytes
    grantee: GrantPrincipal
    operations: int
    created: ClusterTime
    issuer: AccountId  # The account of the principal that created the grant.
    name: str = ""
    constraints: GrantConstraints = GrantConstraints()
    retiring: GrantPrincipal | None = None
    origin: Annotated[tuple[str, ...], Since(7)] = ()
    """The ids of the access key that made it, of those that its session came from, and the origin of the grant that
    allowed it. It has `UNKNOWN_SESSIONS` if temporary ones are missing, and `UNKNOWN_ORIGIN` if any others may be.
    Empty before version 7."""

    def may_lack(self, access_key_id: str) -> bool:
        """Whether the grant may have come from the access key, although its origin doesn't say so."""
        is_session = access_key_id.startswith(SESSION_KEY_PREFIX)
        return not self.origin or UNKNOWN_ORIGIN in self.origin or (is_session and UNKNOWN_SESSIONS in self.origin)

    @property
    def counts(self) -> bool:
        """Whether the grant can apply to any request at all."""
        return bool(self.grantee.identity) and (self.grantee.is_service or not self.constraints.source_arn)


class GrantForm(Record, frozen=True):
    """The shape that many grants share: their operations, and the names in their constraint without the values."""

    operations: int
    exact: bool
    names: tuple[str, ...]  # The names in the constraint, case-folded and sorted.
    grants: int = 0  # The number of grants with this form.

    @property
    def digest(self) -> bytes:
        return _digest((self.operations, self.exact, self.names))


class GranteeRecord(Record, frozen=True):
    """Lists the distinct `GrantForm`s of one principal's grants on one key, oldest first. Never empty."""

    account: AccountId  # The key's account.
    forms: tuple[GrantForm, ...]


class KeyGrantsRecord(Record, frozen=True):
    """The number and size of a key's grants. The row outlives a deleted key until all its grants are deleted."""

    grants: int
    bytes_used: int  # The bytes charged to the quota of the key's account.


def service_identity(account: str, service: str) -> str:
    """Returns the grantee identity of a service that acts for an account. It differs for each account."""
    return f"{account}:{service}"


def named_grant_id(grant: GrantRecord) -> bytes:
    """Derives a named grant's id from its name and all its other fields.

    A repeated CreateGrant therefore finds the same grant, while one with any different field creates a new one.
    """
    return sha256(
        _NAMED_LABEL + encode_record(replace(grant, grant_id=b"", created=ClusterTime(0), origin=()))
    ).digest()


def folded(context: Iterable[tuple[str, str]]) -> Folded:
    return tuple(sorted((fold(name), value) for name, value in context))


def form_of(grant: GrantRecord) -> GrantForm:
    names = tuple(name for name, _ in folded(grant.constraints.context))
    return GrantForm(grant.operations, grant.constraints.exact, names)


def values_digest(values: tuple[str, ...]) -> bytes:
    """Hashes a constraint's values, in the order of their names, to look up a grant among those of its form."""
    return _digest(values)


def _digest(value: object) -> bytes:
    return sha256(_ENCODER.encode(value)).digest()[:16]


def grant_row(key_id: KeyId, grant_id: bytes = b"") -> bytes:
    return key_id.encode() + grant_id


@lru_cache(maxsize=4_096)  # Called for every request.
def grantee_row(key_id: KeyId, identity: str) -> bytes:
    return key_id.encode() + principal_row(identity)


def grantee_grant_row(grant: GrantRecord) -> bytes:
    """Returns the index key under which requests find the grant. A grant that can never apply is indexed too."""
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


def load_grant(state: StateReader, key_id: KeyId, grant_id: bytes) -> GrantRecord | None:
    return load(state, Table.GRANTS, grant_row(key_id, grant_id), GrantRecord)


def load_grantee(state: StateReader, key_id: KeyId, identity: str) -> GranteeRecord | None:
    return load(state, Table.GRANTEES, grantee_row(key_id, identity), GranteeRecord)


def load_key_grants(state: StateReader, key_id: KeyId, *, is_gone: bool = False) -> KeyGrantsRecord:
    row = key_grants_row(key_id, is_gone=is_gone)
    return load(state, Table.KEY_GRANTS, row, KeyGrantsRecord) or KeyGrantsRecord(0, 0)


def grants_of(state: StateReader, key_id: KeyId, *, after: bytes | None = None, limit: int) -> list[GrantRecord]:
    """Returns the key's grants in order of id, starting after the id `after`."""
    begin = None if after is None else grant_row(key_id, after)
    rows = state.scan(Table.GRANTS, prefix=grant_row(key_id), after=begin, limit=limit)
    return [decode_record(row, GrantRecord) for _, row in rows]


def with_form(forms: tuple[GrantForm, ...], form: GrantForm, change: int) -> tuple[GrantForm, ...]:
    """Returns `forms` with `change` added to the grant count of `form`. Forms without grants are left out."""
    had = next((known for known in forms if replace(known, grants=0) == form), None)
    if had is None:
        return (*forms, replace(form, grants=change))
    has = replace(had, grants=had.grants + change)
    return tuple(has if known is had else known for known in forms if known is not had or has.grants)


class CreateGrant(Body, frozen=True, tag=140):
    since: ClassVar[int] = features.GRANTS.since

    key: str
    grantee_principal: str | None
    retiring_principal: str | None
    operations: tuple[str, ...]
    encryption_context_subset: Pairs | None  # The pairs of both constraints are sorted.
    encryption_context_equals: Pairs | None
    source_arn: str | None
    name: str | None
    grantee_service_principal: str | None
    retiring_service_principal: str | None
    drawn: bytes  # 32 random bytes: the id of an unnamed grant. The grant token includes some of them.
    dry_run: bool = False

    @property
    def constraints(self) -> dict[str, Any] | None:
        """The constraints in the request's format, for the audit record."""
        members = {
            "EncryptionContextSubset": _mapping(self.encryption_context_subset),
            "EncryptionContextEquals": _mapping(self.encryption_context_equals),
            "SourceArn": self.source_arn,
        }
        return {name: value for name, value in members.items() if value is not None} or None


def _mapping(pairs: Pairs | None) -> dict[str, str] | None:
    return None if pairs is None else dict(pairs)


class RetireGrant(Body, frozen=True, tag=141):
    since: ClassVar[int] = features.GRANTS.since

    key: str  # The key's ARN.
    grant_id: str
    dry_run: bool = False


class RevokeGrant(Body, frozen=True, tag=142):
    since: ClassVar[int] = features.GRANTS.since

    key: str
    grant_id: str
    dry_run: bool = False


DECLARATIONS: Final = (
    write(
        CreateGrant,
        kms_operation(
            "CreateGrant",
            "Grants a principal operations on a key. On return, the grant works at every node, without its token.",
            KeyStates.SWITCHED_ON,
            DependencyTimeoutException,
        ),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=lambda body: Footprint(keys=(body.key,)),
        recorded={
            "key_id": lambda body: body.key,
            "grantee_principal": lambda body: body.grantee_principal,
            "retiring_principal": lambda body: body.retiring_principal,
            "operations": lambda body: body.operations,
            "constraints": lambda body: body.constraints,
            "name": lambda body: body.name,
            "grantee_service_principal": lambda body: body.grantee_service_principal,
            "retiring_service_principal": lambda body: body.retiring_service_principal,
        },
        resources=("key_id",),
        details=no_details,
        restore=AfterRestore(Effect.GRANTS, has_steps=True),
    ),
    read(
        kms_operation(
            "ListGrants",
            "Lists a key's grants (paginated), optionally by id or grantee.",
            KeyStates.ANY,
            DependencyTimeoutException,
        ),
        recorded=("key_id", "grant_id", "grantee_principal", "grantee_service_principal", "limit", "marker"),
        resources=("key_id",),
    ),
    read(
        kms_operation(
            "ListRetirableGrants",
            "Lists the grants that have the given retiring principal (paginated).",
            None,
            DependencyTimeoutException,
        ),
        recorded=("retiring_principal", "retiring_service_principal", "limit", "marker"),
        resources=(),
    ),
    write(
        RetireGrant,
        kms_operation(
            "RetireGrant",
            "Deletes a grant, as its retiring principal, its issuing or key's account, or a grantee with RetireGrant.",
            KeyStates.ANY,
            DependencyTimeoutException,
        ),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=lambda body: Footprint(keys=(body.key,)),
        recorded={"key_id": lambda body: body.key, "grant_id": lambda body: body.grant_id},
        resources=("key_id",),
        details=no_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=True),
    ),
    write(
        RevokeGrant,
        kms_operation(
            "RevokeGrant",
            "Deletes a grant. On return, no node of the region honours it.",
            KeyStates.ANY,
            DependencyTimeoutException,
        ),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=lambda body: Footprint(keys=(body.key,)),
        recorded={"key_id": lambda body: body.key, "grant_id": lambda body: body.grant_id},
        resources=("key_id",),
        details=no_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=True),
    ),
)
