"""The commands and operations that rotate keys, disable material and replace roots' keys in all accounts."""

from typing import ClassVar, Final

from keycluster.cluster import features
from keycluster.cluster.schema.command_parts import Body, NewBackingKey
from keycluster.cluster.schema.declaration import (
    AfterRestore,
    Effect,
    Footprint,
    SentBy,
    no_details,
    size_only,
    write,
)
from keycluster.cluster.schema.operation import (
    operator_operation,
    trusted_operation,
)
from keycluster.cluster.schema.region.access_keys import NewAccessKey, access_key_details
from keycluster.cluster.schema.thefts.containment import ROTATE_AGAIN
from keycluster.cluster.types import AccountId, KeyId


class PermitBulkChange(Body, frozen=True, tag=268):
    since: ClassVar[int] = features.THEFTS.since

    change: str
    accounts: tuple[AccountId, ...]
    includes_recently_used: bool
    claim_hash: bytes


class ReplaceRootKey(Body, frozen=True, tag=269):
    since: ClassVar[int] = features.THEFTS.since

    access_key: NewAccessKey
    claim_hash: bytes


class RotateExposedKey(Body, frozen=True, tag=270):
    since: ClassVar[int] = features.THEFTS.since

    key_id: KeyId
    backing: NewBackingKey | None  # None if the proposer could not find the key.


class DisableExposedMaterial(Body, frozen=True, tag=271):
    since: ClassVar[int] = features.THEFTS.since

    key_id: KeyId
    claim_hash: bytes
    is_recently_used: bool  # As the proposer saw it, which also knows the uses that it hasn't reported yet.


class EnableExposedMaterial(Body, frozen=True, tag=272):
    since: ClassVar[int] = features.THEFTS.since

    key_id: KeyId
    claim_hash: bytes


def _one_key(body: RotateExposedKey | DisableExposedMaterial | EnableExposedMaterial) -> Footprint:
    return Footprint(keys=(body.key_id,))


DECLARATIONS: Final = (
    write(
        PermitBulkChange,
        operator_operation(
            "PermitBulkChange",
            "Lets the caller replace roots' keys, or disable or enable exposed material, in many accounts.",
            custody=True,
            scopes=(),
            shown=(),
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={
            "change": lambda body: body.change,
            "accounts": lambda body: body.accounts or None,
            "includes_recently_used": lambda body: body.includes_recently_used or None,
        },
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.NEITHER, has_steps=False),
    ),
    write(
        ReplaceRootKey,
        trusted_operation(
            "ReplaceRootKey",
            "Creates an access key for a root that has lost its own in a lock-out. It needs a permit.",
            shown=("AccessKeyId", "Account"),
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={"account": lambda body: body.access_key.account},
        resources=(),
        details=lambda body: access_key_details(body.access_key),
        restore=AfterRestore(Effect.GRANTS, has_steps=False, advice="run `keycluster theft replace-roots` again"),
    ),
    write(
        RotateExposedKey,
        operator_operation(
            "RotateExposedKey",
            "Rotates a key of any account whose current material is exposed, once the theft is contained.",
            custody=False,
            scopes=(),
            shown=("IsWaiting",),
        ),
        sent_by=SentBy.OPERATOR,
        grows=True,
        cost=_one_key,
        recorded={"key_id": lambda body: body.key_id},
        resources=("key_id",),
        details=no_details,
        restore=AfterRestore(Effect.NEITHER, has_steps=False, advice=ROTATE_AGAIN),
    ),
    write(
        DisableExposedMaterial,
        trusted_operation(
            "DisableExposedMaterial",
            "Disables a key's exposed material, except the current one. It needs a permit.",
            shown=("KeyMaterialIds",),
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=_one_key,
        recorded={"key_id": lambda body: body.key_id},
        resources=("key_id",),
        details=no_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=True),
    ),
    write(
        EnableExposedMaterial,
        trusted_operation(
            "EnableExposedMaterial",
            "Enables a key's material that an operator has disabled. It needs a permit.",
            shown=("KeyMaterialIds",),
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=_one_key,
        recorded={"key_id": lambda body: body.key_id},
        resources=("key_id",),
        details=no_details,
        restore=AfterRestore(Effect.GRANTS, has_steps=True),
    ),
)
