"""Reads an HSM user's record, taking into account deletions and password resets, which are also stored separately.

If two versions of a user's record conflict, the later timestamp wins. An HSM node with a fast clock could therefore
undo a deletion or a password reset. To prevent that, each deletion or reset also writes a separate *restriction* record
(design.md, rule H1).

While a deletion's record is in force, the user counts as deleted. A reset cancels the records of the earlier resets
that its node knows of. So if the records of two resets are in force, they were concurrent, and the user is locked.
"""

from typing import Final, TypeVar

from msgspec.structs import replace

from keycluster.cluster.wire.hsm_facts import CryptoUserFact, FactKind, UserFact
from keycluster.node.hsm.state.record_store import RecordStore
from keycluster.node.hsm.state.restriction_records import Permission
from keycluster.node.hsm_protocol.facts import content_of

NO_EPOCH: Final = 0
"""The password version (epoch) of a user whose concurrent password resets conflict. No session is valid for it."""

U = TypeVar("U", bound=UserFact)


def stored_user(store: RecordStore, record_type: type[U], name: str) -> U | None:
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
    """Returns the `Permission` that stands for this HSM user's account. Deleting the user revokes it.

    The revocation is stored apart from the user's record, so a concurrent update of that record can't undo the
    deletion.
    """
    if isinstance(user, CryptoUserFact):
        return Permission(FactKind.CRYPTO_USER, name.encode(), user.generation)
    return Permission(FactKind.USER, name.encode())


def password_permission(name: str, user: UserFact) -> Permission:
    """Returns the `Permission` that stands for this HSM user's old passwords. Each password reset revokes it.

    The revocations are stored apart from the user's record. If two HSM nodes reset the password concurrently, both
    revocations survive. That reveals the conflict, which could otherwise bring a replaced password back.
    """
    account = account_permission(name, user)
    return Permission(account.kind, account.name, f"password{account.detail}")
