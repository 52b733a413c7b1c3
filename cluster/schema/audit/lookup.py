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
            notes="""
            The attribute `ResourceName` is a key's ARN or id, an alias that the call named, an IAM resource's name or
            ARN, or an access key id. IAM resources are derived from a call's parameters and response, so records of any
            age have them. A `NextToken` is valid only for the same account and filters, at any node. Among the events
            of one second, writes come last, and calls that different nodes served have no defined order.

            At the native API, the scope `all` gets its account's trail and the region's custody changes, and the scope
            `daily` only the custody changes. The AWS API denies the scope `daily`.

            An operator's search of another account is copied to that account's trail without its parameters, because
            the filters can name other accounts' keys and principals.
            """,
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
