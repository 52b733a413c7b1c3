"""Explains a denied call from its audit record."""

from contextlib import suppress
from ipaddress import ip_address
from typing import Any

import msgspec
from starlette.responses import Response

from keycluster.cluster.policies import Reason
from keycluster.cluster.wire.access import Statement
from keycluster.cluster.wire.arn import account_of
from keycluster.cluster.wire.trail import TrailEvent
from keycluster.console.formatting import timestamp, url
from keycluster.console.page import Page, Section
from keycluster.console.pages.identity_explain import statement_url
from keycluster.console.trail import find_event

SECTION = Section("Denial", "/audit")


@SECTION.get("/audit/explain/{event_id}")
async def explain_record(page: Page) -> Response:
    """Shows only what the record says, because a new request may be decided otherwise."""
    event = await find_event(page)
    record = msgspec.json.decode(event.cloud_trail_event)
    denial = ((record.get("additionalEventData") or {}).get("keycluster") or {}).get("denial") or {}
    only_key = None if event.event_name == "ReEncrypt" else event.key  # Either of its keys may have been denied.
    principal, target = event.principal or "", denial.get("resource") or only_key or ""
    statement = Statement(
        policy_type=denial.get("policyType", ""),
        policy_name=denial.get("policyName", ""),
        number=denial.get("statement", 0),
        sid=denial.get("sid"),
    )
    reason = Reason.__members__.get(denial.get("reason", ""))
    accounts = {account_of(one.resource_name) for one in event.resources} - {
        "",
        "aws",
        page.caller.account,
    }
    return page.render(
        "audit/denial.html",
        event=event,
        record=record,
        denial=denial,
        target=target,
        reason=denial.get("reason", "") if reason is None else reason.value,
        statement=statement,
        policy_url=statement_url(principal, target, statement),
        changes_url=_changes_url(event, target, statement),
        simulation_url=_simulation_url(event, record, denial),
        other_accounts=sorted(accounts),
        is_copy=record["userIdentity"].get("type") == "AWSAccount",
    )


def _changes_url(event: TrailEvent, target: str, statement: Statement) -> str:
    """Returns the search for later changes to the policy."""
    # Records have whole seconds, and a busy caller is denied in the same second as the change that caused it.
    since = {"from": timestamp(event.event_time + 1, "%Y-%m-%dT%H:%M:%S"), "result": "success"}
    if statement.policy_type == "key policy":
        return url("/audit", key=target, operation="PutKeyPolicy", **since)
    if statement.policy_type == "trust policy":
        return url("/audit", resource=target, operation="iam:UpdateAssumeRolePolicy", **since)
    if not statement.number or statement.policy_type in ("session policy", "guardrail"):
        return ""
    name = statement.policy_name.partition(" of group ")[0]
    return url("/audit", resource=name if name.startswith("arn:") else f"policy/{name}", **since)


def _simulation_url(event: TrailEvent, record: dict[str, Any], denial: dict[str, Any]) -> str:
    """Returns the URL that evaluates the call again, with the condition values in its record, or ""."""
    if not (event.principal or "").startswith("arn:"):
        return ""
    if event.event_name == "ReEncrypt" and not denial.get("resource"):
        return ""
    service = event.event_source.partition(".")[0]
    action = denial.get("action") or f"{service}:{event.event_name}"
    arns = (one.resource_name for one in event.resources if one.resource_name.startswith("arn:"))
    sides = {"kms:ReEncryptFrom": "sourceEncryptionContext", "kms:ReEncryptTo": "destinationEncryptionContext"}
    context = (record.get("requestParameters") or {}).get(sides.get(action, "encryptionContext")) or {}
    conditions = [f"aws:SecureTransport={'true' if 'tlsDetails' in record else 'false'}"]
    with suppress(ValueError):
        conditions.append(f"aws:SourceIp={ip_address(event.source_address or '')}")
    return url(
        "/identities/explain",
        principal=event.access_key_id if ":assumed-role/" in (event.principal or "") else event.principal,
        action=action,
        resource=denial.get("resource") or next(arns, ""),
        context=[f"{name}={value}" for name, value in context.items()],
        condition=conditions,
    )
