"""The command and the operations that bring a lost key from a backup into the running region."""

from typing import Annotated, ClassVar, Final

from keycluster.cluster import features
from keycluster.cluster.schema.command_parts import Body, NewBackingKey, Part
from keycluster.cluster.schema.declaration import AfterRestore, Effect, Footprint, SentBy, no_details, read, write
from keycluster.cluster.schema.keys.last_use import KeyUseRecord
from keycluster.cluster.schema.keys.records import RotationType
from keycluster.cluster.schema.operation import Scope, operator_operation
from keycluster.cluster.types import AccountId, ClusterTime, KeyId
from keycluster.cluster.versions import Since


class ReturnedMaterial(Part, frozen=True):
    backing: NewBackingKey  # With its old id, and sealed under the active domain key.
    created: ClusterTime
    rotation: RotationType
    is_disabled: Annotated[bool, Since(features.DISABLED_MATERIAL.since)] = False


class TakeBackKey(Body, frozen=True, tag=175):
    """An operator adds a key that the region has lost or, if the key exists, the materials that it lacks."""

    since: ClassVar[int] = features.TAKE_BACK.since

    key_id: KeyId
    account: AccountId
    spec: str
    usage: str
    materials: tuple[ReturnedMaterial, ...]
    only_materials: bool
    # A key that exists keeps its own values for the other fields.
    current: bytes
    created: ClusterTime
    public_key: bytes
    description: str
    policy: str | None
    policy_names: tuple[tuple[str, str], ...]
    tags: tuple[tuple[str, str], ...]
    rotation_period_days: int | None
    last_use: KeyUseRecord | None


DECLARATIONS: Final = (
    read(
        operator_operation(
            "FindKeys",
            "Returns those of the named keys that exist in any account, with the ids of their materials.",
            custody=False,
            scopes=(Scope.READ, Scope.BACKUP),
            shown=(),
        ),
        recorded=(),
        resources=(),
    ),
    write(
        TakeBackKey,
        operator_operation(
            "TakeBackKey",
            "Adds a lost key, disabled, or lost material that only decrypts. `keycluster key take-back` calls it.",
            custody=True,
            scopes=(),
            shown=("IsNew", "KeyMaterialIds"),
        ),
        sent_by=SentBy.OPERATOR,
        grows=True,
        cost=lambda body: Footprint(keys=(body.key_id,), new_policy=body.policy),
        recorded={
            "key_id": lambda body: body.key_id,
            "account": lambda body: body.account,
            "policy": lambda body: body.policy,
        },
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.GRANTS, has_steps=False, advice="repeat it with `keycluster key take-back`"),
    ),
)
