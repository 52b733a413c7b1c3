"""Chooses the regions, and the keys in them, that are asked to decrypt a message's data key.

Related multi-Region keys have ARNs that differ only in the region. The AWS Encryption SDK matches them the same way.
"""

import math
import re
from collections.abc import Callable, Mapping
from typing import Final, Generic, TypeVar

C = TypeVar("C")

OUTAGE_SECONDS: Final = 30.0
"""The time for which a region that didn't respond is tried last, so that not every message waits for its timeout."""

_KEY_ARN: Final = re.compile(r"(?P<head>arn:[^:]+:kms:)(?P<region>[^:]+)(?P<tail>:[^:]+:key/(?P<mrk>mrk-)?[^:]+)")


def are_related(one: str, other: str) -> bool:
    """Whether both are ARNs of the same multi-Region key, in any regions."""
    first, second = _KEY_ARN.fullmatch(one), _KEY_ARN.fullmatch(other)
    if first is None or second is None or not first["mrk"]:
        return False
    return first.group("head", "tail") == second.group("head", "tail")


class RegionList(Generic[C]):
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

    def arn_to_ask(self, region: str, arn: str) -> str | None:
        """Returns the key to name in `region` for a data key under `arn`, or None if that region can't have it.

        A single-Region key of a region that isn't listed goes to the first region, whose error the caller then gets.
        """
        parts = _KEY_ARN.fullmatch(arn)
        if parts is not None and parts["mrk"] and region:
            return f"{parts['head']}{region}{parts['tail']}"
        is_listed = parts is not None and parts["region"] in self._clients
        owner = parts["region"] if parts is not None and is_listed else next(iter(self._clients))
        return arn if region == owner else None
