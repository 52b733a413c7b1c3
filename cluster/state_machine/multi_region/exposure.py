"""Tracks whether a region that was removed from a multi-Region key may have the key's current material.

That can happen if a third region went on sharing material with the removed one, which is called a *dispute*.

Material is safe if the primary generated it after learning of the removal. Neither the order in which materials arrive
nor the clocks of different regions can prove that. So at each rotation the primary records the removals that it knows
of, and material without such a record counts as exposed.
"""

from collections.abc import Iterable

from keycluster.cluster.key_specs import SYMMETRIC_DEFAULT
from keycluster.cluster.schema.keys.records import Drop, KeyRecord, Provenance
from keycluster.cluster.state_machine.multi_region.settle import roster_of, shared_of, with_config, with_shared
from keycluster.cluster.types import ClusterTime


def with_disputes(key: KeyRecord, regions: Iterable[str]) -> KeyRecord:
    """Returns the key with a note that `regions` may get its material through a third region.

    This region doesn't count them among the key's regions, but another of the key's regions does.
    """
    drops = {one.region: one for one in shared_of(key).disputes}
    drops |= {region: Drop(region, roster_of(key).entry(region).dropped) for region in regions}
    return with_shared(key, disputes=tuple(drops[region] for region in sorted(drops)))


def with_provenance(key: KeyRecord, material: bytes, now: ClusterTime) -> KeyRecord:
    """Returns the primary key with a record of the regions that had been removed when `material` was generated."""
    drops = _drops(key)
    if not drops:
        return key
    current = [one for one in shared_of(key).config.provenance if one.material == key.current.id]
    return with_config(key, now, provenance=(*current[:1], Provenance(material, drops)))


def exposed_to(key: KeyRecord) -> list[str]:
    """Returns the regions that were removed from the key, but may have got its current material through a third region.

    A region is left out if the primary knew of its removal when it generated that material.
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
