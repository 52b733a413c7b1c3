"""The operations that simulate and check policies."""

from typing import Final

from keycluster.cluster.schema.declaration import read
from keycluster.cluster.schema.operation import native_operation

DECLARATIONS: Final = (
    read(
        native_operation(
            "SimulateAccess",
            "Reports whether a user, role or account may perform an action, and which statement or grant decides.",
            action="iam:SimulatePrincipalPolicy",
            hides_its_time=True,
        ),
        recorded=("principal", "action_name", "resource", "encryption_context"),
        resources=(),
    ),
    read(
        native_operation(
            "GetCallerPermissions",
            "Reports which of the given KMS and IAM actions the caller is sure to be denied. It needs no permission.",
            action="keycluster:GetCallerPermissions",
            clearances=0,
        ),
        recorded=("action_names", "resource"),
        resources=(),
    ),
    read(
        native_operation(
            "CheckSessionClaims",
            "Reports whether sessions can have the `sub` and `aud` of the given issuers. It needs no permission.",
            action="keycluster:CheckSessionClaims",
            clearances=0,
        ),
        recorded=("issuers",),
        resources=(),
    ),
)
