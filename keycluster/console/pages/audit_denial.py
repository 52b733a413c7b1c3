"""Explains a denied call from its audit record."""

import re
from contextlib import suppress
from ipaddress import ip_address
from typing import Any, Final

import msgspec
from starlette.responses import Response

from keycluster.cluster.policies import Reason
from keycluster.cluster.wire.access import Statement
from keycluster.cluster.wire.arn import account_of, resource_of
from keycluster.cluster.wire.trail import TrailEvent
from keycluster.console.formatting import timestamp, url
from keycluster.console.page import Page, Section
from keycluster.console.pages.accounts import SCOPES
from keycluster.console.pages.identity_explain import statement_url
from keycluster.console.pairs import pair_fields
from keycluster.console.regions import path_in
from keycluster.console.trail import find_event

SECTION = Section("Denial", "/audit")

_SUSPENSION: Final = re.compile(r"Account \d{12} is suspended or closed\..*|.* because the key's account is suspended")
"""No policy decides these denials, so only the record's message has their cause."""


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
        policy_url=_policy_url(page, principal, target, statement),
        changes=_later_changes(event, target, statement),
        is_suspension=_SUSPENSION.fullmatch(record.get("errorMessage") or "") is not None,
        simulation_url=_simulation_url(event, record, denial),
        other_accounts=sorted(accounts),
        is_copy=record["userIdentity"].get("type") == "AWSAccount",
    )


def _policy_url(page: Page, principal: str, target: str, statement: Statement) -> str:
    if statement.policy_type != "guardrail":
        return statement_url(principal, target, statement)
    reader = page.session.caller  # An auditor leaves the audited account, because the guardrail is the region's.
    may_read = reader.is_operator and reader.page_scope in ("", *SCOPES["describe"])
    return path_in(page.region, "/accounts/guardrail") if may_read else ""


def _later_changes(event: TrailEvent, target: str, statement: Statement) -> tuple[str, str] | None:
    """Returns the subject of the search for later changes, and its link."""
    # Records have whole seconds, and a busy caller is denied in the same second as the change that caused it.
    since = {"from": timestamp(event.event_time + 1, "%Y-%m-%dT%H:%M:%S"), "result": "success"}
    if statement.policy_type == "key policy":
        return "the policy", url("/audit", key=target, operation="PutKeyPolicy", **since)
    if statement.policy_type == "trust policy":
        return "the policy", url("/audit", resource=target, operation="iam:UpdateAssumeRolePolicy", **since)
    if not statement.number or statement.policy_type in ("session policy", "guardrail"):
        return None
    name, _, group = statement.policy_name.partition(" of group ")
    if name.startswith("arn:"):
        return "the policy", url("/audit", resource=name, writes="on", **since)
    # An inline policy's name is unique only within its holder, and a search takes one resource.
    kind, *names = resource_of(event.principal or "").split("/")
    if group or kind in ("user", "assumed-role"):
        kind, name = ("group", group) if group else ("user", names[-1]) if kind == "user" else ("role", names[0])
        link = url("/audit", resource=f"{kind}/{name}", operation=f"iam:*{kind.title()}Policy", writes="on", **since)
        return f"this {kind}'s policies", link
    return None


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
    conditions = {"aws:SecureTransport": "true" if "tlsDetails" in record else "false"}
    with suppress(ValueError):
        conditions["aws:SourceIp"] = str(ip_address(event.source_address or ""))
    is_session = ":assumed-role/" in (event.principal or "")
    return url(
        "/identities/explain",
        principal=event.access_key_id if is_session else event.principal,
        session=event.principal if is_session else None,
        action=action,
        resource=denial.get("resource") or next(arns, ""),
        **pair_fields("context", context),
        **pair_fields("condition", conditions),
    )
