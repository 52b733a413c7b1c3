"""Request handlers for a node's status."""

from collections.abc import Iterable
from typing import Final

import msgspec

from keycluster.cluster.schema.audit.spools import drained_nodes
from keycluster.cluster.schema.operation import Scope
from keycluster.cluster.schema.region.members import MemberRecord, MemberState, load_members
from keycluster.cluster.schema.region.records import region_version
from keycluster.cluster.types import SECOND
from keycluster.cluster.versions import Versions
from keycluster.cluster.wire import admin
from keycluster.node.kms.serving.framework.operator_context import OperatorCall, OperatorContext, OperatorFunction
from keycluster.node.kms.serving.handlers.region.custody import custody_status
from keycluster.node.kms.serving.handlers.region.policy_warnings import policy_warnings
from keycluster.node.kms.serving.issuers.status import issuer_warnings
from keycluster.node.kms.serving.stored_restrictions import UNCHECKED
from keycluster.node.kms.upkeep.archive.status import archive_status, archive_warnings
from keycluster.node.kms.upkeep.backup.status import backup_status
from keycluster.node.kms.upkeep.links.supervisor import link_warnings


async def node_status(node: OperatorContext, call: OperatorCall[admin.NodeStatusRequest]) -> admin.NodeStatusResponse:
    """Returns this node's own view of the region. Works even without a lease."""
    context, status = node.context, node.consensus.status()
    members = list(load_members(context.view))
    own = next((member for member in members if member.node == context.node), None)
    audit, links = node.audit(), node.links()
    if call.request.self_test:
        node.request_self_test()
    condition = node.condition()
    subjects: dict[str, Iterable[str]] = {
        "spool": filter(None, [audit.spool_trouble.replace(" Try another node of the region.", "")]),
        "spool-full": filter(None, [audit.refusing]),
        "audit": audit.warnings,
        "early-removal": filter(None, [audit.early_removal]),
        "key-store": filter(None, [node.key_store_warning()]),
        "device": filter(None, [node.device_warning()]),
    }
    of_accounts: list[admin.NodeWarning] = []
    if status.leader in (None, context.node):  # One node is enough to report those of the whole region.
        of_accounts += node.restriction_warnings()
        if status.cluster_time is not None:
            of_accounts += node.anchor_warnings(status.cluster_time)
        subjects["policy"] = policy_warnings(context.view)
        subjects["issuer"] = issuer_warnings(context.view)
        subjects["link"] = link_warnings(links)
        subjects["multi-region"] = node.key_warnings()
    others = (admin.NodeWarning(about=about, text=text) for about, texts in subjects.items() for text in texts)
    of_archive = archive_warnings(context.view, node.archiver())
    warnings = tuple(dict.fromkeys((*condition.warnings, *others, *of_accounts, *of_archive)))
    return admin.NodeStatusResponse(
        region=context.region,
        node_id=context.node,
        az=node.az,
        role=own.role.value if own is not None and own.role is not None else None,
        leader=status.leader,
        term=status.term,
        applied_index=context.view.applied_index,
        settled_index=status.settled_index,
        serving=status.serving and not audit.spool_trouble,
        cluster_time=None if status.cluster_time is None else status.cluster_time / SECOND,
        members=tuple(
            _member_status(member, status.versions.get(member.node))
            for member in members
            if member.state is not MemberState.REMOVED
        ),
        lease_holders=status.lease_holders,
        warnings=tuple(warning.text for warning in warnings if warning.kind != UNCHECKED),
        condition=msgspec.structs.replace(condition, warnings=warnings),
        version=region_version(context.view),
        audit_bytes=audit.bytes,
        audit_oldest=None if audit.oldest is None else audit.oldest / SECOND,
        audit_seconds_left=audit.seconds_left,
        audit_signed=None if audit.signed is None else audit.signed / SECOND,
        request_servers=node.servers(),
        answered_by=call.server,
        audit_drained=tuple(drained_nodes(context.view)),
        region_id=context.region_record.region_id or None,
        backups=backup_status(
            context.view, archive_status(context.view, node.archiver()), node.exposure(), node.key_stores()
        ),
        links=links,
        seals=node.seals(),
        listeners=node.listeners,
        custody=custody_status(node.consensus),
        busiest=None if call.caller.scope == Scope.BACKUP else node.busiest(),  # That scope lists no accounts.
    )


def _member_status(member: MemberRecord, known: Versions | None) -> admin.MemberStatus:
    is_changing = member.state is MemberState.ACTIVE and member.wanted is not member.role
    return admin.MemberStatus(
        node_id=member.node,
        az=member.az,
        role=None if member.role is None else member.role.value,
        state=member.state.value,
        native_address=member.native_address,
        aws_address=member.aws_address,
        version=None if known is None else known.newest,
        next_role=member.wanted.value if is_changing else None,
    )


OPERATOR_HANDLERS: Final[dict[str, OperatorFunction]] = {"NodeStatus": node_status}
