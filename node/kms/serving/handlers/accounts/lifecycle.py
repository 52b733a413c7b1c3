"""Request handlers that open, name, suspend, resume and close accounts."""

from functools import partial
from typing import Final

import msgspec
from msgspec.structs import replace

from keycluster.cluster.authorisation.first_administrator import check_first_administrator, with_account
from keycluster.cluster.schema.accounts.lifecycle import (
    ADMINISTRATOR_ROLE,
    CloseAccount,
    CreateAccount,
    NameAccount,
    NewAdministratorRole,
    ResumeAccounts,
    SuspendAccount,
)
from keycluster.cluster.schema.accounts.records import account_named, is_suspended
from keycluster.cluster.schema.iam.credentials import load_access_key
from keycluster.cluster.schema.iam.identities import IdentityKind
from keycluster.cluster.schema.iam.issuers import load_issuers
from keycluster.cluster.schema.iam.services import service_of
from keycluster.cluster.schema.limits import DELETION_WINDOW_DAYS_DEFAULT
from keycluster.cluster.schema.operation import Scope
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.clock import precise_time
from keycluster.cluster.schema.region.quotas import load_account
from keycluster.cluster.types import SECOND, AccountId
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import AccessDeniedException, ConflictException, ValidationException
from keycluster.node.kms.serving.framework.operator_context import OperatorCall, OperatorContext, OperatorFunction
from keycluster.node.kms.serving.handlers.accounts.dependents import REPLICA, related_keys
from keycluster.node.kms.serving.handlers.region.access_keys import new_access_key, secret_of
from keycluster.node.kms.serving.handlers.region.custody import check_claim
from keycluster.node.kms.upkeep.identity.access_keys import generate_account_id, generate_unique_id


async def create_account(
    node: OperatorContext, call: OperatorCall[admin.CreateAccountRequest]
) -> admin.CreateAccountResponse:
    request = call.request
    entropy, root_key, role = node.context.entropy, None, None
    account = AccountId(request.account or generate_account_id(entropy))
    if request.trust_policy is not None:
        trust_policy = await _trust_policy(node, request.trust_policy, request.name, account)
        unique_id = generate_unique_id(IdentityKind.ROLE, entropy)
        role = NewAdministratorRole(request.role_name or ADMINISTRATOR_ROLE, unique_id, trust_policy)
    elif request.role_name is not None:
        raise ValidationException("A RoleName needs a TrustPolicy")
    else:
        check_claim(node, call.request.claim)
        root_key = new_access_key(node, account, operator=False)
    body = CreateAccount(request.name, account, request.account is not None, root_key, role)
    response = msgspec.msgpack.decode(await node.propose(call, body), type=admin.CreateAccountResponse)
    if not response.is_new:
        return await node.read(partial(_repeated, response))
    if response.access_key_id is None:
        return response
    created = await node.read(lambda view: load_access_key(view, response.access_key_id or ""))
    return replace(response, secret_access_key=secret_of(node, created) if created else None)


async def _trust_policy(node: OperatorContext, text: str, name: str, drawn: AccountId) -> str:
    """A repetition gets the first call's id, so that `apply` recognises its policy, and is not checked again."""
    known, issuers = await node.read(lambda view: (account_named(view, name), {one.url for one in load_issuers(view)}))
    text = with_account(text, node.context.region_record.partition, known or drawn)
    if known is None:
        await node.compute(partial(check_first_administrator, text, drawn, issuers.__contains__))
    return text


def _repeated(response: admin.CreateAccountResponse, view: StateReader) -> admin.CreateAccountResponse:
    """Rule A1. A thief of an onboarding key can create a customer's name first, and keep that account's root key."""
    account = AccountId(response.account)
    record = load_account(view, account)
    if is_suspended(view, account):
        raise ConflictException(
            f"Account {account} has the name {response.name}, and is suspended. {record.creator} created "
            f"it at {precise_time(record.created)}. Resume it only if you trust that creator"
        )
    return replace(response, creator=record.creator, created=record.created / SECOND)


async def name_account(
    node: OperatorContext, call: OperatorCall[admin.NameAccountRequest]
) -> admin.NameAccountResponse:
    await node.propose(call, NameAccount(AccountId(call.request.account), call.request.name))
    return admin.NameAccountResponse()


async def suspend_account(
    node: OperatorContext, call: OperatorCall[admin.SuspendAccountRequest]
) -> admin.SuspendAccountResponse:
    account = AccountId(call.request.account)
    # Rule A3. Otherwise one wrong variable in a sign-up service stops the platform, until officers approve resuming it.
    if call.caller.scope == Scope.ACCOUNTS and not await node.read(partial(_was_onboarded, account)):
        raise AccessDeniedException("The scope accounts suspends only accounts that access keys of this scope created")
    await node.propose(call, SuspendAccount(account))
    return admin.SuspendAccountResponse(related_keys=await related_keys(node, account))


def _was_onboarded(account: AccountId, view: StateReader) -> bool:
    record = load_account(view, account)
    creator = load_access_key(view, record.creator)
    return record.is_onboarded or (creator is not None and creator.scope == Scope.ACCOUNTS)


async def resume_accounts(
    node: OperatorContext, call: OperatorCall[admin.ResumeAccountsRequest]
) -> admin.ResumeAccountsResponse:
    await node.propose(call, ResumeAccounts(tuple(dict.fromkeys(map(AccountId, call.request.accounts)))))
    return admin.ResumeAccountsResponse()


async def close_account(
    node: OperatorContext, call: OperatorCall[admin.CloseAccountRequest]
) -> admin.CloseAccountResponse:
    """The check for replicas is here, because it may read more keys than one command may."""
    account = AccountId(call.request.account)
    # Rule A5. Other accounts' keys `alias/aws/SERVICE` admit only the service, and nobody may change their policies.
    if service := await node.read(lambda view: service_of(view, account)):
        raise ConflictException(
            f"Account {account} belongs to the service {service}, without which other accounts could never decrypt or "
            "delete that service's keys. Suspend the account instead"
        )
    if replicas := [one for one in await related_keys(node, account) if one.via == REPLICA]:
        places = ", ".join(f"{one.count:,} in {one.name}" for one in replicas)
        raise ConflictException(
            f"Account {account} has primary keys with replicas: {places}. Close the account there and wait for its "
            "erasure, or drop them with `keycluster key drop-replica`"
        )
    body = CloseAccount(account, call.request.pending_window_in_days or DELETION_WINDOW_DAYS_DEFAULT)
    return msgspec.msgpack.decode(await node.propose(call, body), type=admin.CloseAccountResponse)


OPERATOR_HANDLERS: Final[dict[str, OperatorFunction]] = {
    "CreateAccount": create_account,
    "NameAccount": name_account,
    "SuspendAccount": suspend_account,
    "ResumeAccounts": resume_accounts,
    "CloseAccount": close_account,
}
