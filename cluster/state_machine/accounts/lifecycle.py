"""Applies the commands that open, name, suspend, resume and close accounts."""

import json
import re
from hashlib import sha256
from typing import Any, Final

from msgspec.structs import replace

from keycluster.cluster.authorisation.resolve import ACCOUNT_PATTERN
from keycluster.cluster.authorisation.stored_policies import read_new_trust_policy
from keycluster.cluster.schema.accounts.lifecycle import (
    CloseAccount,
    CreateAccount,
    NameAccount,
    NewAdministratorRole,
    ResumeAccounts,
    SuspendAccount,
)
from keycluster.cluster.schema.accounts.records import (
    AccountNameRecord,
    SweepRecord,
    account_named,
    is_account,
    load_suspension,
)
from keycluster.cluster.schema.audit.journal import REGION_ACCOUNT
from keycluster.cluster.schema.iam.credentials import access_key_row
from keycluster.cluster.schema.iam.identities import HOUR_S, IdentityKind, RoleRecord, role_arn
from keycluster.cluster.schema.iam.people import person_behind
from keycluster.cluster.schema.limits import check_deletion_window
from keycluster.cluster.schema.operation import Scope
from keycluster.cluster.schema.records import Table, account_row, store
from keycluster.cluster.schema.region.access_keys import CreateAccessKey
from keycluster.cluster.schema.region.operators import load_bindings
from keycluster.cluster.schema.region.quotas import load_account
from keycluster.cluster.state_machine.accounts.register import check_known, check_not_closed
from keycluster.cluster.state_machine.accounts.suspension import (
    begin_sweep,
    current_suspension,
    put_suspension,
    schedule_closure,
)
from keycluster.cluster.state_machine.iam.identities import add_identity, bind_principals, check_name
from keycluster.cluster.state_machine.iam.policy_holders import put_holder
from keycluster.cluster.state_machine.keys.descriptions import days_from, unix_seconds
from keycluster.cluster.state_machine.region.access_keys import create_access_key
from keycluster.cluster.state_machine.region.custody import moment_of
from keycluster.cluster.state_machine.region.operators import put_binding
from keycluster.cluster.state_machine.transition import Handlers, Transition, check_field
from keycluster.cluster.types import AccountId
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.account_names import ACCOUNT_NAME, looks_like_id
from keycluster.cluster.wire.errors import (
    AlreadyExistsException,
    ConflictException,
    KMSInternalException,
    LimitExceededException,
    ValidationException,
)


def create_account(transition: Transition, body: CreateAccount) -> admin.CreateAccountResponse:
    """The response lacks the root key's secret, which the proposer adds."""
    state, account, root_key = transition.state, body.account, body.root_key
    _check_name(body.name)
    check_field(ACCOUNT_PATTERN.fullmatch(account), "account")
    check_field((root_key is None) != (body.role is None), "administrator")
    check_field(root_key is None or (root_key.account == account and not root_key.operator), "access key")
    if (known := account_named(state, body.name)) is not None:
        return _repeated(transition, body, known)
    if is_account(state, account) or account == REGION_ACCOUNT:
        if body.is_chosen:
            raise AlreadyExistsException(f"The account id {account} is in use, or was")
        raise KMSInternalException("The new account id is taken: try again")
    _count_for_creator(transition)
    creator = transition.access_key
    _name(
        transition,
        account,
        body.name,
        created=transition.now,
        creator=transition.creator_id,
        opening=_opening(body),
        person=person_behind(creator),
        is_onboarded=creator is not None and creator.login is not None and creator.scope == Scope.ACCOUNTS,
    )
    if root_key is not None:
        create_access_key(transition, CreateAccessKey(root_key))
    if body.role is not None:
        _create_role(transition, account, body.role)
    return _response(transition, body, account, is_new=True)


def _opening(body: CreateAccount) -> bytes:
    """Hashes the caller's parameters, without the ids and secrets that differ between attempts."""
    role = None if body.role is None else (body.role.name, body.role.trust_policy)
    return sha256(json.dumps((body.account if body.is_chosen else None, role)).encode()).digest()


def _repeated(transition: Transition, body: CreateAccount, account: AccountId) -> admin.CreateAccountResponse:
    """Rule A1. With a new credential, anybody who may open accounts could take over one by its name."""
    check_not_closed(transition.state, account)
    if load_account(transition.state, account).opening != _opening(body):
        raise AlreadyExistsException(
            f"Account {account} has the name {body.name}, and wasn't created with this id and this administrator"
        )
    return _response(transition, body, account, is_new=False)


def _response(
    transition: Transition, body: CreateAccount, account: AccountId, *, is_new: bool
) -> admin.CreateAccountResponse:
    role = body.role and _role(transition, account, body.role)
    return admin.CreateAccountResponse(
        account=account,
        name=body.name,
        is_new=is_new,
        access_key_id=body.root_key.access_key_id if body.root_key and is_new else None,
        role_arn=role_arn(transition.region.partition, role) if role else None,
    )


