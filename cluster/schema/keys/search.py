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
