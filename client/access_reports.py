"""Collects the pages of GetKeyAccess and PreviewKeyPolicy, and checks a key's recent calls against a new policy."""

import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from ipaddress import ip_address
from typing import Any, Final

from msgspec.structs import replace

from keycluster.client.key_client import KeyClient
from keycluster.cluster.wire import access
from keycluster.cluster.wire.access import ALLOWED, CONDITIONAL, DENIED, AccessDecision, ActionAccess, PrincipalAccess
from keycluster.cluster.wire.errors import KmsError
from keycluster.cluster.wire.shape import Shape, UnixSeconds

RECENT_CALLS_MAX: Final = 1_000
LOOKUPS_MAX: Final = 10
CALLS_PER_REQUEST: Final = 50
"""An encryption context has up to 10 KiB in a record, so a request stays below the size of a frame."""
_RANKS: Final = {DENIED: 0, CONDITIONAL: 1, ALLOWED: 2}
_IN_CONTEXT: Final = ("Encrypt", "Decrypt", "ReEncrypt", "GenerateDataKey")

Progress = Callable[[int], None]
"""Is called after each page with the number of principals found so far."""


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


def direction(change: ActionAccess) -> str:
    """Returns `gains`, `loses`, or `changes` if only the conditions differ."""
    difference = _RANKS[change.decision.access] - _RANKS[(change.previous or change.decision).access]
    return "gains" if difference > 0 else "loses" if difference < 0 else "changes"


async def key_access(
    client: KeyClient,
    key_id: str,
    *,
    action_names: Sequence[str] | None = None,
    principal_filter: str | None = None,
    include_denied: bool = False,
    progress: Progress = lambda _: None,
) -> access.GetKeyAccessResponse:
    """Returns all pages of GetKeyAccess as one."""
    principals: list[PrincipalAccess] = []
    async for page in client.paginate(
        client.get_key_access,
        key_id=key_id,
        action_names=action_names,
        principal_filter=principal_filter,
        include_denied=include_denied,
    ):
        extend(principals, page.principals)
        progress(len(principals))
    return replace(page, principals=tuple(principals))


async def policy_preview(
    client: KeyClient, key_id: str, policy: str, *, progress: Progress = lambda _: None
) -> access.PreviewKeyPolicyResponse:
    """Returns all pages of PreviewKeyPolicy as one."""
    pages = client.paginate(client.preview_key_policy, key_id=key_id, policy=policy)
    first = await anext(pages)
    changes = list(first.changes)
    async for page in pages:
        if page.error is not None:  # A principal that the policy names has just been deleted.
            return page
        extend(changes, page.changes)
        progress(len(changes))
    return replace(first, changes=tuple(changes), next_marker=None)


def extend(principals: list[PrincipalAccess], page: Iterable[PrincipalAccess]) -> None:
    """Appends a page, and joins the entries of a principal that continues on it."""
    for entry in page:
        last = principals[-1] if principals else None
        known = set() if last is None else {action for one in last.access for action in one.actions}
        # A deleted principal and its successor in another account have the same ARN, and an entry each.
        if last is None or last.principal != entry.principal or any(one.actions[0] in known for one in entry.access):
            principals.append(entry)
            continue
        merged = {(one.decision, one.previous): one for one in last.access}
        for one in entry.access:
            earlier = merged.get((one.decision, one.previous))
            merged[one.decision, one.previous] = replace(
                one, actions=(earlier.actions if earlier else ()) + one.actions
            )
        principals[-1] = replace(last, access=tuple(merged.values()))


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
    if direction(result) != "changes" or result.previous is None:
        return direction(result) == "loses"
    texts = [{(one.effect, one.text) for one in each.conditions} for each in (result.decision, result.previous)]
    return texts[0] != texts[1]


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
