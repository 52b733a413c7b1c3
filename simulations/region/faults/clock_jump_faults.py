"""Makes the wall clocks of all machines, including clients, jump together. Monotonic clocks are unaffected.

This happens after a whole region was suspended, or when the time server that all machines follow is corrected. Some
jumps come with a dedicated client, which requests the same write before and after (`workload/clock_jump_steps.py`).
"""

import random
from functools import partial

import trio

from keycluster.cluster.types import SECOND
from keycluster.simulations.faults import ClockJump, Fault, FaultKind, draw_leap
from keycluster.simulations.region.faults.nemesis import Nemesis, Strike
from keycluster.simulations.workload.clock_jump_steps import LeapAhead, ask_across

CLIENT_CHANCE = 0.5
WHOLE_S_MAX = 12.0  # The time limit for the dedicated client.


def wall_leap(nemesis: Nemesis, fault: Fault, rng: random.Random) -> str | None:
    leap = draw_leap(rng, leapt_ns=nemesis.wire.leapt_ns)
    if leap is None:
        return None
    if nemesis.one_off is not None and rng.random() < CLIENT_CHANCE:
        nemesis.in_background(partial(_with_client, nemesis, fault, leap))
    else:
        _leap(nemesis, fault, leap)
    return f"by {leap.by_ns / SECOND:+.0f} s{', for a while' if leap.is_taken_back else ''}"


async def _with_client(nemesis: Nemesis, fault: Fault, leap: ClockJump) -> None:
    if nemesis.one_off is None:
        return
    name = f"l{fault.number}"

    def begin() -> bool:
        if nemesis.may_strike:
            _leap(nemesis, fault, leap)
        return nemesis.may_strike

    def break_connections() -> None:
        for node in nemesis.region.nodes:
            nemesis.attack.links.reset(name, node)

    with trio.move_on_after(WHOLE_S_MAX):
        await nemesis.one_off(name, partial(ask_across, leap=LeapAhead(begin, break_connections)))


def _leap(nemesis: Nemesis, fault: Fault, leap: ClockJump) -> None:
    wire = nemesis.wire
    wire.leapt_ns += leap.by_ns
    nemesis.took_effect(fault)

    def take_back() -> None:
        wire.leapt_ns -= leap.by_ns

    if leap.is_taken_back:
        nemesis.lasts(fault, take_back)


LEAP_STRIKES: dict[FaultKind, Strike] = {FaultKind.WALL_LEAP: wall_leap}
