"""`keycluster test bench --rate N`: sends a steady load to an existing region and reports its latency.

The load is open-loop: each call starts at its scheduled time, whether or not earlier ones have returned, and its
latency counts from that time. This avoids coordinated omission. A one-second stall shows in all calls that were due
during it, as it would for users, not only in the few that a closed loop has in flight.
"""

import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from operator import itemgetter
from typing import Any, Final

import trio

from keycluster import KeyClient, errors

UNDER_WAY_MAX: Final = 10_000
"""The most calls in flight. Further calls that become due are skipped and counted as failed."""
LEFT_OUT: Final = "left out: too many calls without an answer"
SHARES: Final = {"p50": 0.5, "p90": 0.9, "p99": 0.99, "p99.9": 0.999, "max": 1.0}
PLAINTEXT: Final = bytes(1_024)
KEY_DESCRIPTION: Final = "keycluster bench"
INTERVALS_MAX: Final = 120
INTERVAL_S_MIN: Final = 0.5

Call = Callable[[KeyClient], Awaitable[Any]]


@dataclass(frozen=True, slots=True)
class SteadyOptions:
    """The operation to call, and the rate and duration of the load."""

    rate: float
    """Calls per second."""
    seconds: float
    operation: str
    """One of `OPERATIONS`."""
    key: str | None
    """The key to use. If None, a key is created and finally scheduled for deletion."""
    mix: Mapping[str, int] | None = None
    """Operations and their weights, in place of `operation`."""


@dataclass
class SteadyResult:
    """The latencies and errors of the calls."""

    latencies: Counter[float] = field(default_factory=Counter)
    """A histogram of latencies in milliseconds. Rounding to three significant digits keeps it small however long the
    run is."""
    failed: Counter[str] = field(default_factory=Counter)
    """The number of failed calls, by error."""
    key_left: str = ""
    """The key that was created for the load, if it couldn't be scheduled for deletion."""

    rate: float = 0.0
    """The calls per second that were due."""
    intervals: list[SteadyResult] = field(default_factory=list)
    """The latencies again, by the interval in which their calls were due."""
    interval_seconds: float = 0.0
    generator_share: float = 0.0
    """The share of a core that this process used. Near 1, the load generator is the bottleneck."""

    def note(self, seconds: float) -> None:
        self.latencies[float(f"{seconds * 1_000:.3g}")] += 1

    @property
    def answered(self) -> int:
        return self.latencies.total()

    def percentiles(self) -> dict[str, float]:
        """Returns the latency percentiles in milliseconds. The result is empty if no call succeeded."""
        found, passed, answered = dict[str, float](), 0, self.answered
        for latency, count in sorted(self.latencies.items()):
            passed += count
            for name, share in SHARES.items():
                if passed >= share * answered:
                    found.setdefault(name, latency)
        return found


async def _encrypt(_: KeyClient, key: str) -> Call:
    return lambda client: client.encrypt(key_id=key, plaintext=PLAINTEXT)


async def _decrypt(client: KeyClient, key: str) -> Call:
    blob = (await client.encrypt(key_id=key, plaintext=PLAINTEXT)).ciphertext_blob
    return lambda client: client.decrypt(ciphertext_blob=blob)


async def _generate_data_key(_: KeyClient, key: str) -> Call:
    return lambda client: client.generate_data_key(key_id=key, key_spec="AES_256")


async def _describe_key(_: KeyClient, key: str) -> Call:
    return lambda client: client.describe_key(key_id=key)


OPERATIONS: Final = {
    "encrypt": _encrypt,
    "decrypt": _decrypt,
    "generate-data-key": _generate_data_key,
    "describe-key": _describe_key,
}


Measure = Callable[[float], Awaitable[SteadyResult]]
"""Sends the load at the given rate, and returns its result."""


async def load_steadily(clients: Sequence[KeyClient], options: SteadyOptions) -> SteadyResult:
    """Opens `clients` and sends the load through them round-robin. Errors of `KeyClient` propagate if the load can't
    start."""
    (result,) = await load_in_steps(clients, options, _once)
    return result


async def load_in_steps(
    clients: Sequence[KeyClient],
    options: SteadyOptions,
    steps: Callable[[Measure, float], Awaitable[list[SteadyResult]]],
) -> list[SteadyResult]:
    """Like `load_steadily`, but `steps` chooses the rates, given the first. The last result reports a leftover key."""
    async with AsyncExitStack() as stack:
        for client in clients:
            await stack.enter_async_context(client)
        first = clients[0]

        async def load(key: str) -> list[SteadyResult]:
            weights = options.mix or {options.operation: 1}
            calls = _interleaved([(await OPERATIONS[name](first, key), weight) for name, weight in weights.items()])
            return await steps(lambda rate: _make_calls(clients, calls, rate, options.seconds), options.rate)

        if options.key is not None:
            return await load(options.key)
        key = (await first.create_key(description=KEY_DESCRIPTION)).key_metadata.key_id
        left = key
        try:
            results = await load(key)
        finally:
            with trio.CancelScope(shield=True), suppress(errors.KmsError, errors.KeyClientError):
                await first.schedule_key_deletion(key_id=key, pending_window_in_days=7)
                left = ""
        results[-1].key_left = left
        return results


async def _once(measure: Measure, rate: float) -> list[SteadyResult]:
    return [await measure(rate)]


def _interleaved(weighted: Sequence[tuple[Call, int]]) -> list[Call]:
    """Returns each call as often as its weight says, spread evenly over the list."""
    places = [((turn + 0.5) / weight, call) for call, weight in weighted for turn in range(weight)]
    return [call for _, call in sorted(places, key=itemgetter(0))]


async def _make_calls(clients: Sequence[KeyClient], calls: Sequence[Call], rate: float, seconds: float) -> SteadyResult:
    interval = max(seconds / INTERVALS_MAX, INTERVAL_S_MIN)
    result, under_way = SteadyResult(rate=rate, interval_seconds=interval), 0
    result.intervals = [SteadyResult() for _ in range(math.ceil(seconds / interval))]

    async def make(client: KeyClient, call: Call, due: float) -> None:
        nonlocal under_way
        under_way += 1
        try:
            await call(client)
            latency = trio.current_time() - due
            result.note(latency)
            result.intervals[int((due - began) / interval)].note(latency)
        except (errors.KmsError, errors.KeyClientError) as error:
            result.failed[getattr(error, "code", type(error).__name__)] += 1
        finally:
            under_way -= 1

    began, used = trio.current_time(), time.process_time()
    async with trio.open_nursery() as nursery:
        for number in range(int(rate * seconds)):
            due = began + number / rate
            if due > trio.current_time():
                await trio.sleep_until(due)
            if under_way >= UNDER_WAY_MAX:
                result.failed[LEFT_OUT] += 1
            else:
                # Each pass through the calls shifts the clients by one, so that every client makes every kind of call.
                turn, place = divmod(number, len(calls))
                nursery.start_soon(make, clients[(turn + place) % len(clients)], calls[place], due)
    result.generator_share = (time.process_time() - used) / max(trio.current_time() - began, seconds)
    return result
