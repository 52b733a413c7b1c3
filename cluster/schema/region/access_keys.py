"""The commands and operations for the access keys of operators and of accounts' roots."""

from collections.abc import Iterator
from typing import Annotated, Any, ClassVar, Final, override

from msgspec import Struct

from keycluster.cluster import features
from keycluster.cluster.schema.command_parts import Body, Part
from keycluster.cluster.schema.declaration import (
    AfterRestore,
    Effect,
    SentBy,
    audited_internal,
    no_details,
    read,
    size_only,
    write,
)
from keycluster.cluster.schema.iam.credentials import AccessKeyRecord
from keycluster.cluster.schema.iam.identities import SESSION_KEY_PREFIX
from keycluster.cluster.schema.operation import Scope, operator_operation
from keycluster.cluster.schema.records import SCAN_ROWS, StateReader, Table, decode_record
from keycluster.cluster.types import AccountId
from keycluster.cluster.versions import Since

WITHDRAWN_USER_KEYS_MAX: Final = 64
"""An entry is needed only until the access key's grants are revoked."""
DEACTIVATED_NAMED_MAX: Final = 1_000
"""Bounds the audit record of a recovery, because a thief can create any number of access keys."""
_SESSIONS: Final = SESSION_KEY_PREFIX.encode()
_SCOPE_VERSIONS: Final[dict[str, int]] = {
    Scope.DAILY: features.CUSTODY.since,
    Scope.ACCOUNTS: features.ACCOUNTS.since,
    Scope.AUDIT: features.AUDIT_SCOPE.since,
}


class NewAccessKey(Part, frozen=True):
    access_key_id: str
    account: AccountId
    principal: str
    secret_sealed: bytes
    operator: bool
    name: Annotated[str, Since(features.OPERATOR_LOGINS.since)] = ""
    valid_s: Annotated[int, Since(features.OPERATOR_LOGINS.since)] = 0  # 0: it never expires.

    @override
    def __repr__(self) -> str:
        return f"NewAccessKey({self.access_key_id}, account={self.account})"


class CreateAccessKey(Body, frozen=True, tag=68):
    access_key: NewAccessKey


class DeactivateAccessKey(Body, frozen=True, tag=69):
    access_key_id: str


class RecoverAccessKey(Body, frozen=True, tag=171):
    """Internal: creates an operator's access key for someone who has a member's disk and seal."""

    since: ClassVar[int] = features.RESTORES.since

    access_key: NewAccessKey
    deactivates_others: Annotated[bool, Since(features.EXCLUSIVE_RECOVERY.since)] = False
    """Whether it also deactivates every access key that could deactivate another: the scopes `all` and `daily`.
    It then removes all bindings too."""


class DeactivatedAccessKeys(Struct, frozen=True, rename="pascal", omit_defaults=True):
    """The response to a RecoverAccessKey that deactivates others. Its audit record shows it, for a restore's replay."""

    deactivated_count: int
    deactivated_access_key_ids: tuple[str, ...]  # The oldest `DEACTIVATED_NAMED_MAX`.
    removed_bindings: tuple[str, ...] = ()


class CreateScopedAccessKey(Body, frozen=True, tag=164):
    """Creates an operator's access key that is limited to a scope."""

    since: ClassVar[int] = features.OPERATOR_SCOPES.since

    access_key: NewAccessKey
    scope: str
    accounts_max: Annotated[int, Since(features.ACCOUNTS.since)] = 0  # Set if and only if the scope is `accounts`.

    @property
    def values_since(self) -> int:
        return _SCOPE_VERSIONS.get(self.scope, features.OPERATOR_SCOPES.since)


def permanent_keys(state: StateReader) -> Iterator[AccessKeyRecord]:
    """Yields the access keys of all roots, users and operators. It skips the sessions, which are most of the table."""
    after = None
    while rows := state.scan(Table.ACCESS_KEYS, after=after, limit=SCAN_ROWS):
        yield from (decode_record(stored, AccessKeyRecord) for row, stored in rows if not row.startswith(_SESSIONS))
        after = _SESSIONS + b"\xff" if rows[-1][0].startswith(_SESSIONS) else rows[-1][0]


def load_operator_keys(state: StateReader) -> list[AccessKeyRecord]:
    """Returns the operators' permanent keys of all scopes, oldest first. It reads all permanent keys: use it rarely."""
    return sorted((key for key in permanent_keys(state) if key.operator or key.scope), key=lambda key: key.created)


def access_key_details(new: NewAccessKey) -> dict[str, Any]:
    return {"AccessKeyId": new.access_key_id, "Account": new.account}


DECLARATIONS: Final = (
    write(
        CreateAccessKey,
        operator_operation(
            "CreateAccessKey",
            "Creates an access key for an account. Its secret is shown only once.",
            custody=True,
            scopes=(),
            shown=("AccessKeyId", "Account"),
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={
            "account": lambda body: body.access_key.account,
            "operator": lambda body: body.access_key.operator,
            "name": lambda body: body.access_key.name or None,
        },
        resources=(),
        details=lambda body: access_key_details(body.access_key),
        restore=AfterRestore(Effect.GRANTS, has_steps=False),
    ),
    write(
        CreateScopedAccessKey,
        operator_operation(
            "CreateScopedAccessKey",
            "Creates an operator's access key with the scope `read`, `backup`, `daily`, `accounts` or `audit`.",
            custody=True,
            scopes=(),
            shown=("AccessKeyId", "Account", "Scope"),
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={
            "account": lambda body: body.access_key.account,
            "scope": lambda body: body.scope,
            "accounts_max": lambda body: body.accounts_max or None,
            "name": lambda body: body.access_key.name or None,
            "valid_seconds": lambda body: body.access_key.valid_s or None,
        },
        resources=(),
        details=lambda body: access_key_details(body.access_key) | {"Scope": body.scope},
        restore=AfterRestore(Effect.GRANTS, has_steps=False),
    ),
    write(
        DeactivateAccessKey,
        operator_operation(
            "DeactivateAccessKey",
            "Permanently deactivates an access key, or deletes a user's or session's. On return, no node accepts it.",
            custody=False,
            scopes=(),
            shown=("UserArn",),
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={"access_key_id": lambda body: body.access_key_id},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=True),
    ),
    read(
        operator_operation(
            "ListAccessKeys",
            "Lists the region's access keys, except those of sessions, without their secrets (paginated).",
            custody=False,
            scopes=(Scope.READ,),
            shown=(),
        ),
        recorded=("limit", "marker"),
        resources=(),
    ),
    audited_internal(
        RecoverAccessKey,
        grows=False,
        cost=size_only,
        custody=True,
        event="RecoverAccessKey",
        details=lambda body: access_key_details(body.access_key),
        restore=AfterRestore(Effect.BOTH, has_steps=True),
    ),
)
