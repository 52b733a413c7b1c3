"""The operations that analyse who can use a key, directly or indirectly."""

from typing import Final

from keycluster.cluster.schema.declaration import read
from keycluster.cluster.schema.operation import KeyStates, native_operation

READ_ALL_IAM: Final = "iam:GetAccountAuthorizationDetails"
"""An IAM action, so that a policy which keeps its principal out of IAM also hides the reports on identities."""

DECLARATIONS: Final = (
    # An analysis shows the account's identities, so `kms:*` doesn't allow it.
    read(
        native_operation(
            "GetKeyAccess",
            "Lists who can use a key, with the deciding statements and grants (paginated).",
            KeyStates.ANY,
            action="keycluster:GetKeyAccess",
            notes="""
            It returns direct access only: `keycluster key access` adds the access through roles, for which it needs
            `iam:GetAccountAuthorizationDetails`, and through sessions, for which it needs `iam:ListRoleSessions`. Each
            page is computed when it is requested, and a change of the policy invalidates the marker.

            It needs `keycluster:GetKeyAccess` on the key's ARN, and PreviewKeyPolicy needs
            `keycluster:PreviewKeyPolicy`. These reveal the names and conditions of the account's users and roles, so
            neither `kms:*` nor a key policy grants them, and they work only in the key's account. Both also need
            `kms:GetKeyPolicy` and `kms:ListGrants`. Conditions on the key's tags are evaluated only for a caller with
            `kms:ListResourceTags` or `kms:PutKeyPolicy`.

            - The result covers the account's root, users, roles and services, and everybody whom the key policy or a
              grant names. `*` stands for all other accounts.
            - A role stands for its sessions, whose own session policies may limit them. A session that the policy or a
              grant names has its own entry, and whoever may assume the role can choose that name.
            - A service calls with its own role, so `kms:ViaService` holds for that role and never for a user.
            - Access is conditional if it depends on the request, a session's name, tags or claims, or another account's
              policies. Up to eight conditions are listed, and contradictory ones still count. Of several constrained
              grants, one is quoted and the others are counted.
            - A statement of the guardrail is named by its number and Sid, but its conditions aren't shown, because they
              can name other accounts. If it names particular accounts, `*` is conditional. Another account's access is
              listed even while that account is suspended.
            """,
        ),
        recorded=("key_id", "principal_filter", "marker"),
        resources=("key_id",),
    ),
    read(
        native_operation(
            "PreviewKeyPolicy",
            "Reports who would gain or lose access under a new key policy (paginated).",
            KeyStates.ANY,
            action="keycluster:PreviewKeyPolicy",
            notes="""
            It needs the permissions that [GetKeyAccess](#getkeyaccess) describes. Conditional access counts as changed
            unless the same statements with the same conditions apply to the principal. A role is also listed if its
            sessions' own policies begin or cease to limit it.
            """,
        ),
        recorded=("key_id", "principal_filter", "marker"),
        resources=("key_id",),
    ),
    read(
        native_operation(
            "GetRoleAccess",
            "Lists who can assume roles, with the deciding statements (paginated).",
            action=READ_ALL_IAM,
        ),
        recorded=("role_names", "marker"),
        resources=(),
    ),
    read(
        native_operation(
            "GetIdentityAccess",
            "Lists who can change the account's identities, or assume roles of other accounts (paginated).",
            action=READ_ALL_IAM,
        ),
        recorded=("marker",),
        resources=(),
    ),
    read(
        native_operation(
            "GetAuthorizationDetails",
            "Lists the account's users, roles and groups with their policies (paginated).",
            action=READ_ALL_IAM,
        ),
        recorded=("marker",),
        resources=(),
    ),
)
