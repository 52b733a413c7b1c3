"""Checks that memory, open files and spool size stay flat under a mix of all operations. `SOAK_SECONDS=3600` runs it.

A region of three nodes with two request servers each gets all KMS operations, common IAM and STS operations and
refused calls, over TLS, at both APIs, on kept and new connections. A linked region and two HSM nodes serve the
operations that need them, and are checked too. `SOAK_RATE` is the number of calls a second. Operators' commands and
searches of the audit trail aren't in the mix.

The first quarter of the run is a warm-up: caches fill, and sessions and the remembered outcomes of writes start to
expire. The growth over the other three quarters must be within `GROWTH_MAX`, for each process and each spool. The
limits are meant for an hour, so a run of a few minutes may miss them. The caches of principals take far longer to
fill; `test_memory_plateau.py` shows their bound. Calls that fail after their retries, as they may on a busy
machine, are counted by error code.
"""

import os
import threading
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import pairwise
from math import inf
from pathlib import Path
from random import Random
from statistics import median
from typing import Any

import psutil
import pytest
import trio

from keycluster import KeyClient, SyncKeyClient
from keycluster.node.kms.request_server import AUDIT_FOLDER
from tests.support.region import soak_scenarios as scenarios
from tests.support.region.dev_region import REGION, DevRegion
from tests.support.region.done_work import LINKED
from tests.support.region.mixed_clients import CALL_ERRORS, Counts, MixedClients, error_code, mixed_clients
from tests.support.region.modelled_errors import MODEL
from tests.support.token_issuer import AUDIENCE, URL, TokenIssuer, key_set
from tests.support.usual_requests import Members

SECONDS = float(os.environ.get("SOAK_SECONDS", "0"))
RATE = float(os.environ.get("SOAK_RATE", "200"))
SAMPLE_S = 3.0  # Not a divisor of the spool's delivery interval, so that the samples cover its whole cycle.
TABLE_ROWS = 20
LASTING_PROCESSES = 14  # Two on each of six nodes, and two HSM nodes.

MEMORY, FILES, SPOOL, PROCESSES = "MiB resident", "open files", "MiB in the spool", "processes"
NODE_MEMORY, NODE_FILES = f"{MEMORY}, node", f"{FILES}, node"
"""Sums over a node's processes. They have no limit, because they jump whenever a helper process packs audit records."""
GROWTH_MAX = {MEMORY: 8.0, FILES: 8.0, SPOOL: 4.0, PROCESSES: 3.0}
"""At the default rate a request server gets about 90,000 calls in 45 minutes, so a leak of 100 bytes a call shows."""
FAILED_SHARE_MAX = 0.001
RATE_SHARE_MIN = 0.5
"""A run that reached less of its rate has shown too little."""

SHARES = {
    scenarios.cryptography: 0.02,
    scenarios.reads: 0.015,
    scenarios.refusals: 0.01,
    scenarios.administration: 0.005,
    scenarios.large_writes: 0.0075,
    scenarios.imported_material: 0.001,
    scenarios.users: 0.003,
    scenarios.sessions: 0.002,
    scenarios.multi_region_keys: 0.002,
    scenarios.custom_key_store: 0.005,
}
"""Each scenario's share of the calls. The rest are batches of Encrypt and Decrypt, which cost little CPU time."""
BATCH = 64
BATCHES_PER_CLIENT = 30
"""A connection stays with one request server, so the batches reconnect to reach them all."""

Series = dict[tuple[str, str], list[tuple[float, float]]]
"""The times and values of the samples, by quantity and by process or node."""

pytestmark = pytest.mark.skipif(not SECONDS, reason="a measurement: SOAK_SECONDS=3600")


class Stopped(Exception):
    """Ends a scenario when the run is over."""


