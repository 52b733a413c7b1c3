"""Request handlers for backups and the recovery key."""

from typing import Final

from msgspec.structs import replace

from keycluster.cluster.schema.region.backups import RecordBackup, load_recovery_key
from keycluster.cluster.schema.region.rotation import load_generations
from keycluster.cluster.types import ClusterTime, LogIndex
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import KMSInternalException
from keycluster.node.common.identity.recovery_key import RecoveryKey
from keycluster.node.kms.serving.framework.operator_context import OperatorCall, OperatorContext, OperatorFunction
from keycluster.node.kms.upkeep.backup.producer import BackupProducer
from keycluster.node.kms.upkeep.identity.recovery_wraps import open_authentication_key


async def create_backup(
    node: OperatorContext, call: OperatorCall[admin.CreateBackupRequest]
) -> admin.CreateBackupResponse:
    backup = await _producer(node).begin(
        with_region_id=bool(call.request.with_region_id), with_era=bool(call.request.with_era)
    )
    return admin.CreateBackupResponse(
        backup_id=backup.id, node_id=node.context.node, head=backup.head, parts=backup.parts
    )


async def read_backup(node: OperatorContext, call: OperatorCall[admin.ReadBackupRequest]) -> admin.ReadBackupResponse:
    return admin.ReadBackupResponse(part=await _producer(node).read(call.request.backup_id, call.request.number))


async def record_backup(
    node: OperatorContext, call: OperatorCall[admin.RecordBackupRequest]
) -> admin.RecordBackupResponse:
    asked = call.request
    body = RecordBackup(ClusterTime(asked.taken), asked.recovery_key, LogIndex(asked.index or 0), asked.era or 0)
    await node.propose(call, body)
    return admin.RecordBackupResponse()


def _producer(node: OperatorContext) -> BackupProducer:
    if node.backups is None:
        raise KMSInternalException("", detail="this node doesn't create backups")
    return node.backups


async def set_recovery_key(
    node: OperatorContext, call: OperatorCall[admin.SetRecoveryKeyRequest]
) -> admin.SetRecoveryKeyResponse:
    asked = call.request
    present = load_recovery_key(node.context.view) if asked.replace else None
    key = RecoveryKey(asked.public_key, asked.authentication_key)
    replaces = b"" if present is None else present.public_key
    old = None if present is None else RecoveryKey(replaces, open_authentication_key(present, node.context.keyring))
    while True:
        generations = load_generations(node.context.view)
        body = _producer(node).seal(key, replaces=replaces)
        if old is not None:
            body = replace(body, fingerprint=key.fingerprint, replaced_fingerprint=old.fingerprint)
        try:
            await node.propose(call, body)
        except KMSInternalException:
            # The command wraps every domain key, so a concurrent rotation invalidates it.
            if load_generations(node.context.view) == generations:
                raise
        else:
            return admin.SetRecoveryKeyResponse()


OPERATOR_HANDLERS: Final[dict[str, OperatorFunction]] = {
    "CreateBackup": create_backup,
    "ReadBackup": read_backup,
    "RecordBackup": record_backup,
    "SetRecoveryKey": set_recovery_key,
}