def _count_for_creator(transition: Transition) -> None:
    creator = transition.access_key
    if creator is None or creator.scope != Scope.ACCOUNTS:
        return
    if creator.login is not None:  # Rule O2: each renewal would otherwise bring a new allowance.
        binding = load_bindings(transition.state)[creator.login.binding]
        if not binding.accounts_left:
            raise LimitExceededException(f"The binding {binding.name} has created as many accounts as it may")
        put_binding(transition, replace(binding, accounts_left=binding.accounts_left - 1))
        return
    if not creator.accounts_left:
        raise LimitExceededException("This access key has created as many accounts as it may: create another key")
    left = replace(creator, accounts_left=creator.accounts_left - 1)
    store(transition.state, Table.ACCESS_KEYS, access_key_row(creator.access_key_id), left)


def _role(transition: Transition, account: AccountId, new: NewAdministratorRole) -> RoleRecord:
    return RoleRecord(
        account=account,
        name=new.name,
        path="/",
        unique_id=new.unique_id,
        created=transition.now,
        trust_policy=new.trust_policy,
        trusted=(),
        session_seconds_max=HOUR_S,
        attached=(f"arn:{transition.region.partition}:iam::aws:policy/AdministratorAccess",),
    )


def _create_role(transition: Transition, account: AccountId, new: NewAdministratorRole) -> None:
    check_name(new.name, "roleName")
    trusted = bind_principals(transition, read_new_trust_policy(new.trust_policy, transition.version))
    role = replace(_role(transition, account, new), trusted=trusted)
    add_identity(transition, role, IdentityKind.ROLE)
    put_holder(transition.state, role, replacing=None)


def name_account(transition: Transition, body: NameAccount) -> None:
    """Rule A1. If a name could move, a script or an operator would suspend or close another customer by it."""
    _check_name(body.name)
    check_known(transition.state, body.account)
    if (name := load_account(transition.state, body.account).name) == body.name:
        return
    if name:
        raise ConflictException(f"Account {body.account} has the name {name}, and names don't change")
    if (other := account_named(transition.state, body.name)) is not None:
        raise AlreadyExistsException(f"Account {other} has the name {body.name}")
    _name(transition, body.account, body.name)


def _name(transition: Transition, account: AccountId, name: str, **fields: Any) -> None:
    state = transition.state
    store(state, Table.ACCOUNTS, account_row(account), replace(load_account(state, account), name=name, **fields))
    store(state, Table.ACCOUNT_NAMES, name.encode(), AccountNameRecord(account))
    transition.concerned.add(account)


def _check_name(name: str) -> None:
    check_field(re.fullmatch(ACCOUNT_NAME, name), "name")
    if looks_like_id(name):
        raise ValidationException("An account's name needs a letter, so that it can't be taken for an id")


def suspend_account(transition: Transition, body: SuspendAccount) -> None:
    check_known(transition.state, body.account)
    put_suspension(transition, body.account, current_suspension(transition, body.account))
    transition.concerned.add(body.account)


def resume_accounts(transition: Transition, body: ResumeAccounts) -> None:
    check_field(1 <= len(body.accounts) <= admin.RESUMED_ACCOUNTS_MAX, "list of accounts")
    now = moment_of(transition)
    for account in body.accounts:
        check_known(transition.state, account)
        suspension = load_suspension(transition.state, account)
        if suspension is None:
            continue
        if suspension.is_final:
            raise ConflictException(f"Account {account} can't be resumed, because its erasure has begun")
        put_suspension(transition, account, None)
        ran = now.running_ns - suspension.since.running_ns
        begin_sweep(transition, account, SweepRecord(max(ran, now.time - suspension.since.time), ran, now.running_ns))
        transition.concerned.add(account)


def close_account(transition: Transition, body: CloseAccount) -> admin.CloseAccountResponse:
    """The proposer has checked that no primary has replicas. One that has got some since outlives the closure."""
    check_deletion_window(body.window_days)
    check_known(transition.state, body.account)
    check_not_closed(transition.state, body.account)
    for binding in load_bindings(transition.state).values():
        if binding.account == body.account:  # Its sessions' calls would have no trail after the erasure.
            raise ConflictException(f"The binding {binding.name} records its operators' calls in this account")
    date = days_from(transition.now, body.window_days)
    schedule_closure(transition, body.account, date)
    transition.concerned.add(body.account)
    return admin.CloseAccountResponse(account=body.account, closes_at=unix_seconds(date))


HANDLERS: Final[Handlers] = {
    CreateAccount: create_account,
    NameAccount: name_account,
    SuspendAccount: suspend_account,
    ResumeAccounts: resume_accounts,
    CloseAccount: close_account,
}
