"""The operation for key search."""

from typing import Final

from keycluster.cluster.schema.declaration import read
from keycluster.cluster.schema.operation import native_operation
from keycluster.cluster.wire.errors import DependencyTimeoutException

DECLARATIONS: Final = (
    # Each key's details need the permissions of the operations that return them.
    read(
        native_operation(
            "SearchKeys",
            "Finds the account's keys by alias, id, tag, state or origin, and describes them (paginated).",
            unavailable=DependencyTimeoutException,
            action="kms:ListKeys",
            hides_its_time=True,
            notes="""
            It needs `kms:ListKeys`. It shows and matches aliases only with `kms:ListAliases`, a key's metadata only
            with `kms:DescribeKey` on that key, and its tags only with `kms:ListResourceTags`. So a filter skips the
            keys whose details the caller may not read. Each page has one audit record.
            """,
        ),
        recorded=(
            "text",
            "tag_key",
            "tag_value",
            "key_state",
            "key_manager",
            "origin",
            "custom_key_store_id",
            "marker",
        ),
        resources=(),
    ),
)
