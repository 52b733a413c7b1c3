"""Chooses the regions, and the keys in them, that are asked to decrypt a message's data key."""

import math
from collections.abc import Callable, Mapping
from typing import Final

from keycluster.client.related_keys import are_related, in_region, multi_region_id, region_of, related_key

__all__ = ["OUTAGE_SECONDS", "RegionList", "are_related"]


OUTAGE_SECONDS: Final = 30.0
"""The time for which a region that didn't respond is tried last, so that not every message waits for its timeout."""


class RegionList[C]:
    """Clients by region name, in order of preference. A single client may have the name "" if its region is unknown."""

    def __init__(self, clients: Mapping[str, C], *, now: Callable[[], float] = lambda: 0.0) -> None:
        self._clients = dict(clients)
        self._now = now
        self._last_until: dict[str, float] = {}

    @property
    def has_fallback(self) -> bool:
        return len(self._clients) > 1

    def in_order(self) -> list[tuple[str, C]]:
        if not self._last_until:
            return list(self._clients.items())
        now = self._now()
        return sorted(self._clients.items(), key=lambda item: now < self._last_until.get(item[0], -math.inf))

    def note_outage(self, region: str) -> None:
        self._last_until[region] = self._now() + OUTAGE_SECONDS

    def alias_to_ask(self, region: str, alias: str) -> str:
        """An alias ARN of a listed region stands for that account's alias of the same name in each one."""
        return in_region(alias, region=region) if region_of(alias) in self._clients else alias

    def arn_to_ask(self, region: str, arn: str) -> str | None:
        """Returns the key to name in `region` for a data key under `arn`, or None if that region can't have it.

        A single-Region key of a region that isn't listed goes to the first region, whose error the caller then gets.
        """
        named = region_of(arn)
        if named and multi_region_id(arn) and region:
            return related_key(arn, region=region)
        owner = named if named in self._clients else next(iter(self._clients))
        return arn if region == owner else None
