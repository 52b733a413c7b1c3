"""The handler of `SearchKeys`, which scans the account's keys in the order of their ids.

It reveals only what ListKeys, ListAliases, DescribeKey and ListResourceTags would. A filter never matches on data that
the caller may not read, and such data doesn't affect where a page ends: after `limit` matches, `PAGE_BYTES` of them, or
`PAGE_KEYS` keys.

There is no index. A test on a row's stored bytes rules out most keys before they are authenticated and decoded. The
scan runs in slices of well under a millisecond, and bypasses the caches, so that it doesn't slow down the data plane.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

import msgspec

from keycluster.cluster.authorisation.authorise import is_root_by_default
from keycluster.cluster.authorisation.resolve import key_arn
from keycluster.cluster.schema.limits import ALIAS_PREFIX, RESERVED_ALIAS_PREFIX
from keycluster.cluster.schema.records import EXTERNAL, KeyRecord, KeyState, Table, account_key_row, load_key
from keycluster.cluster.state_machine.describe import key_metadata
from keycluster.cluster.types import KeyId
from keycluster.cluster.wire.access import FoundKey, KeySummary, SearchKeysRequest, SearchKeysResponse
from keycluster.cluster.wire.errors import AccessDeniedException, ValidationException
from keycluster.node.operations.caches.cached_key import CachedKey
from keycluster.node.operations.framework.invocation import Invocation
from keycluster.node.operations.framework.slow import SliceDone
from keycluster.node.operations.handlers.pagination import Listing, give, take

LIMIT_DEFAULT: Final = 100
PAGE_KEYS: Final = 10_000
PAGE_BYTES: Final = 256 << 10
"""A page ends once its matches have this size. One more match, at most 130 kB, still fits into a frame."""
SLICE_KEYS: Final = 200
SLICE_BYTES: Final = 128 << 10
SLICE_CANDIDATES: Final = 6
"""The keys that one slice decodes and authorises."""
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
_MULTI_REGION_MARK: Final = "mrk-"
_ALIAS: Final = ALIAS_PREFIX.encode()
_PAIR: Final = b"\x92"  # Begins an array of two elements in msgpack, which is how a tag is stored.

_Row = tuple[bytes, bytes]
"""A key's id and its stored bytes."""


@dataclass(slots=True)
class _Progress:
    after: str
    """The id of the last key that was searched."""
    prefilter: Callable[[list[_Row]], list[_Row]]
    searched: int = 0
    found: list[FoundKey] = field(default_factory=list)
    found_bytes: int = 0
    candidates: list[tuple[int, str]] = field(default_factory=list)
    """The position and id of each key that has passed the prefilter and awaits the exact test, last one first."""


def search_keys(call: Invocation, request: SearchKeysRequest) -> SearchKeysResponse:
    call.authorise()
    if request.tag_value is not None and request.tag_key is None:
        raise ValidationException("TagValue requires TagKey")
    node, listing = call.node, Listing("SearchKeys", call.caller)
    kept = {} if call.computed is None else call.computed
    lists_aliases = _may_list_aliases(call)
    if _Progress not in kept:
        after = "" if request.marker is None else take(node.keyring, listing, request.marker)
        kept[_Progress] = _Progress(after, _prefilter(request, lists_aliases=lists_aliases))
    progress: _Progress = kept[_Progress]
    if not progress.candidates:
        _scan(call, progress)
    is_full = _test_candidates(call, request, progress, lists_aliases=lists_aliases)
    if progress.candidates and not is_full:
        raise SliceDone
    account = call.caller.account
    last = account_key_row(account, KeyId(progress.after))
    has_more = bool(node.view.scan(Table.ACCOUNT_KEYS, prefix=account.encode(), after=last, limit=1))
    if has_more and not is_full and progress.searched < PAGE_KEYS:
        raise SliceDone
    marker = give(node.keyring, node.region_record.generation, listing, progress.after) if has_more else None
    return SearchKeysResponse(keys=tuple(progress.found), searched=progress.searched, next_marker=marker)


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


def _test_candidates(call: Invocation, request: SearchKeysRequest, progress: _Progress, *, lists_aliases: bool) -> bool:
    """Tests one slice of the queued keys. Returns whether the page is full, and then ends it at its last match."""
    for _ in range(min(SLICE_CANDIDATES, len(progress.candidates))):
        position, key_id = progress.candidates[-1]
        record = load_key(call.node.view, KeyId(key_id))
        # The key may have been deleted since the scan, whose index rows weren't authenticated either.
        if record is None or record.account != call.caller.account:
            progress.candidates.pop()
            continue
        found = _match(call, request, record, lists_aliases=lists_aliases)
        progress.candidates.pop()  # Only now, because `_match` may raise NotCompiledYet.
        if found is not None:
            progress.found.append(found)
            progress.found_bytes += len(msgspec.msgpack.encode(found))
            if len(progress.found) == (request.limit or LIMIT_DEFAULT) or progress.found_bytes >= PAGE_BYTES:
                progress.after, progress.searched = key_id, position
                return True
        if record.policy is not None:  # Compiling and evaluating it may have used up the slice.
            break
    return False


def _prefilter(request: SearchKeysRequest, *, lists_aliases: bool) -> Callable[[list[_Row]], list[_Row]]:
    """Returns a function that drops rows which can't match. It keeps every match, and may keep other rows."""
    marks = [mark.encode() for mark in (request.origin, request.custom_key_store_id) if mark]
    if request.key_state is not None:
        marks.append(_STATE_MARKS.get(request.key_state, _MULTI_REGION_MARK).encode())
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


def _match(call: Invocation, request: SearchKeysRequest, record: KeyRecord, *, lists_aliases: bool) -> FoundKey | None:
    """Returns the parts of a key that the caller may read, or None unless these parts match the filters."""
    node = call.node
    aliases = record.aliases if lists_aliases else None
    if request.text is not None and not _has_text(request.text.lower(), record.key_id, aliases or ()):
        return None
    arn = key_arn(node.region_record, record.account, record.key_id)
    key = CachedKey(record, arn, node.keyring, node.consensus)

    def may(action: str) -> bool:
        return is_root_by_default(call.caller, record) or node.authoriser.allows(call.caller, action, key)

    wanted = (request.key_state, request.key_manager, request.origin, request.custom_key_store_id)
    summary: KeySummary | None = None
    if (any(wanted) or not request.brief) and may("kms:DescribeKey"):
        metadata = key_metadata(record, node.region_record, node.view, node.consensus.cluster_time())
        summary = KeySummary(**{name: getattr(metadata, name) for name in KeySummary.__struct_fields__})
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
    if request.brief:
        return FoundKey(key_id=record.key_id, key_arn=arn, aliases=aliases)
    listed = None if tags is None else dict(tags)
    return FoundKey(key_id=record.key_id, key_arn=arn, aliases=aliases, summary=summary, tags=listed)


def _has_text(text: str, key_id: str, aliases: tuple[str, ...]) -> bool:
    if text.startswith(ALIAS_PREFIX):
        return any(alias.lower().startswith(text) for alias in aliases)
    if len(text) >= ID_PREFIX_MIN and key_id.startswith(text):
        return True
    return any(text in alias.removeprefix(ALIAS_PREFIX).lower() for alias in aliases)


def _may_list_aliases(call: Invocation) -> bool:
    try:
        call.node.authoriser.check_on(call.caller, "kms:ListAliases", "*", None)
    except AccessDeniedException:
        return False
    return True
