"""The requests with which users and operators manage a multi-Region key's primary and replicas."""

from typing import ClassVar, Final

from keycluster.cluster import features
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import (
    AfterRestore,
    Effect,
    Footprint,
    SentBy,
    no_details,
    read,
    recorded_tags,
    size_only,
    write,
)
from keycluster.cluster.schema.operation import KeyStates, Scope, kms_operation, operator_operation
from keycluster.cluster.types import KeyId
from keycluster.cluster.wire.errors import KMSInternalException


class ReplicateKey(Body, frozen=True, tag=233):
    since: ClassVar[int] = features.MULTI_REGION_KEYS.since

    key: str
    replica_region: str
    description: str
    policy: str | None
    tags: tuple[tuple[str, str], ...]
    bypasses_lockout_check: bool
    request_id: bytes  # For the audit record in the other region.


class UpdatePrimaryRegion(Body, frozen=True, tag=234):
    since: ClassVar[int] = features.MULTI_REGION_KEYS.since

    key: str
    primary_region: str
    request_id: bytes


class PromoteReplica(Body, frozen=True, tag=235):
    """An operator's command that makes a replica key the primary, without the agreement of the current primary."""

    since: ClassVar[int] = features.MULTI_REGION_KEYS.since

    key_id: KeyId


class DropReplica(Body, frozen=True, tag=236):
    """An operator's command that stops sharing a multi-Region key with a region, without that region's agreement."""

    since: ClassVar[int] = features.MULTI_REGION_KEYS.since

    key_id: KeyId
    replica_region: str


class ReadmitReplica(Body, frozen=True, tag=239):
    """An operator's command that resumes sharing a multi-Region key with a removed region that still has its copy."""

    since: ClassVar[int] = features.ROSTERS.since

    key_id: KeyId
    replica_region: str
    region_id: str = ""  # If given, the id that the linked region must have.


class AcceptSingleCopy(Body, frozen=True, tag=232):
    """An operator's command that dismisses the warning that a multi-Region key no longer has a copy elsewhere."""

    since: ClassVar[int] = features.SINGLE_COPIES.since

    key_id: KeyId


