"""The commands and operations for the access keys of operators and of accounts' roots."""

from typing import Any, ClassVar, Final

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
from keycluster.cluster.schema.operation import Scope, operator_operation
from keycluster.cluster.types import AccountId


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


class CreateScopedAccessKey(Body, frozen=True, tag=164):
    """Creates an operator's access key that is limited to a scope."""

    since: ClassVar[int] = features.OPERATOR_SCOPES.since

    access_key: NewAccessKey
    scope: str

    @property
    def values_since(self) -> int:
        return features.CUSTODY.since if self.scope == Scope.DAILY else self.since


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
            "Creates an operator's access key with the scope `read`, `backup` or `daily`.",
            custody=True,
            scopes=(),
            shown=("AccessKeyId", "Account", "Scope"),
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={"account": lambda body: body.access_key.account, "scope": lambda body: body.scope},
        resources=(),
        details=lambda body: access_key_details(body.access_key) | {"Scope": body.scope},
        restore=AfterRestore(Effect.GRANTS, has_steps=False),
    ),
    write(
        DeactivateAccessKey,
        operator_operation(
            "DeactivateAccessKey",
            "Permanently deactivates an access key. On return, no node accepts it.",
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
            "Lists the region's access keys, without their secrets (paginated).",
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
        restore=AfterRestore(Effect.GRANTS, has_steps=False),
    ),
)
