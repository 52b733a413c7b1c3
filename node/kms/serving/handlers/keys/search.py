"""The handler of `SearchKeys`, which scans the account's keys in the order of their ids.

It reveals only what the caller could read with other operations. A filter never matches on data that the caller may
not read, and a hidden match doesn't affect where a page ends: after `limit` matches, `PAGE_BYTES` or `PAGE_STEPS` of
them, `PAGE_KEYS` keys, or `PAGE_EXCESS_BYTES`. The last reveals the rough total size of large keys.

There is no index. A test on a row's stored bytes rules out most keys before they are authenticated and decoded. The
scan runs in short slices, and bypasses the caches of rows and decisions, so that it doesn't slow down the data plane.
Policies are compiled and evaluated in a thread.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

import msgspec

from keycluster.cluster.authorisation.authorise import is_root_by_default, judge_on_key
from keycluster.cluster.authorisation.grants import allowing_grant, grantee_in, use
from keycluster.cluster.authorisation.policy import policy_of
from keycluster.cluster.authorisation.principals import Subject
from keycluster.cluster.authorisation.request_context import ContextLoader, values_of_key
from keycluster.cluster.authorisation.resolve import key_arn
from keycluster.cluster.authorisation.stored_policies import likely_read_steps
from keycluster.cluster.policies import Context
from keycluster.cluster.policies.budget import IN_THREAD
from keycluster.cluster.schema.keys.records import EXTERNAL, KeyRecord, KeyState, account_key_row, load_key
from keycluster.cluster.schema.limits import ALIAS_PREFIX, RESERVED_ALIAS_PREFIX
from keycluster.cluster.schema.records import Table
from keycluster.cluster.state_machine.keys.descriptions import key_metadata
from keycluster.cluster.types import KeyId
from keycluster.cluster.wire.access import (
    FoundKey,
    FoundKeyUse,
    KeyDetails,
    KeySummary,
    SearchKeysRequest,
    SearchKeysResponse,
)
from keycluster.cluster.wire.errors import AccessDeniedException, ValidationException
from keycluster.cluster.wire.key_ids import MULTI_REGION_PREFIX
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.framework.slow import Cost, SliceDone, authorised_once, in_thread
from keycluster.node.kms.serving.handlers.keys.details import DETAIL_ACTIONS, key_details
from keycluster.node.kms.serving.handlers.keys.last_use import last_usage_of
from keycluster.node.kms.serving.handlers.pagination import Listing, give, take

LIMIT_DEFAULT: Final = 100
PAGE_KEYS: Final = 10_000
PAGE_BYTES: Final = 256 << 10
"""A page ends once its matches have this size. One more match, at most 250 kB, still fits into a frame."""
ORDINARY_ROW_BYTES: Final = 4 << 10
PAGE_EXCESS_BYTES: Final = 512 << 10
"""A page ends once the rows that it has read exceed the ordinary size by this much together, whatever the filters."""
PAGE_STEPS: Final = 15_000_000
"""A page ends once its matches' policies have cost this much, long before the request's deadline."""
JOB_STEPS: Final = PAGE_STEPS
"""The work after which a job gives up the thread."""
JOB_KEYS: Final = 24
"""A job starts once this many keys are loaded, or enough for `JOB_STEPS`."""
SLICE_KEYS: Final = 200
SLICE_BYTES: Final = 128 << 10
SLICE_CANDIDATES: Final = 6
"""The keys that one slice decodes."""
ID_PREFIX_MIN: Final = 4
"""A shorter text, such as `db`, is meant for aliases, and would match the ids of hundreds of keys."""

_STATE_MARKS: Final[dict[str, str]] = {
    KeyState.ENABLED: KeyState.ENABLED.value,
    KeyState.DISABLED: KeyState.DISABLED.value,
    KeyState.PENDING_DELETION: KeyState.PENDING_DELETION.value,
    KeyState.PENDING_IMPORT: EXTERNAL,
    KeyState.UNAVAILABLE: "cks-",
}
"""A string that the row of every key in this state contains. The other states are those of multi-Region keys."""
_ALIAS: Final = ALIAS_PREFIX.encode()
_PAIR: Final = b"\x92"  # Begins an array of two elements in msgpack, which is how a tag is stored.

_Row = tuple[bytes, bytes]
"""A key's id and its stored bytes."""


_Tested = tuple[FoundKey | None, int]
"""A key's readable parts if they match, and the steps that its policies cost."""


