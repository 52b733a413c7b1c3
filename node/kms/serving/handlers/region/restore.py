"""Request handlers for a restore from a backup."""

from typing import Final

from keycluster.cluster.schema.audit.digests import load_digest_key
from keycluster.cluster.schema.region.clock import load_clock
from keycluster.cluster.schema.region.restore import ConfirmRestore
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import ValidationException
from keycluster.node.kms.serving.framework.operator_context import OperatorCall, OperatorContext, OperatorFunction


async def describe_restore(
    node: OperatorContext, call: OperatorCall[admin.DescribeRestoreRequest]
) -> admin.DescribeRestoreResponse:
    region, key, clock = await node.read(
        lambda view: (node.context.region_record, load_digest_key(view), load_clock(view))
    )
    return admin.DescribeRestoreResponse(
        region=region.region,
        restore_time=region.held_before / SECOND or None,
        backup_time=(region.held_before and region.backup_time) / SECOND or None,
        public_key=None if key is None else key.public_key,
        era=clock.backup_era if clock is not None and region.held_before else 0,
        restored_era=clock.era if clock is not None and region.held_before else 0,
        from_archive=bool(region.held_before) and region.from_archive,
        is_rollback=bool(region.held_before and region.rollback),
    )


async def confirm_restore(
    node: OperatorContext, call: OperatorCall[admin.ConfirmRestoreRequest]
) -> admin.ConfirmRestoreResponse:
    if not call.request.revocations_repeated:
        raise ValidationException(
            "Access that was revoked after the backup would work again. Replay those revocations with `keycluster "
            "region confirm-restore --trail PLACE --replay`, or repeat them yourself and set RevocationsRepeated"
        )
    await node.propose(call, ConfirmRestore())
    return admin.ConfirmRestoreResponse()


OPERATOR_HANDLERS: Final[dict[str, OperatorFunction]] = {
    "DescribeRestore": describe_restore,
    "ConfirmRestore": confirm_restore,
}
