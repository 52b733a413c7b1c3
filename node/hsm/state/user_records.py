"""Reads HSM users' records in such a way that a concurrent update can't undo a deletion or a password reset.

If two HSM nodes update a user's record concurrently, only one update survives, and a node with a fast clock may win. So
each deletion or reset is also stored in a separate record, which overrides the user's record (design.md, rule H1).

If two nodes have reset the same user's password concurrently, the user is treated as locked.
"""

from typing import Final

from msgspec.structs import replace

from keycluster.cluster.wire.hsm_facts import CryptoUserFact, FactKind, UserFact
from keycluster.node.common.hsm_protocol.facts import content_of
from keycluster.node.hsm.state.record_store import RecordStore
from keycluster.node.hsm.state.restriction_records import Permission

NO_EPOCH: Final = 0
"""The password epoch of a user whose concurrent password resets conflict. No session is valid for it."""


def stored_user[U: UserFact](store: RecordStore, record_type: type[U], name: str) -> U | None:
    """Returns the record of the HSM user `name`, even if the user was deleted, or None if there is no record.

    `record_type` is `CryptoUserFact` for an application's crypto user, and `UserFact` for any other user. A user whose
    password was reset concurrently on different HSM nodes is returned as locked.
    """
    record = store.get(FactKind.CRYPTO_USER if record_type is CryptoUserFact else FactKind.USER, name.encode())
    if record is None:
        return None
    user = content_of(record, record_type)
    if account_permission(name, user).is_restricted(store):  # Rule H1.
        return replace(user, is_deleted=True)
    # Rule H1: resets that haven't seen each other revoke each other's passwords. If the higher version won:
    #   1. The officer sets a password at C, which is cut off and has a fast clock.
    #   2. That password leaks, and the officer replaces it at A and B.
    #   3. C returns, and the leaked password works at all members.
    if len(password_permission(name, user).in_force(store)) > 1:
        return replace(user, is_locked=True, epoch=NO_EPOCH)
    return user


def account_permission(name: str, user: UserFact) -> Permission:
    """Returns the identifier (`Permission`) under which this HSM user's deletion is recorded.

    The deletion is stored apart from the user's own record, so a concurrent update of that record can't undo it.
    """
    if isinstance(user, CryptoUserFact):
        return Permission(FactKind.CRYPTO_USER, name.encode(), user.generation)
    return Permission(FactKind.USER, name.encode())


def password_permission(name: str, user: UserFact) -> Permission:
    """Returns the permission to log in with this HSM user's password, which each password reset revokes.

    Each HSM node writes its resets to a record of its own, so concurrent resets at two nodes can be detected. Otherwise
    one would silently overwrite the other, which could bring a leaked password back.
    """
    account = account_permission(name, user)
    # A reset cancels the records of all resets that its node knows of, so two records in force were concurrent.
    return Permission(account.kind, account.name, f"password{account.detail}")
