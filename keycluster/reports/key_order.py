"""The orders of `key list` and of the console's list of keys."""

from collections.abc import Iterable

from keycluster.cluster.wire.access import FoundKey
from keycluster.reports.last_use import sorted_by_use


def sorted_keys(keys: Iterable[FoundKey], order: str) -> list[FoundKey]:
    """Keys without an alias or a known creation date come last. The default order is `oldest-use`."""
    if order == "alias":
        return sorted(keys, key=lambda key: (not key.aliases, key.aliases[0].lower() if key.aliases else ""))
    if order in ("newest", "oldest"):
        sign = -1 if order == "newest" else 1
        return sorted(keys, key=lambda key: (not key.summary, sign * key.summary.creation_date if key.summary else 0))
    return sorted_by_use(keys, newest_first=order == "newest-use")
