"""The operations for the analysis of a key's permissions."""

from typing import Final

from keycluster.cluster.schema.declaration import read
from keycluster.cluster.schema.operation import KeyStates, native_operation

DECLARATIONS: Final = (
    # An analysis shows the account's identities, so `kms:*` doesn't allow it.
    read(
        native_operation(
            "GetKeyAccess",
            "Lists who can use a key, with the deciding statements and grants (paginated).",
            KeyStates.ANY,
            action="keycluster:GetKeyAccess",
        ),
        recorded=("key_id", "principal_filter", "marker"),
        resources=("key_id",),
    ),
    read(
        native_operation(
            "PreviewKeyPolicy",
            "Reports who would gain or lose access under a new key policy (paginated).",
            KeyStates.ANY,
            action="keycluster:PreviewKeyPolicy",
        ),
        recorded=("key_id", "principal_filter", "marker"),
        resources=("key_id",),
    ),
)
