"""Determines which accounts may learn that a key exists.

A key policy can give another account access. A caller with whom a key isn't shared must not learn whether it exists,
even from the response time (security.md, 10). Small index rows therefore list the accounts that a key's policy may give
access (`Table.SHARED_KEYS`). A request from any other account never reads the key's own row, so its size and whether it
is cached don't matter. The same index rows are looked up whether or not the key exists.

The index lists the accounts that might have permissions. Only the policy decides whether they do.
"""

from typing import Final

from keycluster.cluster.policies import Document
from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.schema.iam.identities import IdentityKind
from keycluster.cluster.schema.keys.grants import grantee_row
from keycluster.cluster.schema.keys.records import KeyRecord, account_key_row, shared_key_row
from keycluster.cluster.schema.records import StateReader, Table
from keycluster.cluster.types import AccountId, KeyId

EVERYBODY: Final = "*"
ACCOUNTS_MAX: Final = 64
"""The most accounts that get index rows of their own. A policy that names more is indexed as shared with everybody,
because it could name 2,000, and no log entry may be slow to apply."""


def accounts_allowed(document: Document, owner: AccountId) -> tuple[str, ...]:
    """Returns the value of `KeyRecord.shared_with` for a key of `owner` with this policy."""
    accounts: set[str] = set()
    for statement in document.statements:
        if statement.is_deny:
            continue
        named = statement.named
        accounts |= named.accounts | {identity.account for identity in named.identities}
        if named.everybody:
            accounts.add(EVERYBODY)
    accounts.discard(owner)
    if EVERYBODY in accounts or len(accounts) > ACCOUNTS_MAX:
        return (EVERYBODY,)
    return tuple(sorted(accounts))


def names_account(key: KeyRecord, account: AccountId) -> bool:
    """Whether the account owns the key, or the key's policy may give it access."""
    return account == key.account or account in key.shared_with or EVERYBODY in key.shared_with


def owns_key(state: StateReader, account: AccountId, key_id: KeyId) -> bool:
    """Whether the account owns this key. Reads one index row, so missing and foreign keys take the same work."""
    return state.get(Table.ACCOUNT_KEYS, account_key_row(account, key_id)) is not None


def is_shared(state: StateReader, caller: Caller, key_id: KeyId) -> bool:
    """Whether a key's policy or a grant may give a caller from another account access. Always reads the same rows."""
    for_account = state.get(Table.SHARED_KEYS, shared_key_row(caller.account, key_id))
    for_everybody = state.get(Table.SHARED_KEYS, shared_key_row(EVERYBODY, key_id))
    grants = [state.get(Table.GRANTEES, grantee_row(key_id, name)) for name in _grantee_names(caller)]
    return for_account is not None or for_everybody is not None or any(row is not None for row in grants)


def _grantee_names(caller: Caller) -> tuple[str, ...]:
    """Returns the values of `GrantPrincipal.identity` that can refer to the caller, including a session's role."""
    if not caller.identity:
        return (caller.account,)
    if caller.identity.startswith(IdentityKind.ROLE.value):
        return caller.identity, f"{caller.identity}:{caller.principal.rpartition('/')[2]}"
    return (caller.identity,)
