"""The dry run of other requests (docs/internals/decisions/dry-runs.md)."""

from dataclasses import replace
from typing import Final

from keycluster.cluster.schema.declaration import Declaration
from keycluster.cluster.schema.operation import Scope, native_operation

_OPERATION: Final = native_operation(
    "SimulateRequests",
    "Executes requests on a copy of the state, and reports the result. Each needs its own permission.",
    action="keycluster:SimulateRequests",
    clearances=0,
    hides_its_time=True,
    scopes=(Scope.DAILY, Scope.ACCOUNTS),
)
# Not `read`, which would let an auditor call it in any account. The requests aren't recorded, since some have secrets.
DECLARATIONS: Final = (Declaration(_OPERATION.name, replace(_OPERATION, recorded=("operations",)), None, None),)
