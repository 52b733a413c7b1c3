"""The client of the commands that affect custody. If the region has a quorum, it waits for the officers' approvals."""

from pathlib import Path
from typing import Any, override

import msgspec

from keycluster.cli.common.output import CommandFailed
from keycluster.client.calls import Operation
from keycluster.client.endpoints import Endpoints
from keycluster.client.key_client import KeyClient
from keycluster.cluster.wire.approvals import ApprovalRequest
from keycluster.cluster.wire.custody import OfficerSignature
from keycluster.cluster.wire.errors import ApprovalRequiredException
from keycluster.cluster.wire.shape import Shape
lazy from keycluster.cli.common.approval_files import collect_approvals
lazy from keycluster.cluster.crypto.approvals import ApprovalFailed


class ApprovingClient(KeyClient):
    """Repeats a call that the region has rejected for lack of approval, once enough officers have signed it."""

    def __init__(self, endpoints: Endpoints, *, approvals: Path | None, **settings: Any) -> None:
        """`approvals` is the directory in which it exchanges files with the officers."""
        super().__init__(endpoints, **settings)
        self._approvals = approvals

    @override
    async def _call[R](self, operation: Operation[R], request: Shape, timeout: float | None) -> R:
        try:
            return await super()._call(operation, request, timeout)
        except ApprovalRequiredException as required:
            await get_approved(self, required.approval_request_id, self._approvals)
        return await super()._call(operation, request, timeout)


async def get_approved(client: KeyClient, request_id: str, directory: Path | None) -> None:
    """Writes an open request to the directory, waits for its approvals there, and submits them.

    Raises CommandFailed, KmsError or OSError.
    """
    # Only a region with a quorum needs these, and they are slow to import.
    encoded = (await client.get_approval_request(approval_request_id=request_id)).request
    request = msgspec.msgpack.decode(encoded, type=ApprovalRequest)
    try:
        approvals = await collect_approvals(directory, request, noun="region")
    except ApprovalFailed as error:
        raise CommandFailed(str(error), code=ApprovalRequiredException.code) from None
    signatures = [OfficerSignature(public_key=one.public_key, signature=one.signature) for one in approvals]
    await client.submit_approvals(approval_request_id=request_id, signatures=signatures)
