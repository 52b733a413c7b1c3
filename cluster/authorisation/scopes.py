"""Scopes of operator access keys: the operations that each one allows.

A key with the scope `all` may call every operator operation, and is also the root of its account. A key with any other
scope may call the operations listed for it here and nothing else: it is nobody's root, and policies don't apply to it.
"""

from enum import StrEnum
from typing import Final

from keycluster.cluster.wire.errors import AccessDeniedException


class Scope(StrEnum):
    READ = "read"
    BACKUP = "backup"
    ALL = "all"


_ONLY_ALL: Final[tuple[Scope, ...]] = ()
_READ: Final = (Scope.READ,)
_BACKUP: Final = (Scope.BACKUP,)

LIMITED_SCOPES: Final = {
    "ListNodes": (Scope.READ, Scope.BACKUP),
    "NodeStatus": (Scope.READ, Scope.BACKUP),
    "DescribeAccount": _READ,
    "DescribeRestore": _READ,
    "DescribeRotation": _READ,
    "ListAccessKeys": _READ,
    "ListAuditHeads": _READ,
    "ListIssuers": _READ,
    "ListOrganisationAccounts": _READ,
    "ListRegionLinks": _READ,
    "ListRelatedKeys": _READ,
    "ListServices": _READ,
    "CreateBackup": _BACKUP,
    "ReadBackup": _BACKUP,
    "RecordBackup": _BACKUP,
    "SetRecoveryKey": _ONLY_ALL,  # With a recovery key of their own, the holder of a backup key could open backups.
    "ConfirmRestore": _ONLY_ALL,
    "ConfirmTime": _ONLY_ALL,
    "CreateAccessKey": _ONLY_ALL,
    "CreateScopedAccessKey": _ONLY_ALL,
    "DeactivateAccessKey": _ONLY_ALL,
    "DeregisterIssuer": _ONLY_ALL,
    "DropReplica": _ONLY_ALL,
    "IssueJoinToken": _ONLY_ALL,
    "PromoteReplica": _ONLY_ALL,
    "RegisterIssuer": _ONLY_ALL,
    "RegisterService": _ONLY_ALL,
    "AddAccountToOrganisation": _ONLY_ALL,
    "RemoveAccountFromOrganisation": _ONLY_ALL,
    "OfferRegionLink": _ONLY_ALL,
    "AcceptRegionLink": _ONLY_ALL,
    "UpdateRegionLink": _ONLY_ALL,
    "RemoveRegionLink": _ONLY_ALL,
    "ConfirmRegionLink": _ONLY_ALL,
    "RemoveNode": _ONLY_ALL,
    "RenewAuthorities": _ONLY_ALL,
    "ReplayRevocation": _ONLY_ALL,
    "RevokeJoinToken": _ONLY_ALL,
    "DeliverAuditRecords": _ONLY_ALL,
    "RotateDomainKey": _ONLY_ALL,
    "SetAccountQuota": _ONLY_ALL,
    "TransferLeadership": _ONLY_ALL,
}
"""The scopes other than `all` that allow an operation. An operation that isn't listed is denied to them.

A test requires an entry for every operator operation. `apply` looks commands up here too, so the entry of an operation
that writes changes only with the region's version.
"""


def check_scope(scope: str, operation: str) -> None:
    """Raises AccessDeniedException unless the limited scope allows the operation."""
    if scope not in LIMITED_SCOPES.get(operation, ()):
        raise AccessDeniedException(f"This access key has the scope {scope}, which doesn't allow {operation}")
