"""Request handlers for the access keys of operators and of accounts' roots."""

from datetime import UTC, datetime
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from keycluster.cluster.crypto.hierarchy import Purpose
from keycluster.cluster.crypto.token import open_secret
from keycluster.cluster.schema.iam.credentials import AccessKeyRecord, access_key_row
from keycluster.cluster.schema.operation import Scope
from keycluster.cluster.schema.records import Table, decode_record
from keycluster.cluster.schema.region.access_keys import (
    CreateAccessKey,
    CreateScopedAccessKey,
    DeactivateAccessKey,
    NewAccessKey,
)
from keycluster.cluster.schema.region.custody import load_quorum
from keycluster.cluster.schema.region.quotas import load_account
from keycluster.cluster.types import SECOND, AccountId
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import ConflictException, ValidationException
from keycluster.node.kms.serving.framework.operator_context import OperatorCall, OperatorContext, OperatorFunction
from keycluster.node.kms.serving.handlers.iam.access_keys import last_use_of
from keycluster.node.kms.serving.handlers.region.custody import check_claim
from keycluster.node.kms.upkeep.identity.access_keys import generate_access_key, seal_access_key

ACCESS_KEYS_PAGE_DEFAULT = 100


async def create_access_key(
    node: OperatorContext, call: OperatorCall[admin.CreateAccessKeyRequest]
) -> admin.CreateAccessKeyResponse:
    check_claim(node, call.request.claim)
    sealed = new_access_key(node, call.request.account, operator=bool(call.request.operator))
    body = CreateAccessKey(replace(sealed, name=call.request.name or ""))
    record = decode_record(await node.propose(call, body), AccessKeyRecord)
    return admin.CreateAccessKeyResponse(**_created(node, record))


async def create_scoped_access_key(
    node: OperatorContext, call: OperatorCall[admin.CreateScopedAccessKeyRequest]
) -> admin.CreateScopedAccessKeyResponse:
    check_claim(node, call.request.claim)
    if (call.request.scope == Scope.ACCOUNTS) != (call.request.accounts_max is not None):
        raise ValidationException("The scope accounts needs AccountsMax, and no other scope takes it")
    sealed = new_access_key(node, call.request.account, operator=False)
    sealed = replace(sealed, name=call.request.name or "", valid_s=call.request.valid_seconds or 0)
    body = CreateScopedAccessKey(sealed, call.request.scope, call.request.accounts_max or 0)
    record = decode_record(await node.propose(call, body), AccessKeyRecord)
    return admin.CreateScopedAccessKeyResponse(
        **_created(node, record), scope=record.scope, expires=record.valid_until / SECOND or None
    )


def _created(node: OperatorContext, record: AccessKeyRecord) -> dict[str, Any]:
    account = load_account(node.context.view, record.account)
    return {
        "access_key_id": record.access_key_id,
        "secret_access_key": secret_of(node, record),
        "account": record.account,
        "is_new_account": account.opening == record.access_key_id.encode() if account.created else None,
        "account_name": account.name or None,
    }


def new_access_key(node: OperatorContext, account: str, *, operator: bool) -> NewAccessKey:
    keyring, entropy = node.context.keyring, node.context.entropy
    return seal_access_key(
        generate_access_key(entropy),
        account=AccountId(account),
        operator=operator,
        keyring=keyring,
        entropy=entropy,
    )


def secret_of(node: OperatorContext, record: AccessKeyRecord) -> str:
    owner = record.access_key_id.encode()
    return open_secret(node.context.keyring, Purpose.ACCESS_KEY, record.secret_sealed, owner=owner).decode()


async def deactivate_access_key(
    node: OperatorContext, call: OperatorCall[admin.DeactivateAccessKeyRequest]
) -> admin.DeactivateAccessKeyResponse:
    if call.request.access_key_id == call.caller.access_key_id and not load_quorum(node.context.view).threshold:
        raise ConflictException("An access key can't deactivate itself: use another operator's access key.")
    response = await node.propose(call, DeactivateAccessKey(call.request.access_key_id))
    return msgspec.msgpack.decode(response, type=admin.DeactivateAccessKeyResponse)


async def list_access_keys(
    node: OperatorContext, call: OperatorCall[admin.ListAccessKeysRequest]
) -> admin.ListAccessKeysResponse:
    """Lists access keys in order of id. Sessions are left out: they are numerous, and expire by themselves."""
    request, limit = call.request, call.request.limit or ACCESS_KEYS_PAGE_DEFAULT
    after = None if request.marker is None else access_key_row(request.marker)
    rows = await node.read(lambda view: view.scan(Table.ACCESS_KEYS, after=after, limit=limit + 1))
    found = [decode_record(row, AccessKeyRecord) for _, row in rows[:limit]]
    marker = found[-1].access_key_id if len(rows) > limit else None
    listed = tuple(_access_key_entry(node, access_key) for access_key in found if not access_key.expires)
    return admin.ListAccessKeysResponse(access_keys=listed, next_marker=marker)


def _access_key_entry(node: OperatorContext, key: AccessKeyRecord) -> admin.AccessKeyEntry:
    use = last_use_of(node.context, key.access_key_id) if key.identity or key.operator or key.scope else None
    return admin.AccessKeyEntry(
        access_key_id=key.access_key_id,
        account=key.account,
        principal=key.principal,
        operator=key.operator or bool(key.scope),
        scope=Scope.ALL.value if key.operator else key.scope or None,
        accounts_left=key.accounts_left if key.scope == Scope.ACCOUNTS else None,
        active=key.active and key.lock_outs == node.context.region_record.lock_outs,
        created=key.created / SECOND,
        name=None if key.identity else key.name or _default_name(key),
        creator=key.creator or None,
        person=key.person or None,
        expires=key.valid_until / SECOND or None,
        last_used=None if use is None else use.time / SECOND,
    )


def _default_name(key: AccessKeyRecord) -> str:
    return f"{key.creator} {datetime.fromtimestamp(key.created // SECOND, UTC):%Y-%m-%d}".lstrip()


OPERATOR_HANDLERS: Final[dict[str, OperatorFunction]] = {
    "CreateAccessKey": create_access_key,
    "CreateScopedAccessKey": create_scoped_access_key,
    "DeactivateAccessKey": deactivate_access_key,
    "ListAccessKeys": list_access_keys,
}
