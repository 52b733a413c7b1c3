"""Checks idempotency: each request id has one effect, each CreateKey creates one key, and each key is listed once."""

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Final

from keycluster.cluster.schema.iam.services import is_managed
from keycluster.simulations.checkers.history import Call, History, OutcomeKind
from keycluster.simulations.checkers.key_model import DECIDED_BY_REQUEST, DECIDED_BY_STATE
from keycluster.simulations.checkers.partitions import merge_repeats
from keycluster.simulations.checkers.references import key_answered, key_named
from keycluster.simulations.runs import Failure

CHECKER: Final = "idempotency"


def check_idempotency(history: History, *, known_keys: Collection[str] = ()) -> list[Failure]:
    """Checks that retries have one effect and that each key is created and listed once. `known_keys` are the ids of
    keys created before the history began."""
    return [
        *_check_repeats(history.calls),
        *_check_made_once(merge_repeats(history.calls)),
        *_check_lists(history.calls, known_keys),
    ]


def _fail(call: Call, message: str) -> Failure:
    return Failure(CHECKER, f"{call.describe()}: {message}", call.returned_ns)


def _check_repeats(calls: Iterable[Call]) -> Iterable[Failure]:
    by_request: dict[str, list[Call]] = {}
    for call in calls:
        if call.request_id is not None and _tells(call):
            by_request.setdefault(call.request_id, []).append(call)
    for repeats in by_request.values():
        first = min(repeats, key=lambda call: (not call.is_ok, call.ended))
        for repeat in repeats:
            if (repeat.operation, repeat.arguments) != (first.operation, first.arguments):
                if not repeat.is_ok:
                    continue  # A node may reject the request as invalid before it sees that the id is in use.
                yield _fail(repeat, f"the request id of #{first.number} with other parameters was taken")
            elif repeat.outcome != first.outcome:
                yield _fail(repeat, f"#{first.number} had the same request id and another answer")


def _tells(call: Call) -> bool:
    """Whether the outcome depends on the request or the state, rather than on the caller, overload or a lost
    connection."""
    return call.is_ok or (call.kind is OutcomeKind.REFUSED and call.code in DECIDED_BY_REQUEST | DECIDED_BY_STATE)


def _check_made_once(requests: Iterable[Call]) -> Iterable[Failure]:
    makers: dict[str, Call] = {}
    for call in requests:
        key = key_answered(call) if call.operation == "CreateKey" else None
        if key is not None and makers.setdefault(key, call) is not call:
            yield _fail(call, f"#{makers[key].number} made that key: {key}")


@dataclass(frozen=True, slots=True)
class _Listing:
    """All pages of one ListKeys."""

    first: Call
    last: Call
    keys: tuple[str, ...]


def _check_lists(calls: list[Call], known_keys: Collection[str]) -> Iterable[Failure]:
    requests = [call for call in merge_repeats(calls) if call.operation == "CreateKey"]
    made = {key: call for call in requests if (key := key_answered(call)) is not None}
    unanswered = sum(call.kind is OutcomeKind.UNKNOWN or _is_in_doubt(call) for call in requests)
    destroyed = {key_named(call) for call in calls if call.operation == "CompleteKeyDeletion"}
    unexpected: dict[str, None] = {}
    for listing in _listings(calls):
        listed = set(listing.keys)
        if len(listed) < len(listing.keys):
            yield _fail(listing.last, "a key is listed twice")
        for key, call in made.items():
            if call.ended < listing.first.began and key not in listed | destroyed:
                yield _fail(listing.last, f"{key}, made by #{call.number}, isn't listed")
        strange = (key for key in listing.keys if key not in made and key not in known_keys and not is_managed(key))
        unexpected.update(dict.fromkeys(strange))
        if len(unexpected) > unanswered:
            yield _fail(
                listing.last,
                f"{len(unexpected)} keys are listed that no answer told of, and {unanswered} CreateKey had no answer: "
                + ", ".join(unexpected),
            )
            return


def _is_in_doubt(call: Call) -> bool:
    """Whether the call was rejected because of its caller, in which case an earlier attempt may have succeeded."""
    return call.kind is OutcomeKind.REFUSED and call.code not in DECIDED_BY_REQUEST | DECIDED_BY_STATE


def _listings(calls: Iterable[Call]) -> Iterable[_Listing]:
    """Yields the key listings for which every page was read."""
    pages = [call for call in calls if call.operation == "ListKeys" and call.is_ok]
    by_marker = {(call.client, call.arguments["Marker"]): call for call in pages if call.arguments.get("Marker")}
    for first in pages:
        if first.arguments.get("Marker"):
            continue
        keys, page = [entry["KeyId"] for entry in first.value["Keys"]], first
        while page.value.get("Truncated"):
            following = by_marker.get((page.client, page.value["NextMarker"]))
            if following is None or following.began < page.ended:
                break
            page = following
            keys += [entry["KeyId"] for entry in page.value["Keys"]]
        else:
            yield _Listing(first, page, tuple(keys))
