"""Tracks whether a region that was removed (dropped) from a key may still have the key's current material.

That can happen after a *dispute*, in which a third region went on sharing material with it.

Neither the order in which materials arrive nor the clocks of different regions show that one was generated after a
drop. So the primary states the drops that it knew at each rotation, and any other material counts as exposed.
"""

from collections.abc import Iterable

from keycluster.cluster.key_specs import SYMMETRIC_DEFAULT
from keycluster.cluster.schema.keys.records import Drop, KeyRecord, Provenance
from keycluster.cluster.state_machine.multi_region.settle import roster_of, shared_of, with_config, with_shared
from keycluster.cluster.types import ClusterTime


def with_disputes(key: KeyRecord, regions: Iterable[str]) -> KeyRecord:
    """Records that another region shares the key's material with these regions, which it doesn't list."""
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
