"""The operation that verifies the audit trail."""

from typing import Final

from keycluster.cluster.schema.declaration import read
from keycluster.cluster.schema.operation import native_operation

DECLARATIONS: Final = (
    read(
        native_operation(
            "VerifyTrail",
            "Verifies the account's recent audit files and digests in the background. Poll while `status.is_running`.",
            action="keycluster:VerifyTrail",
        ),
        recorded=("days",),
        resources=(),
    ),
)
