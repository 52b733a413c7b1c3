"""The rows, commands and operations for aliases."""

from typing import Final

from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import AfterRestore, Effect, Footprint, SentBy, no_details, read, write
from keycluster.cluster.schema.operation import KeyStates, kms_operation
from keycluster.cluster.schema.records import Record
from keycluster.cluster.types import AccountId, ClusterTime, KeyId
from keycluster.cluster.wire.errors import DependencyTimeoutException


class AliasRecord(Record, frozen=True):
    key_id: KeyId
    created: ClusterTime
    updated: ClusterTime


def alias_row(account: AccountId, name: str) -> bytes:
    return account.encode() + name.encode()


class CreateAlias(Body, frozen=True, tag=7):
    alias: str
    key: str


class UpdateAlias(Body, frozen=True, tag=8):
    alias: str
    key: str


class DeleteAlias(Body, frozen=True, tag=9):
    alias: str


DECLARATIONS: Final = (
    write(
        CreateAlias,
        kms_operation(
            "CreateAlias",
            "Creates an alias, `alias/…`, unique in the account and region.",
            KeyStates.NOT_PENDING,
            DependencyTimeoutException,
        ),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=lambda body: Footprint(keys=(body.key, body.alias)),
        recorded={"alias_name": lambda body: body.alias, "target_key_id": lambda body: body.key},
        resources=("target_key_id",),
        details=no_details,
        restore=AfterRestore(Effect.BOTH, has_steps=True),
    ),
    # The key states apply to the alias's new target. The old target may be in any state.
    write(
        UpdateAlias,
        kms_operation(
            "UpdateAlias",
            "Points an alias at another key.",
            KeyStates.NOT_PENDING,
            DependencyTimeoutException,
            clearances=2,
        ),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=lambda body: Footprint(keys=(body.key, body.alias)),
        recorded={"alias_name": lambda body: body.alias, "target_key_id": lambda body: body.key},
        resources=("target_key_id", "alias_name"),
        details=no_details,
        restore=AfterRestore(Effect.BOTH, has_steps=True),
    ),
    write(
        DeleteAlias,
        kms_operation("DeleteAlias", "Deletes an alias, but not its key.", KeyStates.ANY, DependencyTimeoutException),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=lambda body: Footprint(keys=(body.alias,)),
        recorded={"alias_name": lambda body: body.alias},
        resources=("alias_name",),
        details=no_details,
        restore=AfterRestore(Effect.BOTH, has_steps=True),
    ),
    read(
        kms_operation(
            "ListAliases",
            "Lists the aliases of the account or of one key (paginated).",
            KeyStates.ANY,
            DependencyTimeoutException,
        ),
        recorded=("key_id", "limit", "marker"),
        resources=("key_id",),
    ),
)
