"""Measures the cost of keys in a custom key store, relative to the region's own keys and to calling the token directly.

One KMS node and two HSM nodes run as `keycluster dev` starts them, but with SoftHSM2 if it is installed.

python -m keycluster.simulations.benchmarks.store_bench --seconds 2 --rounds 3
"""

import argparse
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

import trio

from keycluster import KeyClient
from keycluster.node.hsm.token.interface import TokenKind
from keycluster.simulations.benchmarks.bare_token import IN_FLIGHT
from keycluster.simulations.benchmarks.light import Load, count_frame_replies, drive
from keycluster.simulations.benchmarks.processes import Region, prefer_softhsm, processor_seconds, region
from keycluster.simulations.benchmarks.ready_made import PLAINTEXT, logged_in, native_unit

BARE_TOKEN: Final = "keycluster.simulations.benchmarks.bare_token"  # noqa: S105
SETTLE_S: Final = 1.0
"""The time that the KMS node needs to use an HSM again after it is back."""


@dataclass(frozen=True, slots=True)
class StoreRow:
    """Compares a measurement with its baseline: both medians, and the median ratio of back-to-back runs."""

    what: str
    yardstick: float
    measured: float
    ratio: float
    aim: float | None
    is_most: bool = False
    """Whether `aim` is an upper bound on the ratio rather than a lower one."""


@dataclass(frozen=True, slots=True)
class StoreCost:
    token: str
    rows: tuple[StoreRow, ...]
    longest_when_stopped_ms: float
    """The longest call with a store key while the node's preferred HSM was paused."""
    longest_when_killed_ms: float


@dataclass(frozen=True, slots=True)
class _Keys:
    own: str
    in_store: str


def measure_store(*, seconds: float, rounds: int, tell: Callable[[str], None]) -> dict[str, Any]:
    """Starts the nodes and runs the measurements."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="keycluster-bench-")))
        prefer_softhsm(folder)
        one = stack.enter_context(region(folder, nodes=1, hsms=2))
        hsms = one.endpoints()["hsm"]["nodes"]
        keys = trio.run(_new_keys, one)
        rows = []
        if hsms[0]["token"] == TokenKind.PKCS11:
            tell("Encrypt in a custom key store, beside its token")
            measured = [(_bare_rates(one, seconds), _load(one, keys.in_store, seconds).rate) for _ in range(rounds)]
            what = f"Encrypt/s in a store, {IN_FLIGHT} in flight, to"
            rows.append(_row(f"{what} its token's", [(bare["token"], rate) for bare, rate in measured], aim=0.2))
            rows.append(_row(f"{what} its module's", [(bare["module"], rate) for bare, rate in measured]))
        tell("processor time of the KMS node")
        pairs = [
            (_load(one, keys.own, seconds).node_us, _load(one, keys.in_store, seconds).node_us) for _ in range(rounds)
        ]
        rows.append(_row("the KMS node's µs for a store key's call, to an own key's", pairs, aim=2.5, is_most=True))
        tell("own keys while an HSM hangs")
        pairs = [_beside_a_hanging_hsm(one, keys, hsms[0]["pid"], seconds) for _ in range(rounds)]
        rows.append(_row("own keys' Encrypt/s while an HSM hangs, to while none does", pairs, aim=0.8))
        tell("the longest call when an HSM is stopped, and when it is killed")
        stopped = trio.run(_longest_ms, one, keys.in_store, partial(_paused, hsms[0]["pid"]), seconds)
        killed = trio.run(_longest_ms, one, keys.in_store, partial(_killed, hsms[0]["pid"]), seconds)
    return asdict(StoreCost(hsms[0]["token"], tuple(rows), stopped, killed))


def _row(what: str, pairs: list[tuple[float, float]], *, aim: float | None = None, is_most: bool = False) -> StoreRow:
    return StoreRow(
        what,
        statistics.median(first for first, _ in pairs),
        statistics.median(second for _, second in pairs),
        statistics.median(second / first for first, second in pairs),
        aim,
        is_most,
    )


async def _new_keys(one: Region) -> _Keys:
    store = one.endpoints()["hsm"]["custom_key_store_id"]
    async with KeyClient.from_endpoints(one.endpoints_file) as client:
        own = await client.create_key()
        in_store = await client.create_key(origin="AWS_CLOUDHSM", custom_key_store_id=store)
    return _Keys(own.key_metadata.key_id, in_store.key_metadata.key_id)


def _bare_rates(one: Region, seconds: float) -> dict[str, float]:
    """Returns the baseline rates of the token and of its module."""
    config = one.folder / "hsm" / "hsm1" / "node.toml"
    command = [sys.executable, "-m", BARE_TOKEN, str(config), "--seconds", str(seconds)]
    done = subprocess.run(command, check=True, capture_output=True, text=True)  # noqa: S603  # Runs our own command.
    rates: dict[str, float] = json.loads(done.stdout)
    return rates


@dataclass(frozen=True, slots=True)
class _Loaded:
    rate: float
    node_us: float
    """The KMS node's CPU time per call."""


