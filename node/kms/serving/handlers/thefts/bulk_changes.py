"""Request handlers that rotate keys, disable material and replace roots' keys in all accounts."""

from hashlib import sha256
from typing import Final

import msgspec

from keycluster.cluster.schema.iam.credentials import AccessKeyRecord
from keycluster.cluster.schema.keys.records import load_key
from keycluster.cluster.schema.records import decode_record
from keycluster.cluster.schema.thefts.bulk_changes import (
    DisableExposedMaterial,
    EnableExposedMaterial,
    PermitBulkChange,
    ReplaceRootKey,
    RotateExposedKey,
)
from keycluster.cluster.schema.thefts.records import load_theft
from keycluster.cluster.state_machine.keys.disabled_material import is_disabled
from keycluster.cluster.state_machine.thefts.bulk_changes import exposed_old_materials
from keycluster.cluster.types import AccountId, KeyId
from keycluster.cluster.wire import admin
from keycluster.node.kms.serving.framework.operator_context import OperatorCall, OperatorContext, OperatorFunction
from keycluster.node.kms.serving.handlers.keys.last_use import material_last_use, may_be_in_use
from keycluster.node.kms.serving.handlers.region.access_keys import new_access_key, secret_of
from keycluster.node.kms.serving.handlers.region.custody import check_claim
from keycluster.node.kms.upkeep.identity.backing_keys import new_backing_key


def _hash(claim: bytes | None) -> bytes:
    """The log is archived, so it has only the claim's hash."""
    return sha256(claim or b"").digest()


async def permit_bulk_change(
    node: OperatorContext, call: OperatorCall[admin.PermitBulkChangeRequest]
) -> admin.PermitBulkChangeResponse:
    asked = call.request
    check_claim(node, asked.claim)
    accounts = tuple(sorted({AccountId(account) for account in asked.accounts or ()}))
    body = PermitBulkChange(asked.change, accounts, bool(asked.includes_recently_used), _hash(asked.claim))
    await node.propose(call, body)
    return admin.PermitBulkChangeResponse()


async def replace_root_key(
    node: OperatorContext, call: OperatorCall[admin.ReplaceRootKeyRequest]
) -> admin.ReplaceRootKeyResponse:
    body = ReplaceRootKey(new_access_key(node, call.request.account, operator=False), _hash(call.request.claim))
    record = decode_record(await node.propose(call, body), AccessKeyRecord)
    return admin.ReplaceRootKeyResponse(
        access_key_id=record.access_key_id, secret_access_key=secret_of(node, record), account=record.account
    )


async def rotate_exposed_key(
    node: OperatorContext, call: OperatorCall[admin.RotateExposedKeyRequest]
) -> admin.RotateExposedKeyResponse:
    context, key_id, backing = node.context, KeyId(call.request.key_id), None
    if (key := load_key(context.view, key_id)) is not None:
        backing = new_backing_key(
            keyring=context.keyring,
            generation=context.region_record.generation,
            entropy=context.entropy,
            account=key.account,
            key_id=key_id,
        )
    response = await node.propose(call, RotateExposedKey(key_id, backing))
    return msgspec.msgpack.decode(response, type=admin.RotateExposedKeyResponse)


async def disable_exposed_material(
    node: OperatorContext, call: OperatorCall[admin.DisableExposedMaterialRequest]
) -> admin.DisableExposedMaterialResponse:
    context, key_id = node.context, KeyId(call.request.key_id)
    theft, key = await node.read(lambda view: (load_theft(view), load_key(view, key_id)))
    is_used = (
        theft is not None
        and key is not None
        and any(
            may_be_in_use(context, key, material_last_use(context, key, one))
            for one in exposed_old_materials(theft, key)
            if not is_disabled(key, one)
        )
    )
    response = await node.propose(call, DisableExposedMaterial(key_id, _hash(call.request.claim), is_used))
    return msgspec.msgpack.decode(response, type=admin.DisableExposedMaterialResponse)


async def enable_exposed_material(
    node: OperatorContext, call: OperatorCall[admin.EnableExposedMaterialRequest]
) -> admin.EnableExposedMaterialResponse:
    response = await node.propose(call, EnableExposedMaterial(KeyId(call.request.key_id), _hash(call.request.claim)))
    return msgspec.msgpack.decode(response, type=admin.EnableExposedMaterialResponse)


OPERATOR_HANDLERS: Final[dict[str, OperatorFunction]] = {
    "PermitBulkChange": permit_bulk_change,
    "ReplaceRootKey": replace_root_key,
    "RotateExposedKey": rotate_exposed_key,
    "DisableExposedMaterial": disable_exposed_material,
    "EnableExposedMaterial": enable_exposed_material,
}
