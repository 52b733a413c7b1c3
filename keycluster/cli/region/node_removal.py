"""The parts of `keycluster node remove` that concern the node's disk: its audit records and its secrets."""

import argparse
import sys
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from keycluster.cli.common.confirmation import confirm, has_terminal
from keycluster.cli.common.connection import with_client
from keycluster.cli.common.output import CommandFailed, Output, printable
from keycluster.cluster import features

if TYPE_CHECKING:
    from keycluster import KeyClient
    from keycluster.cluster.wire.admin import NodeStatusResponse

ASK_S_MAX: Final = 10.0
STALLED_MAX: Final = 6
"""After this many requests in a row that leave no fewer records in the spool, delivery counts as stuck."""
DRAIN_S: Final = 30.0
"""The extra timeout for a removal, in which the node delivers its remaining audit records."""
OUTSIDE_SECRETS: Final = (
    "the bucket's access key, which can erase the archive, and any other secret in the environment file",
    "the private key of your own certificate, if you have one; revoke the certificate too",
    "the seals' secrets: a Tang server's keys, a token's PIN, or the access key of a KMS seal",
    "the credentials of a mounted archive or trail, and any endpoints file or share that was left on the machine",
)


@dataclass(frozen=True, slots=True)
class Loss:
    """Audit records that a removal would lose."""

    text: str
    is_avoidable: bool = False
    """Whether the node is running, and will deliver the records once its spool and its object store work."""


def check_records(options: argparse.Namespace, output: Output) -> None:
    """Asks the node to deliver its pending audit records before it is removed.

    Raises CommandFailed if records would be lost and the operator doesn't agree. Without a terminal, only an avoidable
    loss stops the removal, because scripts must be able to replace a dead node.
    """
    if options.stolen:  # Don't wait for a stolen node.
        return
    loss = with_client(options, lambda client: _loss(client, options.node, options.timeout))
    if loss is None:
        return
    print(f"warning: {printable(loss.text)}", file=sys.stderr, flush=True)
    if options.yes:
        return
    if not output.json and has_terminal():
        if confirm(f"Remove {options.node} anyway?"):
            return
    elif not loss.is_avoidable:
        return
    remedy = "fix its delivery" if loss.is_avoidable else "let it deliver its records"
    raise CommandFailed(
        f"{options.node} was not removed", hint=f"{remedy} and try again, or accept the loss with --yes"
    )


def is_drained(status: "NodeStatusResponse", node: str) -> bool | None:
    """Whether the node has delivered all its audit records. None if the region's version doesn't track that."""
    return node in status.audit_drained if (status.version or 0) >= features.AUDIT_DRAINS.since else None


async def _loss(client: "KeyClient", node: str, timeout_s: float) -> Loss | None:
    from keycluster.client.errors import KeyclusterError, KmsError

    status = await client.node_status(timeout=timeout_s)
    member = next((member for member in status.members if member.node_id == node), None)
    if member is None or member.role is None or is_drained(status, node):
        return None
    if member.version is None:
        return Loss(
            f"{node} is down, and isn't known to have drained its audit spool. Records that it hasn't delivered will "
            "be lost: usually those of its last five minutes"
        )
    if member.version < features.AUDIT_DRAINS.since:
        return Loss(
            f"{node} runs an older release, which doesn't drain its audit spool. The records of its last five minutes "
            "will be lost; upgrade it first to keep them"
        )
    try:
        return await _deliver(client, node, min(timeout_s, ASK_S_MAX))
    except (KeyclusterError, ValueError) as error:
        # A node that has responded is running. If it refuses every attempt and the last one starts too late for its
        # response, the error is a timeout with the refusal as its cause.
        has_responded = isinstance(error, KmsError) or isinstance(error.__cause__, KmsError)
        return Loss(
            f"{node} can't be asked about its audit spool ({error}). Records that it can't deliver will be lost",
            is_avoidable=has_responded,
        )


async def _deliver(client: "KeyClient", node: str, timeout_s: float) -> Loss | None:
    fewest, stalled = sys.maxsize, 0
    while True:
        spool = await client.at(node).deliver_audit_records(timeout=timeout_s)
        if spool.is_delivered:
            if spool.directory is not None:
                print(f"keep {printable(spool.directory)} of {node}: it has part of the audit trail", file=sys.stderr)
            return None
        fewest, stalled = min(fewest, spool.records), 0 if spool.records < fewest else stalled + 1
        if spool.trouble or stalled == STALLED_MAX:
            why = spool.trouble or "its store doesn't respond"
            return Loss(f"{spool.records:,} audit records of {node} would be lost: {why}", is_avoidable=True)
        print(f"{node} is delivering its audit records: {spool.records:,} left", file=sys.stderr, flush=True)
