"""Logs a line for each write, which a log shipper can pass to a SIEM at once (docs/operate/monitoring.md).

The line has only names and ids. Its event id leads to the audit record, which has the parameters.
"""

from collections.abc import Iterable
from typing import Final

import structlog

from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.wire.arn import account_of
from keycluster.node.kms.audit.cloudtrail import uuid_text
from keycluster.node.kms.audit.record import AuditRecord

WRITE_EVENT: Final = "audited write"
_FREQUENT: Final = frozenset(
    {
        "sts:AssumeRole",
        "sts:AssumeRoleWithWebIdentity",
        "sts:GetSessionToken",
        "rolesanywhere:CreateSession",
        "CreateKey",
        "CreateGrant",
        "RetireGrant",
        "RevokeGrant",
    }
)
"""Applications make these as part of their normal work, hundreds of times a second."""
_NAMING: Final = ("policy_arn", "open_id_connect_provider_arn", "access_key_id", "custom_key_store_id", "alias_name")
"""The parameters that name a resource which the record doesn't list."""
_CREATED: Final = ("Arn", "AccessKeyId", "OpenIDConnectProviderArn", "Person")

log = structlog.get_logger(__name__)


def log_write(record: AuditRecord, resources: Iterable[str], trails: Iterable[str]) -> None:
    """`trails` are the other accounts that an operator's write concerns."""
    if record.operation in _FREQUENT:
        return
    names = OPERATIONS[record.operation].recorded if record.parameters else ()
    named = (value for name, value in zip(names, record.parameters, strict=False) if value and name in _NAMING)
    arns = [*resources] or [arn for arn, _ in record.unique_ids]  # With a policy, those are its principals.
    owners = [*filter(None, trails), *map(account_of, arns)]
    root = f"arn:aws:iam::{record.account}:root"
    log.info(
        WRITE_EVENT,
        operation=record.operation,
        account=",".join(dict.fromkeys(owners)) or record.account,
        caller="region" if record.is_region else root if record.caller is None else record.caller.principal,
        access_key_id=record.access_key_id,
        source=record.origin.source,
        resource=",".join(dict.fromkeys((*arns, *named))) or _created(record.shown),
        event_id=uuid_text(record.event),
    )


def _created(shown: object) -> str:
    """Returns the ARN or id of a new resource, which only the response names."""
    for fields in (shown, *shown.values()) if isinstance(shown, dict) else ():
        if isinstance(fields, dict) and (name := next(filter(None, map(fields.get, _CREATED)), None)):
            return str(name)
    return ""
