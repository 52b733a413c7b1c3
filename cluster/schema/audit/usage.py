"""The operation that reports an account's usage and costs."""

from typing import Final

from keycluster.cluster.schema.declaration import read
from keycluster.cluster.schema.operation import native_operation

DECLARATIONS: Final = (
    read(
        native_operation(
            "GetUsage",
            "Reports the account's monthly usage, costs and `omissions` (paginated). Poll while `status.is_running`.",
            action="keycluster:GetUsage",
        ),
        recorded=("month",),
        resources=(),
    ),
)
