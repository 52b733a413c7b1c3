"""Applies the commands for the access keys of operators and of accounts' roots."""

import re
from typing import Any, Final

from msgspec.structs import replace

from keycluster.cluster import features
from keycluster.cluster.authorisation.resolve import ACCOUNT_PATTERN
from keycluster.cluster.schema.iam.credentials import AccessKeyRecord, access_key_row, load_access_key
from keycluster.cluster.schema.iam.people import person_behind
from keycluster.cluster.schema.operation import Scope
from keycluster.cluster.schema.records import ONLY_ROW, StateWriter, Table, store
from keycluster.cluster.schema.region.access_keys import (
    DEACTIVATED_NAMED_MAX,
    WITHDRAWN_USER_KEYS_MAX,
    CreateAccessKey,
    CreateScopedAccessKey,
    DeactivateAccessKey,
    DeactivatedAccessKeys,
    NewAccessKey,
    RecoverAccessKey,
    load_operator_keys,
)
from keycluster.cluster.schema.region.custody import load_quorum
from keycluster.cluster.schema.region.operators import load_bindings
from keycluster.cluster.schema.region.records import count_lock_outs, region_version
from keycluster.cluster.state_machine.accounts.register import check_not_closed, register_access_key
from keycluster.cluster.state_machine.iam import session_rows
from keycluster.cluster.state_machine.iam.access_keys import drop_access_key
from keycluster.cluster.state_machine.region.members import SEALED_BYTES_MAX, revoke_join_tokens_of
from keycluster.cluster.state_machine.region.operators import remove_binding
from keycluster.cluster.state_machine.transition import Handlers, Transition, check_field
from keycluster.cluster.types import SECOND, ClusterTime
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import (
    AccessDeniedException,
    AlreadyExistsException,
    ConflictException,
    NotFoundException,
)

PRINCIPAL_CHARACTERS_MAX = 2048
ACCESS_KEY_ID_PATTERN: Final = re.compile(r"[A-Za-z0-9_]{16,128}", re.ASCII)


def create_access_key(
    transition: Transition, body: CreateAccessKey | CreateScopedAccessKey | RecoverAccessKey, **limits: Any
) -> AccessKeyRecord:
    check_access_key(body.access_key)
    if not isinstance(body, RecoverAccessKey):  # It may have no other account than a closed one.
        check_not_closed(transition.state, body.access_key.account)
    transition.check_generation(body.access_key.secret_sealed)
    if load_access_key(transition.state, body.access_key.access_key_id) is not None:
        raise AlreadyExistsException("The command's access key id is taken")
    if body.access_key.operator:
        _count_operators(transition, 1)
    transition.concerned.add(body.access_key.account)
    if transition.version >= features.OPERATOR_LOGINS.since:
        # Rule O7: the key in the safe must still work when it is needed.
        check_field(0 <= body.access_key.valid_s <= (admin.KEY_VALID_S_MAX if "scope" in limits else 0), "validity")
        valid_until = body.access_key.valid_s and transition.now + body.access_key.valid_s * SECOND
        person = person_behind(transition.access_key)
        limits |= {"creator": transition.caller_name, "person": person, "valid_until": valid_until}
    return store_access_key(transition.state, transition.now, body.access_key, transition.creator_id, **limits)


def create_scoped_access_key(transition: Transition, body: CreateScopedAccessKey) -> AccessKeyRecord:
    check_field(body.scope in set(Scope) - {Scope.ALL, Scope.CUSTODY} and not body.access_key.operator, "scope")
    check_field(body.accounts_max > 0 if body.scope == Scope.ACCOUNTS else not body.accounts_max, "number of accounts")
    return create_access_key(transition, body, scope=body.scope, accounts_left=body.accounts_max)


def recover_access_key(transition: Transition, body: RecoverAccessKey) -> DeactivatedAccessKeys | None:
    if not body.deactivates_others:
        create_access_key(transition, body)
        return None
    # Both happen in one write, and `apply` itself finds the others. Between two writes, a thief could deactivate the
    # new key. After the proposer had listed the others, they could create a further one.
    others = [
        key for key in load_operator_keys(transition.state) if key.active and (key.operator or key.scope == Scope.DAILY)
    ]
    create_access_key(transition, body)
    for access_key in others:
        transition.concerned.add(access_key.account)
        deactivate(transition, access_key)
    store(transition.state, Table.REGION, ONLY_ROW, replace(transition.region, operators=1))
    bindings = tuple(load_bindings(transition.state))
    for name in bindings:  # Rule O7: a compromised provider could otherwise go on signing thieves in.
        remove_binding(transition, name)
    named = tuple(key.access_key_id for key in others[:DEACTIVATED_NAMED_MAX])
    return DeactivatedAccessKeys(len(others), named, bindings)


