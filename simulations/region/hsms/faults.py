"""Faults of a tenant's HSM nodes during the region's fault phase: crashes, kills, pauses, and the loss of one node.

They use their own seed, so they don't change the region's faults. Cuts and bad links affect HSM nodes like any others
(`faults/network_faults.py`).
"""

import random
from typing import Final

import trio

from keycluster.simulations.region.hsms.cluster import TenantCluster
from keycluster.simulations.region.hsms.machine import SimHsm

WELL_S: Final = (0.5, 4.0)
AWAY_S: Final = (0.05, 3.0)
"""The ranges of the time between two faults and of a fault's duration."""
LOST_CHANCE: Final = 0.15


async def have_troubles(cluster: TenantCluster, rng: random.Random) -> None:
    """Injects faults at random intervals until cancelled. A member may fail while another is down.

    At most one member is lost. It stays away until the officer replaces it (`TenantCluster.recover`).
    """
    async with trio.open_nursery() as nursery:
        while True:
            await trio.sleep(rng.uniform(*WELL_S))
            hsm = rng.choice(cluster.hsms)
            away_s = rng.uniform(*AWAY_S)
            if rng.random() < LOST_CHANCE and not any(one.is_lost for one in cluster.hsms):
                hsm.lose()
            elif not hsm.is_up or hsm.is_paused:
                continue
            else:
                rng.choice((hsm.crash, hsm.crash, hsm.kill, hsm.pause))()
                nursery.start_soon(_return, hsm, away_s)


async def _return(hsm: SimHsm, after_s: float) -> None:
    await trio.sleep(after_s)
    hsm.resume()
    hsm.start()
