"""Request handlers for the archive."""

from typing import Final

from keycluster.cluster.schema.region.archive import AcknowledgeFork, ReleaseKeyMaterial, StopArchive
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import ConflictException
from keycluster.node.kms.serving.framework.operator_context import OperatorCall, OperatorContext, OperatorFunction


async def release_key_material(
    node: OperatorContext, call: OperatorCall[admin.ReleaseKeyMaterialRequest]
) -> admin.ReleaseKeyMaterialResponse:
    await node.propose(call, ReleaseKeyMaterial())
    return admin.ReleaseKeyMaterialResponse()


async def stop_archive(
    node: OperatorContext, call: OperatorCall[admin.StopArchiveRequest]
) -> admin.StopArchiveResponse:
    if node.archiver() is not None:
        raise ConflictException(
            f"Node {node.context.node} would start the archive again: first remove [archive] from the configuration "
            "of every node, and restart them one by one"
        )
    await node.propose(call, StopArchive())
    return admin.StopArchiveResponse()


async def acknowledge_fork(
    node: OperatorContext, call: OperatorCall[admin.AcknowledgeForkRequest]
) -> admin.AcknowledgeForkResponse:
    await node.propose(call, AcknowledgeFork())
    return admin.AcknowledgeForkResponse()


OPERATOR_HANDLERS: Final[dict[str, OperatorFunction]] = {
    "ReleaseKeyMaterial": release_key_material,
    "StopArchive": stop_archive,
    "AcknowledgeFork": acknowledge_fork,
}
