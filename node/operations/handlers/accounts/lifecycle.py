"""Request handlers that open, name, suspend, resume and close accounts."""

from functools import partial
from typing import Final

import msgspec
from msgspec.structs import replace

from keycluster.cluster.authorisation.void_restrictions import check_restrictions
from keycluster.cluster.policies import PolicyKind
from keycluster.cluster.schema.accounts.lifecycle import (
    ADMINISTRATOR_ROLE,
    CloseAccount,
    CreateAccount,
    NameAccount,
    NewAdministratorRole,
    ResumeAccounts,
    SuspendAccount,
)
from keycluster.cluster.schema.iam.credentials import load_access_key
from keycluster.cluster.schema.iam.identities import IdentityKind
from keycluster.cluster.schema.limits import DELETION_WINDOW_DAYS_DEFAULT
from keycluster.cluster.types import AccountId
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import ConflictException, ValidationException
from keycluster.node.identity.access_keys import generate_account_id, generate_unique_id
from keycluster.node.operations.framework.operator_context import OperatorCall, OperatorContext, OperatorFunction
from keycluster.node.operations.handlers.accounts.dependents import REPLICA, related_keys
from keycluster.node.operations.handlers.region.access_keys import new_access_key, secret_of
from keycluster.node.operations.handlers.region.custody import check_claim


async def create_account(node: OperatorContext, call: OperatorCall) -> msgspec.Struct:
    request: admin.CreateAccountRequest = call.request
    entropy, root_key, role = node.context.entropy, None, None
    account = AccountId(request.account or generate_account_id(entropy))
    if request.trust_policy is not None:
        await node.compute(partial(check_restrictions, request.trust_policy, PolicyKind.TRUST))
        unique_id = generate_unique_id(IdentityKind.ROLE, entropy)
        role = NewAdministratorRole(request.role_name or ADMINISTRATOR_ROLE, unique_id, request.trust_policy)
    elif request.role_name is not None:
        raise ValidationException("A RoleName needs a TrustPolicy")
    else:
        check_claim(node, call)
        root_key = new_access_key(node, account, operator=False)
    body = CreateAccount(request.name, account, request.account is not None, root_key, role)
    response = msgspec.msgpack.decode(await node.propose(call, body), type=admin.CreateAccountResponse)
    if response.access_key_id is None:
        return response
    created = await node.read(lambda view: load_access_key(view, response.access_key_id or ""))
    return replace(response, secret_access_key=secret_of(node, created) if created else None)


async def name_account(node: OperatorContext, call: OperatorCall) -> msgspec.Struct:
    await node.propose(call, NameAccount(call.request.account, call.request.name))
    return admin.NameAccountResponse()


async def suspend_account(node: OperatorContext, call: OperatorCall) -> msgspec.Struct:
    await node.propose(call, SuspendAccount(call.request.account))
    return admin.SuspendAccountResponse(related_keys=await related_keys(node, call.request.account))


async def resume_accounts(node: OperatorContext, call: OperatorCall) -> msgspec.Struct:
    await node.propose(call, ResumeAccounts(tuple(dict.fromkeys(call.request.accounts))))
    return admin.ResumeAccountsResponse()


async def close_account(node: OperatorContext, call: OperatorCall) -> msgspec.Struct:
    """The check for replicas is here, because it may read more keys than one command may."""
    account = call.request.account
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
