"""The operation that searches the audit trail."""

from typing import Final

from keycluster.cluster.schema.declaration import read
from keycluster.cluster.schema.operation import Scope, native_operation

DECLARATIONS: Final = (
    read(
        native_operation(
            "LookupEvents",
            "Searches the account's audit trail, newest first (paginated). The AWS API serves it as CloudTrail's.",
            action="cloudtrail:LookupEvents",
            scopes=(Scope.DAILY,),  # The handler limits it to custody changes.
        ),
        recorded=(
            "key",
            "principal",
            "operation",
            "result",
            "start_time",
            "end_time",
            "lookup_attributes",
            "max_results",
            "resource",
        ),
        resources=(),
    ),
)