DECLARATIONS: Final = (
    # A restored region fetches the results of these two from the related keys.
    write(
        ReplicateKey,
        kms_operation(
            "ReplicateKey",
            "Creates a replica of a primary key in a linked region. It may return before the replica is ready.",
            KeyStates.ENABLED,
            KMSInternalException,
            notes="""
            It needs `kms:ReplicateKey` on the primary. The caller's identity policies must also allow `kms:CreateKey`,
            and `kms:TagResource` for tags, with the replica's region as `aws:RequestedRegion`. Policies can test
            `kms:MultiRegion`, `kms:MultiRegionKeyType`, `kms:ReplicaRegion` and `kms:PrimaryRegion`.

            The destination region checks that its link lists the account, that the account isn't suspended and its
            quota allows another key, and that the key id is free. Its guardrail decides too, and so do the policies of
            the account's role `replicas-from-REGION`, if that exists. That role's trust policy isn't used. The users
            and roles in the replica's policy must exist there. Unless you bypass the lockout check, the policy must let
            the account's root, or one of the first 16 users and roles that it names, call PutKeyPolicy.

            The call waits up to 3 s, so it normally returns an `Enabled` replica or the region's refusal. If the region
            is unreachable, the call succeeds, and the replica is created later. If the region refuses it then, the
            replica disappears from the primary's `ReplicaKeys`, and the audit trail has the reason. A replica is
            `Creating` until it has all of the key's materials, or `PendingImport` if those are imported.

            A dropped replica that still exists is readmitted unchanged, if it is enabled and already has the requested
            policy, description and tags. Each replica counts towards its own region's quota and bill.
            """,
        ),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=lambda body: Footprint(keys=(body.key,), new_policy=body.policy),
        recorded={
            "key_id": lambda body: body.key,
            "replica_region": lambda body: body.replica_region,
            "policy": lambda body: body.policy,
            "bypass_policy_lockout_safety_check": lambda body: body.bypasses_lockout_check,
            "description": lambda body: body.description,
            "tags": lambda body: recorded_tags(body.tags, "Tag"),
        },
        resources=("key_id",),
        details=no_details,
        restore=AfterRestore(Effect.GRANTS, has_steps=True),
    ),
    write(
        UpdatePrimaryRegion,
        kms_operation(
            "UpdatePrimaryRegion",
            "Hands a primary key's role to one of its replicas. It may return before that replica has taken over.",
            KeyStates.ENABLED,
            KMSInternalException,
            notes="""
            Call it in the current primary's region. It waits up to 3 s for the replica's region. The replica accepts
            only if it is enabled, and its region is linked to the regions of all other replicas. Its key policy can
            refuse, by denying `kms:UpdatePrimaryRegion` to the account's root. So can that region's guardrail, or a
            suspension there. After a refusal, the old primary keeps its role.

            While the primary moves, both keys are `Updating`, for a minute at most, and can be used. If the link fails
            during the move, there is no primary until it works again. The call is refused until every related key knows
            of the chosen replica, and any previous move is complete.
            """,
        ),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=lambda body: Footprint(keys=(body.key,)),
        recorded={"key_id": lambda body: body.key, "primary_region": lambda body: body.primary_region},
        resources=("key_id",),
        details=no_details,
        restore=AfterRestore(Effect.NEITHER, has_steps=False),
    ),
    write(
        PromoteReplica,
        operator_operation(
            "PromoteReplica",
            "Makes a replica the primary of a multi-Region key whose primary's region is lost.",
            custody=False,
            scopes=(),
            shown=("KeyId", "LostRegions", "UnlinkedRegions"),
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={"key_id": lambda body: body.key_id},
        resources=("key_id",),
        details=no_details,
        restore=AfterRestore(
            Effect.NEITHER,
            has_steps=False,
            advice="if `key describe` shows a replica, run `keycluster key promote` again",
        ),
    ),
    write(
        DropReplica,
        operator_operation(
            "DropReplica",
            "Removes a lost region from a multi-Region key, without that region's agreement.",
            custody=False,
            scopes=(),
            shown=("KeyId", "DropId"),
            notes="""
            Dropping the last replica of a primary in `PendingReplicaDeletion` starts its waiting period, which would
            let one operator destroy the key's last copy. So it doesn't if the region has a quorum of officers, if the
            operator has the scope `daily`, or if a restore isn't confirmed yet. To delete the key, its owner must then
            cancel the deletion and schedule it again.

            While a restored region's links are held, a drop also covers replicas that its primaries don't know of, and
            also works on a key that is a replica there.
            """,
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={"key_id": lambda body: body.key_id, "replica_region": lambda body: body.replica_region},
        resources=("key_id",),
        details=no_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=True),
    ),
    write(
        ReadmitReplica,
        operator_operation(
            "ReadmitReplica",
            "Adds a dropped region that still has its replica to a multi-Region key again.",
            custody=True,
            scopes=(),
            shown=("KeyId",),
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={
            "key_id": lambda body: body.key_id,
            "replica_region": lambda body: body.replica_region,
            "region_id": lambda body: body.region_id or None,
        },
        resources=("key_id",),
        details=no_details,
        restore=AfterRestore(Effect.GRANTS, has_steps=True),
    ),
    write(
        AcceptSingleCopy,
        operator_operation(
            "AcceptSingleCopy",
            "Ends the warning about a multi-Region key that has lost its last related key.",
            custody=False,
            scopes=(),
            shown=("KeyId",),
            notes="""
            `status` and `doctor` warn of a key whose other copies were all lost or dropped, until it has a replica
            again. They don't warn if it never had one, or if its last replica was deleted on purpose. A deliberate
            deletion counts as a loss if the link was down for its whole waiting period.
            """,
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={"key_id": lambda body: body.key_id},
        resources=("key_id",),
        details=no_details,
        restore=AfterRestore(Effect.NEITHER, has_steps=False),
    ),
    read(
        operator_operation(
            "ListRelatedKeys",
            "Lists the multi-Region keys that have a related key in a region (paginated).",
            custody=False,
            scopes=(Scope.READ,),
            shown=(),
        ),
        recorded=("related_region", "limit", "marker", "include_unlisted", "include_single_copies"),
        resources=(),
    ),
)
