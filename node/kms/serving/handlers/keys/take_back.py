"""Request handlers for taking back lost keys."""

from typing import Final

import msgspec

from keycluster.cluster.crypto.token import TokenMeta
from keycluster.cluster.schema.command_parts import NewBackingKey
from keycluster.cluster.schema.keys.last_use import KeyUseRecord
from keycluster.cluster.schema.keys.records import AWS_KMS, RotationType
from keycluster.cluster.schema.keys.take_back import ReturnedMaterial, TakeBackKey
from keycluster.cluster.schema.limits import check_kind
from keycluster.cluster.state_machine.accounts.register import check_not_closed
from keycluster.cluster.types import AccountId, ClusterTime, KeyId
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import ValidationException
from keycluster.node.kms.serving.framework.node_context import NodeContext
from keycluster.node.kms.serving.framework.operator_context import OperatorCall, OperatorContext, OperatorFunction
from keycluster.node.kms.upkeep.backup.own_keys import find_key, present_material_ids
from keycluster.node.kms.upkeep.identity.backing_keys import key_token


async def find_keys(node: OperatorContext, call: OperatorCall[admin.FindKeysRequest]) -> admin.FindKeysResponse:
    found = await node.read(lambda view: [find_key(view, reference) for reference in call.request.references])
    keys = (admin.FoundKey(key_id=key.key_id, backing_key_ids=present_material_ids(key)) for key in found if key)
    return admin.FindKeysResponse(keys=tuple(keys), founded=node.context.region_record.founded)


async def take_back_key(
    node: OperatorContext, call: OperatorCall[admin.TakeBackKeyRequest]
) -> admin.TakeBackKeyResponse:
    asked = call.request
    # Rule A7. `apply` refuses it too, but by then the log and the archive would have an erased account's keys again.
    await node.read(lambda view: check_not_closed(view, AccountId(asked.account)))
    use = asked.last_use
    body = TakeBackKey(
        key_id=KeyId(asked.key_id),
        account=AccountId(asked.account),
        spec=asked.key_spec,
        usage=asked.key_usage,
        materials=tuple(_sealed(material, asked, node.context) for material in asked.materials),
        only_materials=bool(asked.only_materials),
        current=asked.current,
        created=ClusterTime(asked.created),
        public_key=asked.public_key or b"",
        description=asked.description or "",
        policy=asked.policy,
        policy_names=tuple((asked.principal_ids or {}).items()),
        tags=tuple((asked.tags or {}).items()),
        rotation_period_days=asked.rotation_period_in_days,
        last_use=None if use is None else KeyUseRecord(ClusterTime(use.time), use.operation, use.event_id),
    )
    return msgspec.msgpack.decode(await node.propose(call, body), type=admin.TakeBackKeyResponse)


def _sealed(material: admin.LostMaterial, key: admin.TakeBackKeyRequest, context: NodeContext) -> ReturnedMaterial:
    spec = check_kind(key.key_spec, key.key_usage, is_imported=False)
    if len(material.plaintext) not in spec.material_bytes:
        raise ValidationException(f"No key material of {spec.name} has {len(material.plaintext)} bytes")
    meta = TokenMeta(
        account=AccountId(key.account),
        key_id=KeyId(key.key_id),
        backing_key_id=material.backing_key_id,
        spec=key.key_spec,
        usage=key.key_usage,
        origin=AWS_KMS,
    )
    token = key_token(material.plaintext, meta, context.keyring, context.region_record.generation, context.entropy)
    backing = NewBackingKey(material.backing_key_id, token)
    created, rotation = ClusterTime(material.created), RotationType[material.rotation]
    return ReturnedMaterial(backing, created, rotation, bool(material.is_disabled))


OPERATOR_HANDLERS: Final[dict[str, OperatorFunction]] = {"FindKeys": find_keys, "TakeBackKey": take_back_key}
