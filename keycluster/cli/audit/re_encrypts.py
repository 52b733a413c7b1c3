"""Removes the second record of a ReEncrypt from a search of all accounts for an alias.

If two accounts have that alias, a ReEncrypt between their keys matches in both trails. A node can't tell, because it
knows only the keys of the account that it searches.
"""

import json
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Final

from keycluster.client.trail_search import SearchResult
from keycluster.cluster.wire.trail import CallerEvents, TrailEvent

_RE_ENCRYPT: Final = "ReEncrypt"


class SeenReEncrypts:
    """Needs events in time order. Both records of a call have the same time and `sharedEventID`."""

    def __init__(self) -> None:
        self._time = 0.0
        self._ids: set[str] = set()

    def is_repeat(self, event: TrailEvent) -> bool:
        if event.operation != _RE_ENCRYPT or event.error_code:
            return False
        if event.event_time != self._time:
            self._time, self._ids = event.event_time, set()
        shared = json.loads(event.cloud_trail_event).get("sharedEventID", event.event_id)
        is_known = shared in self._ids
        self._ids.add(shared)
        return is_known


def distinct_callers(results: Sequence[SearchResult]) -> Iterator[CallerEvents]:
    """Yields all accounts' groups. Totals have no event ids, but ReEncrypts are grouped by caller and keys.

    An account whose own key matches has all calls of such a group, or all that the caller's account doesn't show. So
    of those accounts, the one with the most calls stands for all.
    """
    rivals = defaultdict[tuple[str, ...], dict[int, list[CallerEvents]]](dict)
    for number, result in enumerate(results):
        for group in result.callers:
            record = json.loads(group.latest.cloud_trail_event) if group.latest.operation == _RE_ENCRYPT else {}
            keys = sorted(one["ARN"] for one in record.get("resources") or ())
            if set(keys).isdisjoint(result.last.alias_keys):
                yield group
            else:
                who = record["userIdentity"]
                name = (who.get("accountId", ""), who.get("principalId", ""), *keys)
                rivals[name].setdefault(number, []).append(group)
    for (account, *_), by_result in rivals.items():
        # Only the caller's own account names the principal.
        ranks = (
            (sum(one.events for one in groups), account in results[n].last.accounts, n)
            for n, groups in by_result.items()
        )
        yield from by_result[max(ranks)[2]]
