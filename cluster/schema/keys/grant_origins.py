"""The operations that find and revoke, in all accounts, the grants that a leaked access key has left behind.

Each grant stores its origin (`GrantRecord.origin`), which includes that of the grant through which it was made. So a
derived grant is found even after its parent is gone.

A search takes many steps, and a grantee could evade it by replacing its grant with a derived one. So a revocation
first ends delegation (`RegionRecord.revoked_origins`), and then searches.
"""

from typing import ClassVar, Final

from keycluster.cluster import features
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import AfterRestore, Effect, SentBy, no_details, read, size_only, write
from keycluster.cluster.schema.operation import Scope, operator_operation
from keycluster.cluster.types import KeyId

REVOKED_ORIGINS_MAX: Final = 32
"""An entry is needed only until its grants are revoked."""


class RevokeGrantsMadeBy(Body, frozen=True, tag=138):
    """Deletes those of the grants that exist, and whose origin has the access key. Without any, it ends delegation."""

    since: ClassVar[int] = features.GRANT_ORIGINS.since

    access_key_id: str
    key_id: KeyId
    grant_ids: tuple[str, ...]


DECLARATIONS: Final = (
    read(
        operator_operation(
            "ListGrantsMadeBy",
            "Lists the grants that an access key or its sessions made, or that were made through those (paginated).",
            custody=False,
            scopes=(Scope.AUDIT,),
            shown=(),
        ),
        recorded=("access_key_id",),
        resources=(),
    ),
    write(
        RevokeGrantsMadeBy,
        operator_operation(
            "RevokeGrantsMadeBy",
            "Revokes grants on one key that ListGrantsMadeBy has found. Call it first without any, to end delegation.",
            custody=False,
            scopes=(),
            shown=("GrantIds",),
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={"access_key_id": lambda body: body.access_key_id, "key_id": lambda body: body.key_id or None},
        resources=("key_id",),
        details=no_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=True),
    ),
)