class Load:
    def __init__(self, region: DevRegion, clients: MixedClients) -> None:
        self._region, self._clients = region, clients
        self.stop = threading.Event()
        self.succeeded, self.failed = Counts(), Counts()

    def run_scenario(self, scenario: scenarios.Scenario) -> None:
        ways, random = list(self._clients.ways.values()), Random(scenario.__name__)
        interval, due = 1 / (RATE * SHARES[scenario]), 0.0

        def ask(operation: str, **members: Any) -> Members:
            nonlocal due
            if self.stop.wait(max(0.0, due - time.monotonic())):
                raise Stopped
            due = time.monotonic() + interval
            response = random.choice(ways)(operation, **members)
            self.succeeded.add(operation)
            return response

        with suppress(Stopped):
            while True:
                try:
                    for _ in scenario(scenarios.SoakCaller(self._region, ask)):
                        pass
                except (*CALL_ERRORS, TimeoutError) as error:
                    self.failed.add(f"{error_code(error)} in {scenario.__name__}")

    async def run_batches(self, key: str) -> None:
        nodes = [node.id for node in self._region.nodes()]
        interval = 2 * BATCH / (RATE * (1 - sum(SHARES.values())))

        async def round_trip(client: KeyClient, node: str) -> None:
            plaintext, context = os.urandom(1_024), {"request": os.urandom(16).hex()}
            try:
                encrypted = await client.at(node).encrypt(key_id=key, plaintext=plaintext, encryption_context=context)
                self.succeeded.add("Encrypt")
                blob = encrypted.ciphertext_blob
                decrypted = await client.at(node).decrypt(ciphertext_blob=blob, encryption_context=context)
                self.succeeded.add("Decrypt")
                assert decrypted.plaintext == plaintext
            except CALL_ERRORS as error:
                self.failed.add(f"{error_code(error)} in batches")

        while not self.stop.is_set():
            try:
                async with KeyClient.from_endpoints(self._region.endpoints_file) as client:
                    for number in range(BATCHES_PER_CLIENT):
                        if self.stop.is_set():
                            return
                        async with trio.open_nursery() as nursery:
                            nursery.start_soon(trio.sleep, interval)
                            for _ in range(BATCH):
                                nursery.start_soon(round_trip, client, nodes[number % len(nodes)])
            except CALL_ERRORS as error:
                self.failed.add(f"{error_code(error)} in batches")
                await trio.sleep(interval)


class Sampler:
    """Samples each node's processes, including the helper processes that live for a moment."""

    def __init__(self, region: DevRegion) -> None:
        self.series: Series = defaultdict(list)
        self.nodes = {f"hsm{number}": psutil.Process(pid) for number, pid in enumerate(region.hsms(), 1)}
        self._spools: dict[str, Path] = {}
        for name, prefix in ((LINKED, "linked "), (REGION, "")):
            for node in region.nodes(name):
                self.nodes[prefix + node.id] = psutil.Process(node.pid)
                self._spools[prefix + node.id] = region.node_folder(node.id, name) / "data" / AUDIT_FOLDER

    def sample(self, now: float) -> None:
        for name, main in self.nodes.items():
            totals = {NODE_MEMORY: 0.0, NODE_FILES: 0.0, PROCESSES: 0.0}
            for process in (main, *main.children(recursive=True)):
                with suppress(psutil.NoSuchProcess):
                    memory, files = process.memory_info().rss / 2**20, process.num_fds()
                    label = f"{name}, pid {process.pid}"
                    self.series[MEMORY, label].append((now, memory))
                    self.series[FILES, label].append((now, files))
                    totals[NODE_MEMORY] += memory
                    totals[NODE_FILES] += files
                    totals[PROCESSES] += 1
            if name in self._spools:
                totals[SPOOL] = _bytes_in(self._spools[name]) / 2**20
            for quantity, total in totals.items():
                self.series[quantity, name].append((now, total))

    def lasting_processes(self) -> int:
        """Returns the number of processes that are in every sample."""
        lengths = [len(samples) for (quantity, _), samples in self.series.items() if quantity == MEMORY]
        return lengths.count(max(lengths))

    def cpu_seconds(self) -> float:
        """Returns the CPU time that the nodes, their exited helpers and the load have used."""
        total = time.process_time()
        for main in self.nodes.values():
            for process in (main, *main.children(recursive=True)):
                with suppress(psutil.NoSuchProcess):
                    total += sum(process.cpu_times()[:4])
        return total


def _bytes_in(directory: Path) -> int:
    total = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with suppress(FileNotFoundError):
                total += Path(parent, name).stat().st_size
    return total


def medians(samples: list[tuple[float, float]], *bounds: float) -> list[float] | None:
    """Returns the median between each pair of consecutive times, or None if some period has no sample."""
    periods = [[value for at, value in samples if start <= at < end] for start, end in pairwise(bounds)]
    return [median(period) for period in periods] if all(periods) else None


