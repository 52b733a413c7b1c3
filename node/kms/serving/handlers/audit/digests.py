"""Request handlers for audit digests."""

from typing import Final

from keycluster.cluster.schema.audit.digests import AuditChainRecord, DigestRecord, load_digest_key
from keycluster.cluster.schema.records import Table, account_row, decode_record
from keycluster.cluster.types import SECOND, AccountId
from keycluster.cluster.wire import admin
from keycluster.node.kms.audit.digests.content import digest_name
from keycluster.node.kms.serving.framework.operator_context import OperatorCall, OperatorContext, OperatorFunction

AUDIT_HEADS_PAGE_DEFAULT = 100


async def list_audit_heads(
    node: OperatorContext, call: OperatorCall[admin.ListAuditHeadsRequest]
) -> admin.ListAuditHeadsResponse:
    """Lists each account's newest audit digest, in order of account id."""
    request, limit = call.request, call.request.limit or AUDIT_HEADS_PAGE_DEFAULT
    after = None if request.marker is None else account_row(AccountId(request.marker))
    key, rows = await node.read(
        lambda view: (load_digest_key(view), view.scan(Table.AUDIT_CHAINS, after=after, limit=limit + 1))
    )
    chains = [(row.decode(), decode_record(chain, AuditChainRecord).newest) for row, chain in rows]
    return admin.ListAuditHeadsResponse(
        heads=tuple(audit_head(node, account, digest) for account, digest in chains[:limit] if digest is not None),
        public_key=None if key is None else key.public_key,
        next_marker=chains[limit - 1][0] if len(chains) > limit else None,
    )


def audit_head(node: OperatorContext, account: str, digest: DigestRecord) -> admin.AuditHead:
    return admin.AuditHead(
        account=account,
        bucket=digest.bucket,
        name=digest.prefix + digest_name(node.context.region, AccountId(account), digest),
        ended=digest.end / SECOND,
        sha256=digest.sha256,
        signature=digest.signature,
    )


OPERATOR_HANDLERS: Final[dict[str, OperatorFunction]] = {"ListAuditHeads": list_audit_heads}
