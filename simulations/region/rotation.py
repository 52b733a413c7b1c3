"""Rotates domain keys and CAs during the faults, and checks after recovery that all rotations have completed.

Removals and the passing of months also create new generations. Clients keep the CA that the region was founded with.
"""

import random
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

import trio

from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.clock import load_clock
from keycluster.cluster.schema.region.members import MemberState, load_members
from keycluster.cluster.schema.region.rotation import load_authority, load_generations, load_rotation
from keycluster.cluster.state_machine.sealed_rows import sealed_rows
from keycluster.cluster.wire.errors import KmsError
from keycluster.node.common.identity.pki import AuthorityName, is_issued_by
from keycluster.node.common.seals.sealing import open_secrets
from keycluster.node.common.seals.source import open_seal
from keycluster.node.kms.upkeep.rotation.steps import ACTIVE_NS, RETIRING_NS
from keycluster.simulations.region.node import SimNode
from keycluster.simulations.region.region import TOO_LATE, SimRegion

CHECKER: Final = "rotation"
CHANCE: Final = 0.3
PAUSE_S: Final = 0.1, 4.0
"""The range of the pause between two requests. It is so short that generations pile up and are retired during the
faults."""
NEW_KEYS_MAX: Final = 3
"""The most CA renewals that also replace the CA's key. A client that missed many more of them would no longer trust any
node."""
DONE_S_MAX: Final = 30.0
LOOK_AGAIN_S: Final = 0.5


async def keep_rotating(region: SimRegion, rng: random.Random) -> None:
    """Requests rotations until cancelled. In most runs it returns immediately instead."""
    if rng.random() >= CHANCE:
        return
    renewals = [True] * rng.randint(0, NEW_KEYS_MAX) + [False]
    rng.shuffle(renewals)
    while True:
        await trio.sleep(rng.uniform(*PAUSE_S))
        with suppress(KmsError, *TOO_LATE):
            if renewals and rng.random() < CHANCE:
                await region.operate("RenewAuthorities", new_keys=renewals.pop())
            else:
                await region.operate("RotateDomainKey")


async def demand_rotated(region: SimRegion) -> None:
    """Checks after recovery that all rotations complete. Findings go to the region's checks."""
    left = None
    with trio.move_on_after(DONE_S_MAX):
        while left := next(_unfinished(region), None):  # noqa: ASYNC110  # No event signals this, so poll.
            await trio.sleep(LOOK_AGAIN_S)
    if left:
        region.checks.found(CHECKER, f"all is well, and {left}")


def _unfinished(region: SimRegion) -> Iterator[str]:
    view = region.view()
    clock = None if view is None else load_clock(view)
    if view is None or clock is None:
        return
    rotation, generations = load_rotation(view), load_generations(view)
    active = generations[-1]
    if rotation.generation_due or rotation.renewal_due or rotation.resealed is not None:
        yield "a rotation doesn't end"
    if clock.time - active.created > ACTIVE_NS:
        yield f"domain key {active.number} is active beyond its time"
    if len(generations) > 1 and clock.time - active.created > RETIRING_NS:
        yield f"domain key {generations[0].number} isn't retired"
    for row in sealed_rows(view):
        if row.outdated(active.number):
            yield f"a row of {row.table.name} has a secret that isn't under domain key {active.number}"
    for node in region.serving():
        yield from _unfinished_at(node, region, view)


def _unfinished_at(node: SimNode, region: SimRegion, view: StateReader) -> Iterator[str]:
    if node.running is None:
        return
    config, member, in_use = node.config, node.running.member, [one.number for one in load_generations(view)]
    seal = open_seal(config, disk=node.disk)
    held = dict(open_secrets(seal, region=config.region, node=node.name, data=config.data, disk=node.disk).generations)
    if list(held) != in_use:
        yield f"{node.name} keeps domain keys {list(held)} where {in_use} are in use"
    if (member.stores.state.view.generation, member.stores.log.generations[-1]) != (in_use[-1], in_use[-1]):
        yield f"the stores of {node.name} aren't under domain key {in_use[-1]}"
    for other in load_members(view):
        if other.state is MemberState.REMOVED and held[in_use[-1]] in region.checks.secrecy.ever_held.get(
            other.node, ()
        ):
            yield f"{other.node} was removed, and has the active domain key"
    secrets = member.secrets()
    for name, shown in (
        (AuthorityName.PEER, secrets.peer_certificate),
        (AuthorityName.CLIENT, secrets.native_certificate),
    ):
        authority = load_authority(view, name)
        if authority is not None and not is_issued_by(shown, authority.certificate):
            yield f"{node.name} shows a certificate of a replaced {name} authority"
