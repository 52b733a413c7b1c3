"""The commands and operations for the access keys of operators and of accounts' roots."""

from typing import Annotated, Any, ClassVar, Final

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
from keycluster.cluster.schema.operation import Scope, operator_operation
from keycluster.cluster.schema.records import SCAN_ROWS, StateReader, Table, decode_record
from keycluster.cluster.types import AccountId
from keycluster.cluster.versions import Since

DEACTIVATED_NAMED_MAX: Final = 1_000
"""Bounds the audit record of a recovery, because a thief can create any number of access keys."""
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
    """Whether it also deactivates every access key that could deactivate another: the scopes `all` and `daily`."""


class DeactivatedAccessKeys(Struct, frozen=True, rename="pascal"):
    """The response to a RecoverAccessKey that deactivates others. Its audit record shows it, for a restore's replay."""

    deactivated_count: int
    deactivated_access_key_ids: tuple[str, ...]  # The oldest `DEACTIVATED_NAMED_MAX`.


class CreateScopedAccessKey(Body, frozen=True, tag=164):
    """Creates an operator's access key that is limited to a scope."""

    since: ClassVar[int] = features.OPERATOR_SCOPES.since

    access_key: NewAccessKey
    scope: str
    accounts_max: Annotated[int, Since(features.ACCOUNTS.since)] = 0  # Set if and only if the scope is `accounts`.

    @property
    def values_since(self) -> int:
        return _SCOPE_VERSIONS.get(self.scope, features.OPERATOR_SCOPES.since)


def load_operator_keys(state: StateReader) -> list[AccessKeyRecord]:
    """Returns the operators' access keys of all scopes, oldest first. It reads every access key, so use it rarely."""
    found: list[AccessKeyRecord] = []
    after = None
    while rows := state.scan(Table.ACCESS_KEYS, after=after, limit=SCAN_ROWS):
        found += [key for _, row in rows if (key := decode_record(row, AccessKeyRecord)).operator or key.scope]
        after = rows[-1][0]
    return sorted(found, key=lambda key: key.created)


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
        recorded={"account": lambda body: body.access_key.account, "operator": lambda body: body.access_key.operator},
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
            shown=(),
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
