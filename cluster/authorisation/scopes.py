"""Scopes of operator access keys: the operations that each one allows.

A key with the scope `all` may call every operator operation, and is also the root of its account. A key with any other
scope may call the operations that declare it, and nothing else: it is nobody's root, and policies don't apply to it.
"""

from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.wire.errors import AccessDeniedException


def check_scope(scope: str, name: str) -> None:
    """Raises AccessDeniedException unless the limited scope allows the operation."""
    operation = OPERATIONS.get(name)
    if operation is None or scope not in operation.scopes:
        raise AccessDeniedException(f"This access key has the scope {scope}, which doesn't allow {name}")