def deactivate_access_key(transition: Transition, body: DeactivateAccessKey) -> admin.DeactivateAccessKeyResponse:
    """Deactivates an access key permanently. Its version is incremented, so that commands in flight are rejected.

    The access key of a user or session is deleted instead, because IAM could reactivate it.

    No other key can deactivate the last active operator's key. Only `apply` can check that: two operators may
    deactivate each other's key concurrently, and each would see the other's as still active.
    """
    access_key = load_access_key(transition.state, body.access_key_id)
    if access_key is None:
        raise NotFoundException(f"There is no access key {body.access_key_id}")
    transition.concerned.add(access_key.account)
    if access_key.expires:
        session_rows.revoke_session(transition, access_key)
        if access_key.login is not None:
            revoke_join_tokens_of(transition, access_key.access_key_id)
    elif access_key.identity:
        drop_access_key(transition, access_key)
        if transition.version >= features.WITHDRAWN_USER_KEYS.since:
            latest = (*transition.region.withdrawn_user_keys, access_key.access_key_id)[-WITHDRAWN_USER_KEYS_MAX:]
            transition.region = replace(transition.region, withdrawn_user_keys=latest)
            store(transition.state, Table.REGION, ONLY_ROW, transition.region)
            return admin.DeactivateAccessKeyResponse(user_arn=access_key.principal)
    elif access_key.active:
        if access_key.operator:
            _check_no_lockout(transition, access_key)
            _count_operators(transition, -1)
        deactivate(transition, access_key)
    return admin.DeactivateAccessKeyResponse()


def deactivate(transition: Transition, access_key: AccessKeyRecord) -> None:
    if access_key.operator:
        revoke_join_tokens_of(transition, access_key.access_key_id)
    inactive = replace(access_key, active=False, version=access_key.version + 1)
    inactive = replace(inactive, is_locked_out=access_key.lock_outs < transition.region.lock_outs)
    store(transition.state, Table.ACCESS_KEYS, access_key_row(access_key.access_key_id), inactive)
    session_rows.revoke_source(transition, access_key.access_key_id)


def _check_no_lockout(transition: Transition, full_key: AccessKeyRecord) -> None:
    """Raises KmsError unless the caller may deactivate this access key with the scope `all`."""
    caller = transition.access_key
    # Otherwise the thief of a daily key deactivates each key from `access-key recover` before it can stop them.
    if caller is not None and caller.scope and full_key.created > _granted(caller):
        raise AccessDeniedException("A key with the scope daily can't deactivate a newer key with the scope all")
    # Custody rule C2: under a quorum, a stolen last key would otherwise work until officers had approved its successor.
    may_be_last = full_key == caller and load_quorum(transition.state).threshold
    if transition.region.operators <= 1 and not may_be_last:
        raise ConflictException("The last active access key of an operator can't be deactivated")


def _granted(access_key: AccessKeyRecord) -> ClusterTime:
    """Rule O7: a session is as old as its binding. A compromised provider can start a newer one at any time."""
    return access_key.created if access_key.login is None else access_key.login.binding_created


def _count_operators(transition: Transition, change: int) -> None:
    region = transition.region
    store(transition.state, Table.REGION, ONLY_ROW, replace(region, operators=region.operators + change))


def store_access_key(
    state: StateWriter, now: ClusterTime, new: NewAccessKey, creator_id: str = "", **fields: Any
) -> AccessKeyRecord:
    """`fields` are further ones of the record, such as those for a limited scope."""
    access_key = AccessKeyRecord(
        access_key_id=new.access_key_id,
        account=new.account,
        principal=new.principal,
        secret_sealed=new.secret_sealed,
        version=1,
        operator=new.operator,
        active=True,
        created=now,
        name=new.name,
        lock_outs=count_lock_outs(state),
        **fields,
    )
    store(state, Table.ACCESS_KEYS, access_key_row(new.access_key_id), access_key)
    if region_version(state) >= features.ACCOUNTS.since:
        register_access_key(state, access_key, creator=creator_id)
    return access_key


def check_access_key(new: NewAccessKey) -> None:
    check_field(ACCESS_KEY_ID_PATTERN.fullmatch(new.access_key_id) is not None, "access key id")
    check_field(ACCOUNT_PATTERN.fullmatch(new.account) is not None, "account")
    check_field(1 <= len(new.principal) <= PRINCIPAL_CHARACTERS_MAX, "principal")
    check_field(len(new.secret_sealed) <= SEALED_BYTES_MAX, "access key's secret")
    check_field(not new.name or re.fullmatch(admin.KEY_NAME, new.name), "name")


HANDLERS: Final[Handlers] = {
    CreateAccessKey: create_access_key,
    CreateScopedAccessKey: create_scoped_access_key,
    DeactivateAccessKey: deactivate_access_key,
    RecoverAccessKey: recover_access_key,
}