class _LoadedKey(NamedTuple):
    """A key, with everything from the state that its exact test needs."""

    position: int
    record: KeyRecord
    arn: str
    summary: KeySummary | None
    """None if the request neither returns nor filters by it."""
    context: Context | None
    """None if the caller may read everything without a decision."""
    describing_grant: str
    likely_steps: int
    details: KeyDetails | None
    last_use: FoundKeyUse | None


@dataclass(slots=True)
class _Progress:
    after: str
    """The id of the last key that was searched."""
    prefilter: Callable[[list[_Row]], list[_Row]]
    searched: int = 0
    excess_bytes: int = 0
    found: list[FoundKey] = field(default_factory=list)
    found_bytes: int = 0
    found_steps: int = 0
    has_used_thread: bool = False
    is_complete: bool = False
    candidates: list[tuple[int, str]] = field(default_factory=list)
    """The position and id of each key that has passed the prefilter and isn't loaded yet, last one first."""
    loaded: list[_LoadedKey] = field(default_factory=list)
    """The keys that await the exact test, in order."""


def search_keys(call: Invocation, request: SearchKeysRequest) -> SearchKeysResponse:
    lists_aliases = authorised_once(call, None, partial(_authorise, call))
    if request.tag_value is not None and request.tag_key is None:
        raise ValidationException("TagValue requires TagKey")
    node, listing = call.node, Listing("SearchKeys", call.caller)
    kept = {} if call.computed is None else call.computed
    if _Progress not in kept:
        after = "" if request.marker is None else take(node.keyring, listing, request.marker)
        kept[_Progress] = _Progress(after, _prefilter(request, lists_aliases=lists_aliases))
    progress: _Progress = kept[_Progress]
    if not progress.is_complete:
        _advance(call, request, progress, lists_aliases=lists_aliases)
        progress.is_complete = True
    if not progress.has_used_thread and (request.tag_key is not None or any(_summary_filters(request))):
        in_thread(call, "decoy", Cost.ANALYSIS, tuple)  # Otherwise the wait would reveal that a hidden key matches.
    has_more = _has_more(call, progress)
    marker = give(node.keyring, node.region_record.generation, listing, progress.after) if has_more else None
    return SearchKeysResponse(keys=tuple(progress.found), searched=progress.searched, next_marker=marker)


def _advance(call: Invocation, request: SearchKeysRequest, progress: _Progress, *, lists_aliases: bool) -> None:
    """Does one slice of the search. Returns only if the page is complete."""
    kept = call.computed or {}
    if _test not in kept and _needs_keys(call, request, progress):
        if not progress.candidates:
            _scan(call, progress)
        if progress.candidates:
            _load_slice(call, request, progress)
        if _needs_keys(call, request, progress):
            raise SliceDone
    is_full = bool(progress.loaded) and _add(
        request, progress, _test(call, request, progress, lists_aliases=lists_aliases)
    )
    progress.has_used_thread |= kept.pop(_test, None) is not None
    if not is_full and (progress.loaded or _needs_keys(call, request, progress)):
        raise SliceDone


def _has_more(call: Invocation, progress: _Progress) -> bool:
    account = call.caller.account
    last = account_key_row(account, KeyId(progress.after))
    return bool(call.node.view.scan(Table.ACCOUNT_KEYS, prefix=account.encode(), after=last, limit=1))


def _needs_keys(call: Invocation, request: SearchKeysRequest, progress: _Progress) -> bool:
    """Whether the next job has space for more keys, and the page may have some."""
    wanted = min(JOB_KEYS, (request.limit or LIMIT_DEFAULT) - len(progress.found))
    if len(progress.loaded) >= wanted or sum(key.likely_steps for key in progress.loaded) >= JOB_STEPS:
        return False
    may_scan = progress.searched < PAGE_KEYS and progress.excess_bytes < PAGE_EXCESS_BYTES
    return bool(progress.candidates) or (may_scan and _has_more(call, progress))


def _scan(call: Invocation, progress: _Progress) -> None:
    """Reads the next keys, and queues those that may match."""
    rows = call.node.view.peek(
        Table.KEYS,
        index=Table.ACCOUNT_KEYS,
        prefix=call.caller.account.encode(),
        after=progress.after.encode(),
        limit=min(SLICE_KEYS, PAGE_KEYS - progress.searched),
        bytes_max=SLICE_BYTES,
    )
    if not rows:
        return
    if passed := {key_id for key_id, _ in progress.prefilter(rows)}:
        numbered = enumerate(rows, progress.searched + 1)
        progress.candidates = [(position, key_id.decode()) for position, (key_id, _) in numbered if key_id in passed]
        progress.candidates.reverse()
    progress.after = rows[-1][0].decode()
    progress.searched += len(rows)
    progress.excess_bytes += sum(len(row) - ORDINARY_ROW_BYTES for _, row in rows if len(row) > ORDINARY_ROW_BYTES)


