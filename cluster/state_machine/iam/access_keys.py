"""Applies the commands for users' access keys."""

from typing import Final

from msgspec.structs import replace

from keycluster.cluster import features
from keycluster.cluster.schema.iam.access_keys import CreateUserAccessKey, DeleteUserAccessKey, UpdateUserAccessKey
from keycluster.cluster.schema.iam.credentials import AccessKeyRecord, NewCredential, access_key_row, load_access_key
from keycluster.cluster.schema.iam.identities import (
    ACCESS_KEY_ID_PATTERN,
    USER_ACCESS_KEYS_MAX,
    USER_KEY_PREFIX,
    UserRecord,
    load_identity,
    load_user,
    user_arn,
)
from keycluster.cluster.schema.iam.people import person_behind
from keycluster.cluster.schema.records import Table, store
from keycluster.cluster.state_machine.iam.descriptions import new_access_key
from keycluster.cluster.state_machine.iam.identities import targets_of
from keycluster.cluster.state_machine.iam.policy_holders import put_holder
from keycluster.cluster.state_machine.iam.session_rows import revoke_source
from keycluster.cluster.state_machine.transition import Handlers, Transition
from keycluster.cluster.wire import iam
from keycluster.cluster.wire.errors import (
    KMSInternalException,
    LimitExceededException,
    NoSuchEntityException,
    ValidationException,
)


def create_access_key(transition: Transition, body: CreateUserAccessKey) -> iam.CreateAccessKeyResponse:
    """Creates an access key. A user may have two, so that a new one can be rolled out before the old one is deleted."""
    user = targets_of(transition).user(body.user)
    if len(user.access_keys) >= USER_ACCESS_KEYS_MAX:
        raise LimitExceededException(f"Cannot exceed quota for AccessKeysPerUser: {USER_ACCESS_KEYS_MAX}")
    check_new_credential(transition, body.credential, USER_KEY_PREFIX)
    access_key = AccessKeyRecord(
        access_key_id=body.credential.access_key_id,
        account=user.account,
        principal=user_arn(transition.region.partition, user),
        secret_sealed=body.credential.secret_sealed,
        version=1,
        operator=False,
        active=True,
        created=transition.now,
        identity=user.unique_id,
        person=person_behind(transition.access_key),
        lock_outs=transition.region.lock_outs,
    )
    _put_access_key(transition, access_key)
    access_keys = (*user.access_keys, access_key.access_key_id)
    put_holder(transition.state, replace(user, access_keys=access_keys), replacing=user)
    return new_access_key(user, access_key)


def update_access_key(transition: Transition, body: UpdateUserAccessKey) -> iam.UpdateAccessKeyResponse:
    """Activates or deactivates an access key. Its version is incremented, so that commands in flight are rejected.

    Deactivating it revokes the sessions that it started. They stay revoked when it is activated again.
    """
    access_key = _access_key(transition, targets_of(transition).user(body.user), body.access_key_id)
    if access_key.active is not body.active:
        _put_access_key(transition, replace(access_key, active=body.active, version=access_key.version + 1))
        if not body.active:
            revoke_source(transition, access_key.access_key_id)
    return iam.UpdateAccessKeyResponse()


def delete_access_key(transition: Transition, body: DeleteUserAccessKey) -> iam.DeleteAccessKeyResponse:
    user = targets_of(transition).user(body.user)
    drop_access_key(transition, _access_key(transition, user, body.access_key_id))
    return iam.DeleteAccessKeyResponse()


def drop_access_key(transition: Transition, access_key: AccessKeyRecord) -> None:
    """Deletes a user's access key, and revokes the sessions that it started."""
    identity = load_identity(transition.state, access_key.identity)
    user = None if identity is None else load_user(transition.state, identity.account, identity.name)
    if user is not None:
        left = tuple(other for other in user.access_keys if other != access_key.access_key_id)
        put_holder(transition.state, replace(user, access_keys=left), replacing=user)
    transition.state.delete(Table.ACCESS_KEYS, access_key_row(access_key.access_key_id))
    if transition.version >= features.ACCESS_KEY_LAST_USE.since:
        transition.state.delete(Table.KEY_USES, access_key_row(access_key.access_key_id))
    revoke_source(transition, access_key.access_key_id)


def check_new_credential(transition: Transition, new: NewCredential, prefix: str) -> None:
    """Validates an access key that the proposer generated.

    Raises KMSInternalException, which is retryable, if its id is already in use.
    """
    if ACCESS_KEY_ID_PATTERN.fullmatch(new.access_key_id) is None or not new.access_key_id.startswith(prefix):
        raise ValidationException("The command's access key id is malformed")
    transition.check_sealed(new.secret_sealed, "access key's secret")
    if load_access_key(transition.state, new.access_key_id) is not None:
        raise KMSInternalException("The new access key's id is taken: try again")


def _access_key(transition: Transition, user: UserRecord, access_key_id: str) -> AccessKeyRecord:
    access_key = load_access_key(transition.state, access_key_id) if access_key_id in user.access_keys else None
    if access_key is None:
        raise NoSuchEntityException(f"The Access Key with id {access_key_id} cannot be found.")
    return access_key


def _put_access_key(transition: Transition, access_key: AccessKeyRecord) -> None:
    store(transition.state, Table.ACCESS_KEYS, access_key_row(access_key.access_key_id), access_key)


HANDLERS: Final[Handlers] = {
    CreateUserAccessKey: create_access_key,
    UpdateUserAccessKey: update_access_key,
    DeleteUserAccessKey: delete_access_key,
}
