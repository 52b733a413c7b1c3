"""Scopes of operator access keys: the operations that each one allows.

A key with the scope `all` may call every operator operation, and is also the root of its account. A key with any other
scope may call the operations that declare it, and nothing else: it is nobody's root, and policies don't apply to it.

The scopes `audit` and `all` may make an account's reads in any account (`as_auditor`).
"""

from typing import Final

from msgspec.structs import replace

from keycluster.cluster.schema.accounts.records import is_account
from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.schema.iam.credentials import AccessKeyRecord
from keycluster.cluster.schema.operation import Plane, Scope
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.custody import load_quorum
from keycluster.cluster.types import AccountId
from keycluster.cluster.wire.errors import AccessDeniedException, NotFoundException

AUDITED_READS: Final = frozenset(
    name for name, one in OPERATIONS.items() if one.plane is Plane.READ and Scope.AUDIT in one.scopes
)
AUDITED_ACTIONS: Final = frozenset(OPERATIONS[name].action for name in AUDITED_READS)


def as_auditor(caller: Caller, account: AccountId, partition: str) -> Caller:
    """Returns the caller with which handlers make an operator's read in an account."""
    return replace(caller, account=account, principal=f"arn:{partition}:iam::{account}:root", scope=Scope.AUDIT.value)


def check_auditor(access_key: AccessKeyRecord | None, name: str) -> None:
    """Raises AccessDeniedException unless the access key may call the operation in any account."""
    if access_key is None or not (access_key.operator or access_key.scope == Scope.AUDIT):
        raise AccessDeniedException("Only an access key with the scope audit or all may read another account")
    if name not in AUDITED_READS:
        raise AccessDeniedException(f"In another account, an operator can only read, and so can't call {name}")


def check_auditable(state: StateReader, account: AccountId) -> None:
    """Otherwise a mistyped id would give an empty result, which passes for an all-clear."""
    if not is_account(state, account):
        raise NotFoundException(f"There is no account {account}")


def check_scope(scope: str, name: str) -> None:
    """Raises AccessDeniedException unless the limited scope allows the operation."""
    operation = OPERATIONS.get(name)
    if operation is None or scope not in operation.scopes:
        raise AccessDeniedException(f"This access key has the scope {scope}, which doesn't allow {name}")


def check_may_request(state: StateReader, scope: str) -> None:
    """Raises AccessDeniedException unless a caller with this limited scope may request a custody command.

    Rule O4. It reads the quorum at each request, or `quorum off` and a restore would leave such people unchecked.
    """
    if scope != Scope.CUSTODY:
        raise AccessDeniedException(f"This access key has the scope {scope}, which can't affect custody")
    if not load_quorum(state).threshold:
        raise AccessDeniedException("The scope custody can affect custody only while the region has a quorum")
