"""The operations that describe a theft, and list the work that it has left."""

from typing import Final

from keycluster.cluster.schema.declaration import (
    read,
)
from keycluster.cluster.schema.operation import Scope, native_operation, operator_operation

DECLARATIONS: Final = (
    read(
        operator_operation(
            "DescribeTheft", "Describes the latest theft.", custody=False, scopes=(Scope.READ,), shown=()
        ),
        recorded=(),
        resources=(),
    ),
    read(
        operator_operation(
            "ListTheftItems",
            "Lists the work that the latest theft has left, in all accounts (paginated).",
            custody=False,
            scopes=(Scope.READ,),
            shown=(),
        ),
        recorded=("account", "kinds", "includes_done"),
        resources=(),
    ),
    read(
        native_operation(
            "ListOwnTheftItems",
            "Lists the work that the latest theft has left in the caller's account (paginated).",
            action="keycluster:ListOwnTheftItems",
        ),
        recorded=("kinds", "includes_done"),
        resources=(),
    ),
)