def _load(one: Region, key: str, seconds: float) -> _Loaded:
    """Encrypts 1 KiB with 16 requests in flight on one connection."""
    endpoints, node = one.endpoints(), one.first_node()
    unit = native_unit("Encrypt", key)
    load = Load(unit, count_frame_replies, in_flight=IN_FLIGHT, seconds=seconds, warm_up_seconds=0.0)
    connection = logged_in(node["native"], endpoints["access_key_id"], endpoints["secret_access_key"])
    before = processor_seconds(node["pid"])
    rate = drive(load, [connection])
    return _Loaded(rate, (processor_seconds(node["pid"]) - before) / (rate * seconds) * 1e6)


# HSM failures.


def _beside_a_hanging_hsm(one: Region, keys: _Keys, hsm: int, seconds: float) -> tuple[float, float]:
    """Returns the rate with the region's own keys while other calls use the store: first with both HSMs working, then
    with one hanging."""

    async def rate() -> float:
        async with KeyClient.from_endpoints(one.endpoints_file) as client, trio.open_nursery() as nursery:
            for _ in range(IN_FLIGHT):
                nursery.start_soon(_use_forever, client, keys.in_store, [])
            loaded = await trio.to_thread.run_sync(_load, one, keys.own, seconds)
            nursery.cancel_scope.cancel()
        return loaded.rate

    without = trio.run(rate)
    with _paused(hsm):
        hanging = trio.run(rate)
    trio.run(trio.sleep, SETTLE_S)
    return without, hanging


async def _longest_ms(one: Region, key: str, fault: Callable[[], Any], seconds: float) -> float:
    times: list[float] = []
    async with KeyClient.from_endpoints(one.endpoints_file) as client, trio.open_nursery() as nursery:
        for _ in range(IN_FLIGHT):
            nursery.start_soon(_use_forever, client, key, times)
        await trio.sleep(seconds / 2)
        times.clear()
        with fault():
            await trio.sleep(seconds + SETTLE_S)
        nursery.cancel_scope.cancel()
    return max(times) * 1_000


async def _use_forever(client: KeyClient, key: str, times: list[float]) -> None:
    while True:
        began = trio.current_time()
        await client.encrypt(key_id=key, plaintext=PLAINTEXT)
        times.append(trio.current_time() - began)


@contextmanager
def _paused(hsm: int) -> Iterator[None]:
    os.kill(hsm, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(hsm, signal.SIGCONT)


@contextmanager
def _killed(hsm: int) -> Iterator[None]:
    os.kill(hsm, signal.SIGKILL)
    yield


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=2.0)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    measured = measure_store(seconds=options.seconds, rounds=options.rounds, tell=lambda text: print(f"… {text}"))
    print(json.dumps(measured, indent=2, ensure_ascii=False))


if __name__ == "__main__":
    main()
