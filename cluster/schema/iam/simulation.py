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
            notes="""
            The result names a statement of a key policy or trust policy only if the caller may read that policy. It
            names a statement of the guardrail by its number and Sid, without its conditions.
            """,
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
            notes="""
            The resource must be in the caller's own account, and the result gives no reasons. The console uses it to
            hide actions that the user can't perform. Since anybody may call it, its calls wait in a short queue of
            their own, where they can't crowd out policy simulations.
            """,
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
