"""Checks that essential operations still work when an account exhausts its quotas or the disks fill up.

Some seeds run these checks after recovery. Shortages are created directly inside the nodes, because really opening a
thousand connections or filling a disk would dominate the time of a run.
"""

import random
from typing import Final

import trio

from keycluster.cluster.schema.limits import DESCRIPTION_CHARACTERS_MAX
from keycluster.cluster.wire import admin
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.operations import Shape
from keycluster.node.common.concurrency.quota import AccountQuota
from keycluster.node.kms.upkeep.consensus.disk_space import FLOOR_BYTES, MEASURE_EVERY_S
from keycluster.simulations.region.node import SimNode
from keycluster.simulations.region.region import SimRegion
from keycluster.simulations.region.workload import SimWorkload
from keycluster.simulations.workload.step_context import StepContext

CHECKER: Final = "scarcity"
CHANCE: Final = 0.15
KNOWN_EVERYWHERE_S: Final = MEASURE_EVERY_S + 1.0

LARGE_CHANGES: Final = 40
LARGE_TEXT: Final = "\N{KEY}" * DESCRIPTION_CHARACTERS_MAX  # Four bytes each.
ON_THEIR_WAY_S: Final = 0.005
UNANSWERED_MIN: Final = LARGE_CHANGES // 3
"""The minimum number of large writes that must still be pending when a later command completes. Usually two thirds are.
"""


async def demand_ways_out(region: SimRegion, work: SimWorkload, rng: random.Random) -> None:
    """Runs each check with probability `CHANCE`. Findings go to the region's checks."""
    if rng.random() < CHANCE:
        await _demand_operators_reserve(region, work)
    if rng.random() < CHANCE:
        await _demand_room_for_deletions(region, work)
    if rng.random() < CHANCE:
        await _demand_turn(region, work)


async def _demand_operators_reserve(region: SimRegion, work: SimWorkload) -> None:
    """Checks that an operator can deactivate an access key while the account uses its full share at every node."""
    account = work.account
    held = [(quota, _use_up(quota, account)) for node in region.up() for quota in _quotas(node)]
    done = []

    async def withdraw(step: StepContext) -> None:
        made = await step.ask(admin.CreateAccessKeyRequest(account=account))
        if isinstance(made, admin.CreateAccessKeyResponse):
            done.append(await step.ask(admin.DeactivateAccessKeyRequest(access_key_id=made.access_key_id)))

    await work.one_off("withdraws", withdraw)
    for quota, amount in held:
        if amount:
            quota.leave(account, amount)
    if not done or done[0] is None:
        region.checks.found(CHECKER, f"{account} has used up its share, and its operator can't withdraw an access key")


def _quotas(node: SimNode) -> list[AccountQuota]:
    running = node.running
    if running is None:
        return []
    server, commands = running.request_server, running.member.consensus
    return [server.native.connections._quota, server.native.in_flight, commands._under_way, commands._proposed]


def _use_up(quota: AccountQuota, account: str) -> int:
    left = max(0, quota._share - quota._held.get(account, 0) - quota._tally.elsewhere(account))
    if left:
        quota.enter(account, left)
    return left


async def _demand_turn(region: SimRegion, work: SimWorkload) -> None:
    """Checks that a command queued after many large writes of one account waits for only a few of them."""
    unanswered: list[int] = []

    async def write(step: StepContext) -> None:
        made = await step.ask(wire.CreateKeyRequest())
        if not isinstance(made, wire.CreateKeyResponse):
            return
        change = wire.UpdateKeyDescriptionRequest(key_id=made.key_metadata.key_id, description=LARGE_TEXT)
        answered: list[Shape | None] = []

        async def ask() -> None:
            answered.append(await step.ask(change))

        async with trio.open_nursery() as nursery:
            for _ in range(LARGE_CHANGES):
                nursery.start_soon(ask)
            await trio.sleep(ON_THEIR_WAY_S)
            await region.operate("CreateAccessKey", account=work.account)
            unanswered.append(LARGE_CHANGES - len(answered))

    await work.one_off("writes", write)
    if unanswered and unanswered[0] < UNANSWERED_MIN:
        region.checks.found(
            CHECKER, f"an operator's command waited for all but {unanswered[0]} of {LARGE_CHANGES} large changes"
        )


async def _demand_room_for_deletions(region: SimRegion, work: SimWorkload) -> None:
    """Checks that while the disks are nearly full, the region rejects new keys but still accepts deletions."""
    keys: list[str] = []
    went_well: list[bool] = []

    async def create(step: StepContext) -> None:
        made = await step.ask(wire.CreateKeyRequest(description="one more"))
        went_well.append(isinstance(made, wire.CreateKeyResponse))
        if isinstance(made, wire.CreateKeyResponse):
            keys.append(made.key_metadata.key_id)

    async def delete(step: StepContext) -> None:
        went_well.append(await step.ask(wire.ScheduleKeyDeletionRequest(key_id=keys[0])) is not None)

    await work.one_off("before-full", create)
    roomy = [node for node in region.up() if node.disk.bytes_max is None]
    for node in roomy:
        node.disk.bytes_max = node.disk.bytes_used() + FLOOR_BYTES // 2
    await trio.sleep(KNOWN_EVERYWHERE_S)
    await work.one_off("nearly-full", create)
    if keys:
        await work.one_off("makes-room", delete)
    for node in roomy:
        node.disk.bytes_max = None
    await trio.sleep(KNOWN_EVERYWHERE_S)
    await work.one_off("after-full", create)
    if went_well != [True, False, True, True]:
        region.checks.found(CHECKER, f"a key made, one more with nearly full disks, one deleted, one made: {went_well}")
