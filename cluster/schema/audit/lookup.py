"""The operations for searching and verifying the audit trail, and for usage reports."""

from typing import Final

from keycluster.cluster.schema.declaration import read
from keycluster.cluster.schema.operation import native_operation

DECLARATIONS: Final = (
    read(
        native_operation(
            "LookupEvents",
            "Searches the account's audit trail, newest first (paginated). The AWS API serves it as CloudTrail's.",
            action="cloudtrail:LookupEvents",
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
        ),
        resources=(),
    ),
    read(
        native_operation(
            "GetUsage", "Reports the account's calls, key-hours and costs by month.", action="keycluster:GetUsage"
        ),
        recorded=("month",),
        resources=(),
    ),
    read(
        native_operation(
            "VerifyTrail", "Verifies the account's recent audit files and digests.", action="keycluster:VerifyTrail"
        ),
        recorded=("days",),
        resources=(),
    ),
)
