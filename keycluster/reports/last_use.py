"""Looks up when a key, its material or an identity was last used, and selects keys by it."""

import time
from collections.abc import Awaitable, Iterable
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final, override

from keycluster.client import errors
from keycluster.client.key_client import RegionOperations
from keycluster.cluster.wire.access import FoundKey
from keycluster.cluster.wire.key_materials import KeyMaterial, ListKeyMaterialsResponse

DAY_S: Final = 86_400
RECENT_DAYS: Final = 30
TRAIL_S_MAX: Final = 2.5


@dataclass(frozen=True, slots=True)
class LastUse:
    text: str
    """The kind of use, such as `Decrypt`. Without a time, it says that there was none, or why that is unknown."""
    time: float | None = None
    is_known: bool = True

    @override
    def __str__(self) -> str:
        return self.text if self.time is None else f"{self.text}, {_utc(self.time)}"

    @property
    def is_recent(self) -> bool:
        return self.time is not None and time.time() - self.time < RECENT_DAYS * DAY_S


def unknown(reason: str) -> LastUse:
    return LastUse(f"Unknown: {reason}", is_known=False)


async def if_allowed[T](call: Awaitable[T]) -> T | None:
    """Returns None if the caller lacks the permission."""
    try:
        return await call
    except errors.AccessDeniedException:
        return None


def latest(uses: Iterable[LastUse], *, otherwise: str) -> LastUse:
    """Returns the newest use. An unknown one could be newer, so only a recent use takes precedence over it."""
    found = list(uses)
    newest = max((use for use in found if use.time is not None), key=lambda use: use.time or 0, default=None)
    if newest is not None and newest.is_recent:
        return newest
    return next((use for use in found if not use.is_known), newest or LastUse(otherwise))


async def of_key(client: RegionOperations, key_id: str) -> LastUse:
    if (found := await if_allowed(client.get_key_last_usage(key_id=key_id))) is None:
        return unknown("needs kms:GetKeyLastUsage")
    if (use := found.key_last_usage) and use.timestamp:
        return LastUse(use.operation or "Used", use.timestamp)
    if found.tracking_start_date is None:
        return unknown("the region hasn't begun to record uses")
    return LastUse(f"None since {_utc(found.tracking_start_date)}")


def of_material(listed: ListKeyMaterialsResponse, material: KeyMaterial) -> LastUse:
    if (use := material.last_use) is not None:
        return LastUse(use.operation, use.timestamp)
    return LastUse("None" if listed.untracked_until is None else f"None since {_utc(listed.untracked_until)}")


async def of_access_key(client: RegionOperations, access_key_id: str) -> LastUse:
    if (found := await if_allowed(client.iam.get_access_key_last_used(access_key_id=access_key_id))) is None:
        return unknown("needs iam:GetAccessKeyLastUsed")
    use = found.access_key_last_used
    if use.last_used_date is None:
        return LastUse("None recorded")
    return LastUse(f"A call to {use.service_name.upper()}", use.last_used_date)


async def of_user(client: RegionOperations, name: str) -> LastUse:
    if (listed := await if_allowed(client.iam.list_access_keys(user_name=name))) is None:
        return unknown("needs iam:ListAccessKeys")
    uses = [await of_access_key(client, key.access_key_id) for key in listed.access_key_metadata]
    return latest(uses, otherwise="None with its current access keys")


async def in_trail(client: RegionOperations, principal: str) -> LastUse:
    """Finds the latest call of a role or a session, whose uses only the audit trail records."""
    try:
        found = await client.lookup_events(principal=principal, max_results=1, timeout=TRAIL_S_MAX)
    except errors.AccessDeniedException:
        return unknown("needs cloudtrail:LookupEvents")
    except errors.KeyclusterError:  # A slow or broken trail must not hold up a revocation.
        return unknown("the audit trail can't be searched now")
    if found.events:
        return LastUse(found.events[0].event_name, found.events[0].event_time)
    if found.next_token or found.own_files_only or found.omissions:
        return unknown("only a part of the audit trail was searched")
    return LastUse("None in the delivered audit trail")


def idle_since(key: FoundKey) -> float | None:
    """Returns the time of a key's last use, or else the start of its tracking. None if neither is known."""
    return None if key.last_use is None else key.last_use.timestamp or key.last_use.tracking_start_date


def is_selected(key: FoundKey, *, unused_days: int | None, used_days: int | None) -> bool:
    """Whether a key was idle for `unused_days`, and used within `used_days`. A key with an unknown use is neither."""
    now, since, used = time.time(), idle_since(key), key.last_use and key.last_use.timestamp
    is_unused = unused_days is None or (since is not None and now - since >= unused_days * DAY_S)
    return is_unused and (used_days is None or bool(used and now - used < used_days * DAY_S))


def sorted_by_use(keys: Iterable[FoundKey], *, newest_first: bool) -> list[FoundKey]:
    """Keys that were never used count as the oldest. Those with an unknown use come last in either order."""

    def rank(key: FoundKey) -> tuple[bool, float]:
        used = (key.last_use and key.last_use.timestamp) or 0
        return idle_since(key) is None, -used if newest_first else used

    return sorted(keys, key=rank)


def _utc(moment: float) -> str:
    return datetime.fromtimestamp(moment, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
