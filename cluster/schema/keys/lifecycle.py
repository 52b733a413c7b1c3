"""The commands and operations for a key's creation, description, state and deletion."""

from typing import Annotated, Final

from keycluster.cluster.key_specs import ENCRYPT_DECRYPT, SYMMETRIC_DEFAULT
from keycluster.cluster.schema.command_parts import Body, NewBackingKey
from keycluster.cluster.schema.declaration import (
    AfterRestore,
    Effect,
    Footprint,
    SentBy,
    audited_internal,
    no_details,
    read,
    recorded_tags,
    request_only,
    size_only,
    write,
)
from keycluster.cluster.schema.key_stores.records import AWS_CLOUDHSM
from keycluster.cluster.schema.keys.records import AWS_KMS, EXTERNAL
from keycluster.cluster.schema.operation import KeyStates, kms_operation
from keycluster.cluster.types import ClusterTime, KeyId
from keycluster.cluster.versions import Since
from keycluster.cluster.wire.errors import DependencyTimeoutException


class CreateKey(Body, frozen=True, tag=1):
    key_id: KeyId
    backing: NewBackingKey
    description: str
    policy: str | None
    tags: tuple[tuple[str, str], ...]
    # If set, the backing key is in this store's HSMs and has no key token.
    custom_key_store_id: Annotated[str | None, Since(2)] = None
    bypasses_lockout_check: Annotated[bool, Since(2)] = False  # If true, the policy may lock the caller out.
    key_spec: Annotated[str, Since(2)] = SYMMETRIC_DEFAULT
    key_usage: Annotated[str, Since(2)] = ENCRYPT_DECRYPT
    public_key: Annotated[bytes, Since(2)] = b""
    is_imported: Annotated[bool, Since(2)] = False
    lineage: Annotated[bytes, Since(3)] = b""  # Set if and only if the key is multi-Region: `MultiRegion.lineage`.

    @property
    def multi_region(self) -> bool | None:
        """The request's field, for audit records."""
        return bool(self.lineage) or None

    @property
    def origin(self) -> str:
        if self.custom_key_store_id is not None:
            return AWS_CLOUDHSM
        return EXTERNAL if self.is_imported else AWS_KMS


class EnableKey(Body, frozen=True, tag=2):
    key: str


class DisableKey(Body, frozen=True, tag=3):
    key: str


class ScheduleKeyDeletion(Body, frozen=True, tag=4):
    key: str
    window_days: int


class CancelKeyDeletion(Body, frozen=True, tag=5):
    key: str


class UpdateKeyDescription(Body, frozen=True, tag=6):
    key: str
    description: str


class CompleteKeyDeletion(Body, frozen=True, tag=32):
    """Internal: destroys a key after its own waiting period or its account's, which ended at `deletion_at`."""

    key_id: KeyId
    deletion_at: ClusterTime


DECLARATIONS: Final = (
    write(
        CreateKey,
        kms_operation(
            "CreateKey",
            "Creates a KMS key. On return, every node has it. With origin EXTERNAL, it needs imported material.",
            None,
            DependencyTimeoutException,
            notes="""
            Generating an RSA key takes up to a second of CPU time, and a node generates one account's keys one at a
            time. To create many concurrently, raise the client's timeout.
            """,
        ),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=lambda body: Footprint(new_policy=body.policy),
        recorded={
            "policy": lambda body: body.policy,
            "description": lambda body: body.description,
            "key_usage": lambda body: body.key_usage,
            "customer_master_key_spec": request_only,
            "key_spec": lambda body: body.key_spec,
            "origin": lambda body: body.origin,
            "custom_key_store_id": lambda body: body.custom_key_store_id,
            "bypass_policy_lockout_safety_check": lambda body: body.bypasses_lockout_check,
            "tags": lambda body: recorded_tags(body.tags, "Tag"),
            "multi_region": lambda body: body.multi_region,
            "xks_key_id": request_only,
        },
        resources=(),
        details=no_details,
        restore=AfterRestore(
            Effect.GRANTS, has_steps=False, advice="the key is lost, and so is all that was encrypted under it"
        ),
    ),
    read(
        kms_operation(
            "DescribeKey",
            "Describes a key, given its id, ARN, alias or alias ARN.",
            KeyStates.ANY,
            DependencyTimeoutException,
            aliases=True,
        ),
        recorded=("key_id",),
        resources=("key_id",),
    ),
    read(
        kms_operation("ListKeys", "Lists the account's keys (paginated).", None, DependencyTimeoutException),
        recorded=("limit", "marker"),
        resources=(),
    ),
    write(
        EnableKey,
        kms_operation("EnableKey", "Enables a disabled key.", KeyStates.SWITCHABLE, DependencyTimeoutException),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=lambda body: Footprint(keys=(body.key,)),
        recorded={"key_id": lambda body: body.key},
        resources=("key_id",),
        details=no_details,
        restore=AfterRestore(Effect.GRANTS, has_steps=True),
    ),
    write(
        DisableKey,
        kms_operation(
            "DisableKey",
            "Disables a key. On return, no node of the region uses it.",
            KeyStates.SWITCHABLE,
            DependencyTimeoutException,
        ),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=lambda body: Footprint(keys=(body.key,)),
        recorded={"key_id": lambda body: body.key},
        resources=("key_id",),
        details=no_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=True),
    ),
    write(
        ScheduleKeyDeletion,
        kms_operation(
            "ScheduleKeyDeletion",
            "Makes a key unusable now, and deletes it in 7 to 30 days (default 30), counted once it has no replicas.",
            KeyStates.NOT_PENDING,
            DependencyTimeoutException,
        ),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=lambda body: Footprint(keys=(body.key,)),
        recorded={"key_id": lambda body: body.key, "pending_window_in_days": lambda body: body.window_days},
        resources=("key_id",),
        details=no_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=True),
    ),
    write(
        CancelKeyDeletion,
        kms_operation(
            "CancelKeyDeletion",
            "Cancels a key's deletion, and leaves the key disabled.",
            KeyStates.PENDING,
            DependencyTimeoutException,
        ),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=lambda body: Footprint(keys=(body.key,)),
        recorded={"key_id": lambda body: body.key},
        resources=("key_id",),
        details=no_details,
        restore=AfterRestore(Effect.NEITHER, has_steps=True),
    ),
    write(
        UpdateKeyDescription,
        kms_operation(
            "UpdateKeyDescription",
            "Changes a key's description. An empty string removes it.",
            KeyStates.NOT_PENDING,
            DependencyTimeoutException,
        ),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=lambda body: Footprint(keys=(body.key,)),
        recorded={"key_id": lambda body: body.key, "description": lambda body: body.description},
        resources=("key_id",),
        details=no_details,
        restore=AfterRestore(Effect.NEITHER, has_steps=False),
    ),
    audited_internal(
        CompleteKeyDeletion,
        grows=False,
        cost=size_only,
        custody=False,
        event="DeleteKey",
        details=no_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=True),
    ),
)
