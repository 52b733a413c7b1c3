"""Invariants across both regions, checked whenever a node is the first of its region to apply a write to a key.

- At most one of two related keys is the primary.
- Material that one region encrypts with, or has encrypted with, is in the other region's key if that can be used.

A key that was promoted by force is exempt until the regions have converged.
"""

from collections.abc import Callable, Collection, Sequence
from functools import partial
from itertools import permutations
from typing import Final

from keycluster.cluster.schema.keys.records import KeyRecord, KeyState, load_key
from keycluster.cluster.schema.multi_region.records import is_primary
from keycluster.cluster.schema.records import Table
from keycluster.cluster.types import KeyId
from keycluster.node.kms.upkeep.consensus.state_applier import Touched
from keycluster.simulations.linked.workload import Found
from keycluster.simulations.region.node import SimNode
from keycluster.simulations.region.region import SimRegion

PRIMARIES: Final = "primaries"
MATERIAL: Final = "material"


class KeyWatch:
    """Tracks the newest committed record of each key in both regions."""

    def __init__(self, regions: Sequence[SimRegion], found: Found, *, exempt: Collection[str]) -> None:
        self.keys: dict[str, dict[KeyId, KeyRecord]] = {region.site.region: {} for region in regions}
        """The records by region name."""
        self._found = found
        self._exempt = exempt
        self._applied = dict.fromkeys(self.keys, 0)
        self._waiting: list[Callable[[], object]] = []
        self._reported: set[tuple[str, KeyId]] = set()
        for region in regions:
            region.checks.on_rows = partial(self._written, region.site.region)

    def at_next_write(self, callback: Callable[[], object]) -> None:
        """Calls `callback` once, within the step in which either region next applies a write to a key."""
        self._waiting.append(callback)

    def _written(self, region: str, node: SimNode, touched: Touched) -> None:
        view = None if node.running is None else node.running.member.stores.state.view
        if view is None or view.applied_index <= self._applied[region]:
            return
        self._applied[region] = view.applied_index
        for key_id in sorted(KeyId(row.decode()) for table, row in touched if table == Table.KEYS):
            record = load_key(view, key_id)
            if record is None:
                self.keys[region].pop(key_id, None)
            else:
                self.keys[region][key_id] = record
                self._check(key_id)
            while self._waiting:
                self._waiting.pop(0)()

    def _check(self, key_id: KeyId) -> None:
        related = {region: keys[key_id] for region, keys in self.keys.items() if key_id in keys}
        if key_id in self._exempt:
            return
        if sum(map(is_primary, related.values())) > 1:
            self._report(PRIMARIES, key_id, "is the primary in both regions")
        for (region, key), (other_region, other) in permutations(related.items(), 2):
            if _is_usable(key) and _is_usable(other):
                for material in key.backing_keys:
                    if not material.held and other.backing_key(material.id) is None:
                        self._report(MATERIAL, key_id, f"uses material in {region} that {other_region} lacks")

    def _report(self, checker: str, key_id: KeyId, problem: str) -> None:
        if (checker, key_id) not in self._reported:
            self._reported.add((checker, key_id))
            self._found(checker, f"{key_id} {problem}")


def _is_usable(key: KeyRecord) -> bool:
    return key.state is KeyState.ENABLED and key.multi_region is not None and key.multi_region.is_complete