def print_row(sampler: Sampler, load: Load, names: list[str], since: float, now: float) -> None:
    def cells(quantity: str, digits: int) -> str:
        values = (median(value for at, value in sampler.series[quantity, name] if at >= since) for name in names)
        return "".join(f"{value:>7.{digits}f}" for value in values)

    calls, failed = load.succeeded.read().total(), load.failed.read().total()
    print(
        f"{now:>7.0f}{calls:>10,}{failed:>7} {cells(NODE_MEMORY, 1)} {cells(NODE_FILES, 0)} {cells(SPOOL, 2)}",
        flush=True,
    )


def print_trends(series: Series) -> list[str]:
    """Prints the median of each quarter, and returns the series that grew too much.

    The medians of the second and fourth quarter are half a run apart, so 1.5 times their difference is the growth over
    three quarters. Medians ignore short-lived helper processes and the spool's cycle.
    """
    growing = []
    print(f"\n{'median of quarter':<44}{1:>8}{2:>8}{3:>8}{4:>8}{'growth':>8}")
    for (quantity, name), samples in sorted(series.items()):
        quarters = medians(samples, *(SECONDS * number / 4 for number in range(5)))
        if quarters is None:  # A short-lived process, which counts in its node's sums.
            continue
        growth = 1.5 * (quarters[3] - quarters[1])
        row = "".join(f"{value:>8.1f}" for value in quarters)
        print(f"{quantity:<20}{name:<24}{row}{growth:>+8.1f}")
        if growth > GROWTH_MAX.get(quantity, inf):
            growing.append(f"{quantity}: {name}")
    return growing


@pytest.mark.timeout(SECONDS + 600)
def test_resources_stay_flat(tmp_path: Path) -> None:
    options = ("--tls", "--processes", "2", "--hsm", "2", "--regions", f"{REGION},{LINKED}")
    region = DevRegion(tmp_path / "region", *options)
    try:
        soak(region.start())
    finally:
        region.stop()


def soak(region: DevRegion) -> None:
    with (
        SyncKeyClient.from_endpoints(region.endpoints_file, timeout=60) as operator,
        mixed_clients(region) as clients,
        ThreadPoolExecutor(len(SHARES) + 1) as pool,
    ):
        operator.register_issuer(url=URL, audiences=[AUDIENCE], keys=key_set(TokenIssuer()))
        key, term = operator.create_key().key_metadata.key_id, operator.node_status().term
        load, sampler, names = Load(region, clients), Sampler(region), [node.id for node in region.nodes()]
        titles = "".join(f" {quantity:>{7 * len(names)}}" for quantity in (MEMORY, FILES, SPOOL))
        nodes = 3 * (" " + "".join(f"{name:>7}" for name in names))
        print(f"\n{'':>24}{titles}\n{'seconds':>7}{'calls':>10}{'failed':>7}{nodes}", flush=True)
        began, cpu_seconds, printed = time.monotonic(), sampler.cpu_seconds(), 0.0
        workers = [pool.submit(load.run_scenario, scenario) for scenario in SHARES]
        workers.append(pool.submit(trio.run, load.run_batches, key))
        try:
            while (now := time.monotonic() - began) < SECONDS and not any(worker.done() for worker in workers):
                sampler.sample(now)
                if now - printed >= SECONDS / TABLE_ROWS:
                    print_row(sampler, load, names, printed, now)
                    printed = now
                time.sleep(SAMPLE_S)
            cores = (sampler.cpu_seconds() - cpu_seconds) / now
        finally:
            load.stop.set()
        for worker in workers:
            worker.result()
        elections = operator.node_status().term - term
    growing = print_trends(sampler.series)
    succeeded, failed = load.succeeded.read(), load.failed.read()
    missing = set(MODEL.operation_names) - set(succeeded)
    print(f"\n{succeeded.total():,} calls succeeded, {succeeded.total() / SECONDS:.0f} a second, on {cores:.2f} cores")
    print(f"by operation: {dict(succeeded.most_common())}\nKMS operations that never succeeded: {sorted(missing)}")
    print(f"failed: {dict(failed)}\nfailed attempts of boto3: {dict(clients.retried.read())}\nelections: {elections}")
    assert growing == []
    assert sampler.lasting_processes() >= LASTING_PROCESSES, "a restart hides a process's growth"
    assert missing == set()
    assert failed.total() <= FAILED_SHARE_MAX * succeeded.total()
    assert succeeded.total() >= RATE_SHARE_MIN * RATE * SECONDS
