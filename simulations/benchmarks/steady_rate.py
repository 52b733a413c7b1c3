"""`keycluster bench --rate N`: sends a steady load to an existing region and reports its latency.

The load is open-loop: each call starts at its scheduled time, whether or not earlier ones have returned, and its
latency counts from that time. This avoids coordinated omission. A one-second stall shows in all calls that were due
during it, as it would for users, not only in the few that a closed loop has in flight.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from typing import Any, Final

import trio

from keycluster import KeyClient, errors

UNDER_WAY_MAX: Final = 10_000
"""The most calls in flight. Further calls that become due are skipped and counted as failed."""
LEFT_OUT: Final = "left out: too many calls without an answer"
SHARES: Final = {"p50": 0.5, "p90": 0.9, "p99": 0.99, "p99.9": 0.999, "max": 1.0}
PLAINTEXT: Final = bytes(1_024)
KEY_DESCRIPTION: Final = "keycluster bench"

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


async def load_steadily(clients: Sequence[KeyClient], options: SteadyOptions) -> SteadyResult:
    """Opens `clients` and sends the load through them round-robin. Errors of `KeyClient` propagate if the load can't
    start."""
    async with AsyncExitStack() as stack:
        for client in clients:
            await stack.enter_async_context(client)
        first = clients[0]
        if options.key is not None:
            return await _make_calls(clients, await OPERATIONS[options.operation](first, options.key), options)
        key = (await first.create_key(description=KEY_DESCRIPTION)).key_metadata.key_id
        left = key
        try:
            result = await _make_calls(clients, await OPERATIONS[options.operation](first, key), options)
        finally:
            with trio.CancelScope(shield=True), suppress(errors.KmsError, errors.KeyClientError):
                await first.schedule_key_deletion(key_id=key, pending_window_in_days=7)
                left = ""
        result.key_left = left
        return result


async def _make_calls(clients: Sequence[KeyClient], call: Call, options: SteadyOptions) -> SteadyResult:
    result, under_way = SteadyResult(), 0

    async def make(client: KeyClient, due: float) -> None:
        nonlocal under_way
        under_way += 1
        try:
            await call(client)
            result.note(trio.current_time() - due)
        except (errors.KmsError, errors.KeyClientError) as error:
            result.failed[getattr(error, "code", type(error).__name__)] += 1
        finally:
            under_way -= 1

    async with trio.open_nursery() as nursery:
        began = trio.current_time()
        for number in range(int(options.rate * options.seconds)):
            due = began + number / options.rate
            if due > trio.current_time():
                await trio.sleep_until(due)
            if under_way >= UNDER_WAY_MAX:
                result.failed[LEFT_OUT] += 1
            else:
                nursery.start_soon(make, clients[number % len(clients)], due)
    return result
