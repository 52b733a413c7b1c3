"""The operation for a node's status."""

from typing import Final

from keycluster.cluster.schema.declaration import read
from keycluster.cluster.schema.operation import Scope, operator_operation

DECLARATIONS: Final = (
    read(
        operator_operation(
            "NodeStatus",
            "Returns one node's view of itself and the region. `client.at(node)` selects the node.",
            custody=False,
            scopes=(Scope.READ, Scope.BACKUP),
            shown=(),
        ),
        recorded=(),
        resources=(),
    ),
)
