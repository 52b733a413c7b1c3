"""The commands and operations that disable and enable one material of a key (docs/keys/life-cycle.md).

They have the actions of DisableKey and EnableKey, so that existing Deny statements cover them. Every key state allows
them: a key that is disabled, or waits for an import, must be able to come back without its stolen material.
"""

from typing import ClassVar, Final

from keycluster.cluster import features
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import AfterRestore, Effect, Footprint, SentBy, no_details, read, write
from keycluster.cluster.schema.operation import KeyStates, native_operation
from keycluster.cluster.schema.records import Record
from keycluster.cluster.types import ClusterTime
from keycluster.cluster.wire.errors import DependencyTimeoutException


class MaterialFindings(Record, frozen=True):
    """The facts about a material that `apply` can't find: the proposer's unreported uses, and the HSMs' answer."""

    recent_use: ClusterTime = ClusterTime(0)  # Its last use, if that is recent.
    untracked_until: ClusterTime = ClusterTime(0)  # Set if a recent use may have gone unrecorded.
    was_used: bool = False
    is_current_in_store: bool = False


class DisableKeyMaterial(Body, frozen=True, tag=258):
    since: ClassVar[int] = features.DISABLED_MATERIAL.since

    key: str
    material_id: bytes
    accepts_recent_use: bool
    findings: MaterialFindings | None  # None if the proposer found no key that the caller may disable.


class EnableKeyMaterial(Body, frozen=True, tag=259):
    since: ClassVar[int] = features.DISABLED_MATERIAL.since

    key: str
    material_id: bytes


DECLARATIONS: Final = (
    write(
        DisableKeyMaterial,
        native_operation(
            "DisableKeyMaterial",
            "Disables a material other than the key's current one. On return, no node of the region decrypts with it.",
            KeyStates.ANY,
            DependencyTimeoutException,
            action="kms:DisableKey",
            notes="""
            It needs `kms:DisableKey`, and EnableKeyMaterial needs `kms:EnableKey`. Without `accept_recent_use`, it
            refuses a material that was used in the last seven days, or whose uses weren't tracked for all of those
            days. The replay after a restore repeats it.
            """,
        ),
        sent_by=SentBy.ACCOUNT,
        grows=False,  # A revocation always has room. The list is bounded instead.
        cost=lambda body: Footprint(keys=(body.key,)),
        recorded={
            "key_id": lambda body: body.key,
            "key_material_id": lambda body: body.material_id.hex(),
            "accept_recent_use": lambda body: body.accepts_recent_use or None,
        },
        resources=("key_id",),
        details=no_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=True),
    ),
    write(
        EnableKeyMaterial,
        native_operation(
            "EnableKeyMaterial",
            "Enables a disabled material, whoever has disabled it.",
            KeyStates.ANY,
            DependencyTimeoutException,
            action="kms:EnableKey",
        ),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=lambda body: Footprint(keys=(body.key,)),
        recorded={"key_id": lambda body: body.key, "key_material_id": lambda body: body.material_id.hex()},
        resources=("key_id",),
        details=no_details,
        restore=AfterRestore(Effect.GRANTS, has_steps=True),
    ),
    read(
        native_operation(
            "ListKeyMaterials",
            "Lists a symmetric encryption key's materials, with their last uses and whether they are disabled.",
            KeyStates.ANY,
            DependencyTimeoutException,
            action="kms:ListKeyRotations",
            notes="""
            Last uses have the delays of [GetKeyLastUsage](#getkeylastusage). A ReEncrypt counts for both of its
            materials, and a dry run for none. If the response has `UntrackedUntil`, uses before that time may be
            missing, because the region was upgraded to version 8 or restored then, or the key got material by a
            take-back. For a key in a custom key store, it lists the first and the current material, and those that were
            used or disabled.
            """,
        ),
        recorded=("key_id",),
        resources=("key_id",),
    ),
)
