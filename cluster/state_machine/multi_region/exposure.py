"""Tracks whether a region that was removed from a multi-Region key may have the key's current material.

A removed region can get new material if a third region keeps sharing the key with it. This situation is called a
*dispute*.

Key material is safe from the removed region if the primary generated the material after learning of the removal.
Neither arrival order nor the regions' clocks can prove which came first. So at each rotation, the primary records all
removals known to it. Material without such a record counts as exposed.
"""

from collections.abc import Iterable

from keycluster.cluster.key_specs import SYMMETRIC_DEFAULT
from keycluster.cluster.schema.keys.records import Drop, KeyRecord, Provenance
from keycluster.cluster.state_machine.multi_region.settle import roster_of, shared_of, with_config, with_shared
from keycluster.cluster.types import ClusterTime


def with_disputes(key: KeyRecord, regions: Iterable[str]) -> KeyRecord:
    """Returns the multi-Region key with a note that `regions` may still receive the key's material indirectly.

    For example, this region has removed region B from the key, but region C still shares the key with B. Material sent
    to C can then reach B. Such a disagreement is called a dispute.
    """
    drops = {one.region: one for one in shared_of(key).disputes}
    drops |= {region: Drop(region, roster_of(key).entry(region).dropped) for region in regions}
    return with_shared(key, disputes=tuple(drops[region] for region in sorted(drops)))


def with_provenance(key: KeyRecord, material: bytes, now: ClusterTime) -> KeyRecord:
    """Returns the primary key with a record of the regions that were removed from it before `material` was generated.

    A removed region keeps the key material that it already had. The record lets `exposed_to` tell that `material` is
    newer than the removal.
    """
    drops = _drops(key)
    if not drops:
        return key
    current = [one for one in shared_of(key).config.provenance if one.material == key.current.id]
    return with_config(key, now, provenance=(*current[:1], Provenance(material, drops)))


def exposed_to(key: KeyRecord) -> list[str]:
    """Returns the regions that were removed from a multi-Region key, but may still have got its current material.

    A region that still shares the key with a removed region may have passed the material on to it. A removed region is
    left out if the primary already knew of the removal when the current material was generated.
    """
    shared = shared_of(key)
    if not shared.disputes or not key.backing_keys or key.spec != SYMMETRIC_DEFAULT or key.imported is not None:
        return []  # Other keys get no new material from other regions.
    known = {
        drop.region: drop.id for one in shared.config.provenance if one.material == key.current.id for drop in one.drops
    }
    disputed = {one.region for one in shared.disputes}
    return [drop.region for drop in _drops(key) if drop.region in disputed and known.get(drop.region, 0) < drop.id]


def _drops(key: KeyRecord) -> tuple[Drop, ...]:
    roster = shared_of(key).roster
    entries = () if roster is None else roster.entries
    return tuple(Drop(one.region, one.dropped) for one in entries if one.dropped and not one.is_listed)