def _load_slice(call: Invocation, request: SearchKeysRequest, progress: _Progress) -> None:
    node, region = call.node, call.node.region_record
    subject = node.authoriser.subject(call.caller)
    principal, deciding = subject.principal, (3 if request.include_last_use else 2) * _steps_of(subject)
    contexts = ContextLoader(node.authoriser.sender(call.caller))
    for _ in range(min(SLICE_CANDIDATES // (2 if request.detailed else 1), len(progress.candidates))):
        position, key_id = progress.candidates.pop()
        record = load_key(node.view, KeyId(key_id))
        # The key may have been deleted since the scan, whose index rows weren't authenticated either.
        if record is None or record.account != call.caller.account:
            continue
        summary, context, grant = None, None, ""
        if any(_summary_filters(request)) or not request.brief:
            metadata = key_metadata(record, region, node.view, node.consensus.cluster_time())
            summary = KeySummary(**{name: getattr(metadata, name) for name in KeySummary.__struct_fields__})
        last_use = _last_use(call, record) if request.include_last_use else None
        is_restricted = summary is not None or request.tag_key is not None or last_use is not None
        if is_restricted and (subject.guardrail or not is_root_by_default(call.caller, record)):
            context = contexts.load([record.account], of_key=values_of_key(record))
            grant = allowing_grant(partial(grantee_in, node.view), record.key_id, principal, use("kms:DescribeKey"))
        arn = key_arn(region, record.account, record.key_id)
        steps = deciding + likely_read_steps(record.policy or "")
        details = key_details(call, record) if request.detailed and not request.brief else None
        progress.loaded.append(_LoadedKey(position, record, arn, summary, context, grant, steps, details, last_use))


def _last_use(call: Invocation, record: KeyRecord) -> FoundKeyUse:
    found = last_usage_of(call, record)
    last = found.key_last_usage
    return FoundKeyUse(
        operation=last.operation if last else None,
        timestamp=last.timestamp if last else None,
        tracking_start_date=found.tracking_start_date,
    )


def _test(call: Invocation, request: SearchKeysRequest, progress: _Progress, *, lists_aliases: bool) -> list[_Tested]:
    """Tests the first loaded keys, at least one. Runs in a thread if that needs a decision."""
    keys, partition = tuple(progress.loaded), call.node.region_record.partition
    subject = call.node.authoriser.subject(call.caller)

    def test() -> list[_Tested]:
        decisions, tested = _Decisions(subject, partition), []
        for key in keys:
            before = decisions.steps
            found = _match(request, key, partial(decisions.allows, key), lists_aliases=lists_aliases)
            tested.append((found, decisions.steps - before))
            if decisions.steps >= JOB_STEPS:
                break
        return tested

    return in_thread(call, _test, Cost.ANALYSIS, test) if any(key.context for key in keys) else test()


class _Decisions:
    """Decides the caller's actions on loaded keys, and adds up their steps as if nothing were cached."""

    def __init__(self, subject: Subject, partition: str) -> None:
        self._subject, self._partition = subject, partition
        self._subject_steps = _steps_of(subject)
        self._charged = ""
        self.steps = 0

    def allows(self, key: _LoadedKey, action: str) -> bool:
        if key.context is None:
            return True
        policy = policy_of(key.record, self._partition, IN_THREAD)
        self.steps += self._subject_steps + policy.steps
        if key.record.policy is not None and key.arn != self._charged:
            self.steps, self._charged = self.steps + policy.read_steps, key.arn
        grant = key.describing_grant if action == "kms:DescribeKey" else ""
        _, decision = judge_on_key(
            self._subject, action, key.record, arn=key.arn, policy=policy, context=key.context, grant=lambda: grant
        )
        return decision.allowed


def _steps_of(subject: Subject) -> int:
    limiting = (policy for limit in subject.limits for policy in limit.policies)
    return sum(policy.steps for policy in (*subject.policies, *limiting, *filter(None, [subject.guardrail])))


def _add(request: SearchKeysRequest, progress: _Progress, tested: list[_Tested]) -> bool:
    """Adds the matches to the page. Returns whether it is full, and then ends it at its last match."""
    for found, steps in tested:
        key = progress.loaded.pop(0)
        if found is not None:
            progress.found.append(found)
            progress.found_bytes += len(msgspec.msgpack.encode(found))
            progress.found_steps += steps
            is_costly = progress.found_bytes >= PAGE_BYTES or progress.found_steps >= PAGE_STEPS
            if is_costly or len(progress.found) == (request.limit or LIMIT_DEFAULT):
                progress.after, progress.searched = key.record.key_id, key.position
                return True
    return False


def _summary_filters(request: SearchKeysRequest) -> tuple[str | None, ...]:
    return request.key_state, request.key_manager, request.origin, request.custom_key_store_id


def _prefilter(request: SearchKeysRequest, *, lists_aliases: bool) -> Callable[[list[_Row]], list[_Row]]:
    """Returns a function that drops rows which can't match. It keeps every match, and may keep other rows."""
    marks = [mark.encode() for mark in (request.origin, request.custom_key_store_id) if mark]
    if request.key_state is not None:
        marks.append(_STATE_MARKS.get(request.key_state, MULTI_REGION_PREFIX).encode())
    if request.key_manager == "AWS":
        marks.append(RESERVED_ALIAS_PREFIX.encode())
    if request.tag_key is not None:
        parts = (part for part in (request.tag_key, request.tag_value) if part is not None)
        marks.append(_PAIR + b"".join(map(msgspec.msgpack.encode, parts)))
    text = (request.text or "").lower()
    id_prefix = text.encode() if len(text) >= ID_PREFIX_MIN else b"\xff"
    part = text.removeprefix(ALIAS_PREFIX).encode()

    def keep(rows: list[_Row]) -> list[_Row]:
        for mark in marks:
            rows = [row for row in rows if mark in row[1]]
        if text:
            rows = [
                row
                for row in rows
                if row[0].startswith(id_prefix) or (lists_aliases and part in row[1].partition(_ALIAS)[2].lower())
            ]
        return rows

    return keep


def _match(
    request: SearchKeysRequest, key: _LoadedKey, may: Callable[[str], bool], *, lists_aliases: bool
) -> FoundKey | None:
    """Returns the parts of a key that the caller may read, or None unless these parts match the filters."""
    # Each part is authorised before it is compared. Otherwise a caller could guess a hidden alias, state or tag, and
    # learn from the result whether the guess was right.
    record, arn = key.record, key.arn
    aliases = record.aliases if lists_aliases else None
    if request.text is not None and not _has_text(request.text.lower(), record.key_id, aliases or ()):
        return None

    wanted = _summary_filters(request)
    summary = key.summary if key.summary is not None and may("kms:DescribeKey") else None
    if any(wanted):
        if summary is None:
            return None
        actual = (summary.key_state, summary.key_manager, summary.origin, summary.custom_key_store_id)
        if any(value not in (None, has) for value, has in zip(wanted, actual, strict=True)):
            return None

    is_tag_needed = request.tag_key is not None or not request.brief
    tags = record.tags if is_tag_needed and may("kms:ListResourceTags") else None
    if request.tag_key is not None and not any(
        name == request.tag_key and request.tag_value in (None, value) for name, value in tags or ()
    ):
        return None

    # The key matches. The remaining permissions decide only how much of it is returned.
    last_use = key.last_use if key.last_use is not None and may("kms:GetKeyLastUsage") else None
    if request.brief:
        return FoundKey(key_id=record.key_id, key_arn=arn, aliases=aliases, last_use=last_use)
    listed = None if tags is None else dict(tags)
    is_readable = key.details is not None and summary is not None and tags is not None
    details = key.details if is_readable and all(map(may, DETAIL_ACTIONS)) else None
    return FoundKey(
        key_id=record.key_id,
        key_arn=arn,
        aliases=aliases,
        summary=summary,
        tags=listed,
        details=details,
        last_use=last_use,
    )


def _has_text(text: str, key_id: str, aliases: tuple[str, ...]) -> bool:
    if text.startswith(ALIAS_PREFIX):
        return any(alias.lower().startswith(text) for alias in aliases)
    if len(text) >= ID_PREFIX_MIN and key_id.startswith(text):
        return True
    return any(text in alias.removeprefix(ALIAS_PREFIX).lower() for alias in aliases)


def _authorise(call: Invocation) -> bool:
    """Authorises the search, and returns whether the caller may list aliases too."""
    call.authorise()
    try:
        call.node.authoriser.check_on(call.caller, "kms:ListAliases", "*", None)
    except AccessDeniedException:
        return False
    return True


HANDLERS: Final[dict[str, Handler]] = {"SearchKeys": search_keys}
