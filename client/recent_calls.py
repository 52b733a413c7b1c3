"""Checks a key's recent calls, from the audit trail, against a new key policy."""

import json
from collections.abc import Iterator
from contextlib import suppress
from ipaddress import ip_address
from typing import Any, Final

from msgspec.structs import replace

from keycluster.client.access_reports import direction
from keycluster.client.key_client import KeyClient
from keycluster.cluster.wire import access
from keycluster.cluster.wire.access import AccessDecision, ActionAccess
from keycluster.cluster.wire.errors import KmsError
from keycluster.cluster.wire.shape import Shape, UnixSeconds

RECENT_CALLS_MAX: Final = 1_000
LOOKUPS_MAX: Final = 10
CALLS_PER_REQUEST: Final = 50
"""An encryption context has up to 10 KiB in a record, so a request stays below the size of a frame."""
_IN_CONTEXT: Final = ("Encrypt", "Decrypt", "ReEncrypt", "GenerateDataKey")


class AffectedCalls(Shape, frozen=True, kw_only=True):
    """One principal's recent calls of one action that a new policy would deny, or might."""

    principal: str
    action: str
    count: int
    last_time: UnixSeconds
    last_event_id: str
    decision: AccessDecision
    """`conditional` if it depends on something that audit records don't show."""


class RecentCalls(Shape, frozen=True, kw_only=True):
    checked: int = 0
    """The number of successful calls that were checked."""
    since: UnixSeconds | None = None
    """The time of the oldest one."""
    is_complete: bool = False
    """Whether the audit trail has no other calls with the key."""
    affected: tuple[AffectedCalls, ...] = ()
    unavailable: str | None = None
    """The reason why the audit trail couldn't be searched."""


async def recent_calls(client: KeyClient, key_arn: str, policy: str) -> RecentCalls:
    """Finds the key's latest successful calls that the current policy allows and `policy` would deny."""
    events: list[Any] = []
    token, is_complete = None, False
    try:
        for _ in range(LOOKUPS_MAX):
            page = await client.lookup_events(key=key_arn, result="success", max_results=200, next_token=token)
            events += page.events
            token, is_complete = page.next_token, page.next_token is None and not page.own_files_only
            if token is None or len(events) >= RECENT_CALLS_MAX:
                break
    except KmsError as error:
        return RecentCalls(unavailable=error.message or error.code)
    calls = [(event, call) for event in events for call in recorded_calls(json.loads(event.cloud_trail_event), key_arn)]
    decided: list[ActionAccess] = []
    while len(decided) < len(calls):
        batch = [call for _, call in calls[len(decided) : len(decided) + CALLS_PER_REQUEST]]
        response = await client.preview_key_policy(key_id=key_arn, policy=policy, calls=batch)
        if response.error is not None:
            return RecentCalls(unavailable=response.error.message)
        decided += response.calls
    affected: dict[tuple[str, str, AccessDecision], AffectedCalls] = {}
    for (event, call), result in zip(calls, decided, strict=True):
        if _is_worse(result):
            at = (event.principal or call.account, call.action_name, result.decision)
            known = affected.get(at) or AffectedCalls(
                principal=at[0],
                action=at[1],
                count=0,
                last_time=event.event_time,
                last_event_id=event.event_id,
                decision=result.decision,
            )
            affected[at] = replace(known, count=known.count + 1)
    return RecentCalls(
        checked=len({event.event_id for event, _ in calls}),
        since=calls[-1][0].event_time if calls else None,
        is_complete=is_complete,
        affected=tuple(affected.values()),
    )


def _is_worse(result: ActionAccess) -> bool:
    is_uncertain = result.decision.access == access.CONDITIONAL and not result.is_unchanged
    return is_uncertain if direction(result) == "changes" else direction(result) == "loses"


def recorded_calls(record: dict[str, Any], key_arn: str) -> Iterator[access.RecordedCall]:
    """Yields the requests for access to the key in an audit record: none, one, or two for a ReEncrypt."""
    identity, name, parameters = record["userIdentity"], record["eventName"], record.get("requestParameters") or {}
    account = identity.get("accountId")
    if record["eventSource"] != "kms.amazonaws.com" or not account or identity.get("type") in ("Unknown", "AWSService"):
        return
    if name in ("CreateKey", "ListAliases", "RetireGrant"):  # The key's policy doesn't decide these.
        return
    conditions = {"aws:CurrentTime": record["eventTime"], "aws:EpochTime": record["eventTime"]}
    with suppress(ValueError):
        conditions["aws:SourceIp"] = str(ip_address(record.get("sourceIPAddress", "")))
    if "tlsDetails" in record:
        conditions["aws:SecureTransport"] = "true"
    is_whole = not {"truncated", "minimal"} & record.get("additionalEventData", {}).get("keycluster", {}).keys()
    for action, field in _sides(record, key_arn) if name == "ReEncrypt" else [(name, "encryptionContext")]:
        yield access.RecordedCall(
            account=account,
            principal_id=identity.get("principalId") or account,
            action_name=f"kms:{action}",
            encryption_context=parameters.get(field, {}) if is_whole and name.startswith(_IN_CONTEXT) else None,
            conditions=tuple(access.ConditionKeyValues(name=key, values=(value,)) for key, value in conditions.items()),
        )


def _sides(record: dict[str, Any], key_arn: str) -> list[tuple[str, str]]:
    """Returns the actions that a ReEncrypt needed on the key, each with the field that has its encryption context."""
    source, destination = ("ReEncryptFrom", "sourceEncryptionContext"), ("ReEncryptTo", "destinationEncryptionContext")
    keys = [resource["ARN"] for resource in record.get("resources", ())]
    named = (record.get("requestParameters") or {}).get("destinationKeyId", "alias/")
    if "alias/" not in named and not key_arn.endswith(named):
        return [source]
    if len(keys) < 2:
        return [source, destination]
    return [source] if "alias/" in named and keys[0] == key_arn else [destination]
