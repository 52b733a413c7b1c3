"""Injects a schedule of faults into two linked regions. Each region has the region simulator's nemesis.

Random times rarely fall between two steps of replication, which are milliseconds apart. So half of the crashes and link
cuts wait for the next write to a key.
"""

import random
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final

import trio

from keycluster.cluster.schema.multi_region.records import is_primary
from keycluster.cluster.types import MILLISECOND, SECOND
from keycluster.cluster.wire.errors import KmsError
from keycluster.simulations.faults import SHAPES, Fault, FaultKind, draw_schedule
from keycluster.simulations.linked.pair import RegionPair, client_name
from keycluster.simulations.linked.watch import KeyWatch
from keycluster.simulations.region.faults.link_faults import LinkName
from keycluster.simulations.region.faults.nemesis import Nemesis, Strike
from keycluster.simulations.region.faults.network_faults import NETWORK_STRIKES
from keycluster.simulations.region.faults.node_faults import NODE_STRIKES
from keycluster.simulations.region.region import TOO_LATE
from keycluster.simulations.trace import Trace

REGION_STRIKES: Final[dict[FaultKind, Strike]] = {
    kind: strike for kind, strike in {**NETWORK_STRIKES, **NODE_STRIKES}.items() if kind is not FaultKind.UPGRADE
}
SUPPORTED: Final = tuple(
    kind for kind in FaultKind if kind in (*REGION_STRIKES, FaultKind.LINK_CUT, FaultKind.FORCED_PROMOTION)
)

GAP_SCALE: Final = 4.0  # Replication needs both regions up, so it makes no progress under more faults.
GAPS_NS: Final = {FaultKind.LINK_CUT: 6 * SECOND, FaultKind.CRASH: 5 * SECOND, FaultKind.FORCED_PROMOTION: 10 * SECOND}
"""The mean time between the faults that are added to the region simulator's schedule."""
FORCED_CHANCE: Final = 0.3  # Chance that a seed has forced promotions.
AT_WRITE_CHANCE: Final = 0.5
AFTER_WRITE_NS_MAX: Final = 80 * MILLISECOND  # A round trip between the regions.
ONE_WAY_CHANCE: Final = 0.4
RESET_CHANCE: Final = 0.5  # Otherwise messages that were sent during a cut may arrive after it.


def draw_faults(seed: int, *, time_ns: int, kinds: Collection[FaultKind]) -> tuple[Fault, ...]:
    """Returns a seed's faults in time order. Unlike other kinds, link cuts and crashes are drawn in every seed."""
    usual = [kind for kind in kinds if kind in REGION_STRIKES]
    faults = list(draw_schedule(seed, time_ns=time_ns, kinds=usual, gap_scale=GAP_SCALE))
    for kind, gap_ns in GAPS_NS.items():
        rng, shape = random.Random(f"{kind}/{seed}"), SHAPES[kind]
        if kind not in kinds or (kind is FaultKind.FORCED_PROMOTION and rng.random() >= FORCED_CHANCE):
            continue
        for _ in range(-(-time_ns // gap_ns)):
            for_ns = rng.randint(shape.shortest_ns, shape.longest_ns)
            faults.append(Fault(0, rng.randrange(time_ns), kind, for_ns, rng.random(), rng.getrandbits(48)))
    faults.sort(key=lambda fault: fault.at_ns)
    return tuple(replace(fault, number=number) for number, fault in enumerate(faults))


class LinkedNemesis:
    """The fault injector of one run. It adds the keys that it promotes by force to `forced`."""

    def __init__(self, pair: RegionPair, watch: KeyWatch, *, forced: set[str], trace: Trace) -> None:
        self._pair = pair
        self._watch = watch
        self._forced = forced
        self._postponed: set[int] = set()
        strikes: dict[FaultKind, Strike] = {
            **REGION_STRIKES,
            FaultKind.CRASH: partial(self._often_at_write, REGION_STRIKES[FaultKind.CRASH]),
            FaultKind.LINK_CUT: partial(self._often_at_write, self._cut),
            FaultKind.FORCED_PROMOTION: self._promote,
        }
        self.nemeses = [Nemesis(region, strikes=strikes, trace=trace) for region in pair.regions]
        self.attack = self.nemeses[-1].attack  # The network reports its effects only to the newest.
        for nemesis in self.nemeses:
            nemesis.attack, nemesis.clients = self.attack, [client_name(nemesis.region)]

    async def run(self, faults: Sequence[Fault], *, time_ns: int) -> None:
        """Injects the faults over the next `time_ns`. A fault's seed determines its region."""
        async with trio.open_nursery() as nursery:
            for number, nemesis in enumerate(self.nemeses):
                own = [fault for fault in faults if fault.seed % len(self.nemeses) == number]
                nursery.start_soon(partial(nemesis.run, own, time_ns=time_ns))

    def _often_at_write(self, strike: Strike, nemesis: Nemesis, fault: Fault, rng: random.Random) -> str | None:
        timing = random.Random(f"timing/{fault.seed}")
        if fault.number in self._postponed or timing.random() >= AT_WRITE_CHANCE:
            return strike(nemesis, fault, rng)
        self._postponed.add(fault.number)
        delay_ns = timing.choice((0, timing.randrange(AFTER_WRITE_NS_MAX)))
        self._watch.at_next_write(partial(nemesis.wire.after, delay_ns, nemesis.strike, fault))
        return None

    def _cut(self, nemesis: Nemesis, fault: Fault, rng: random.Random) -> str:
        is_one_way = rng.random() < ONE_WAY_CHANCE
        links = self._pair.links_from(nemesis.region) if is_one_way else self._pair.all_links()
        self.attack.cut(fault.number, links, partial(nemesis.took_effect, fault))
        nemesis.lasts(fault, partial(self._heal, fault, links if rng.random() < RESET_CHANCE else []))
        return f"from {nemesis.region.site.region}" if is_one_way else "both ways"

    def _heal(self, fault: Fault, reset: Sequence[LinkName]) -> None:
        for link in reset:
            self.attack.links.reset(*link)
        self.attack.heal(fault.number)

    def _promote(self, nemesis: Nemesis, fault: Fault, rng: random.Random) -> str | None:
        """Cuts the link, and promotes a replica as if the other region were gone. Clients keep using both regions."""
        region = nemesis.region
        replicas = [key.key_id for key in self._watch.keys[region.site.region].values() if not is_primary(key)]
        if not replicas:
            return None
        key_id = rng.choice(replicas)

        async def promote() -> None:
            await trio.sleep(fault.strength * fault.for_ns / SECOND / 2)
            self._forced.add(key_id)
            with suppress(KmsError, *TOO_LATE):
                await region.operate("PromoteReplica", key_id=key_id)
                nemesis.took_effect(fault)

        self.attack.cut(fault.number, self._pair.all_links(), lambda: None)
        nemesis.lasts(fault, partial(self._heal, fault, self._pair.all_links()))
        nemesis.in_background(promote)
        return f"{key_id} in {region.site.region}"
