"""Shows that a node's memory stops growing once its caches are full.

Every new principal adds entries to several caches, which outlive it. In `test_soak.py` they are far from full after an
hour. Here one node gets that test's sessions, users, refusals and large writes without pauses: first with the real
limits, and then with limits that are small enough to be reached early in the run.
"""

import os
from contextlib import ExitStack
from functools import partial
from itertools import islice
from pathlib import Path
from statistics import median

import pytest

from keycluster import SyncKeyClient
from tests.support.region import soak_scenarios as scenarios
from tests.support.region.dev_region import DevRegion
from tests.support.region.mixed_clients import ask_native
from tests.support.token_issuer import AUDIENCE, URL, TokenIssuer, key_set

pytestmark = pytest.mark.skipif(not os.environ.get("KEYCLUSTER_MEASURE"), reason="a measurement: KEYCLUSTER_MEASURE=1")
ROUNDS = int(os.environ.get("KEYCLUSTER_ROUNDS", "600"))
"""Each round has about 25 calls, and three new principals."""
PARTS = 10
DIVISOR = 64
GROWTH_MIB_MAX = 2.5
"""The limit on growth in the second half of the run, when malloc's free space still grows in steps of up to 2 MiB."""

NODE_WITH_DIVIDED_LIMITS = """
import functools, runpy
from keycluster.cli.common import node_process
from keycluster.cluster.authorisation import principals, stored_policies
from keycluster.cluster.store import database, log, state
from keycluster.node.operations.framework import authoriser, node_context

for module, names in (
    (database, "CACHE_KIB"),
    (log, "TAIL_BYTES_MAX"),
    (state, "DIGESTS_KEPT"),
    (node_context, "CACHE_BYTES_MAX UNREVOKED_MAX"),
    (authoriser, "VERDICT_BYTES_MAX PRINCIPALS_MAX SESSIONS_MAX CALLERS_MAX"),
    (principals, "PRINCIPALS_MAX"),
    (stored_policies.CACHE, "_bytes_max"),
):
    for name in names.split():
        setattr(module, name, getattr(module, name) // {divisor})
node_process.default_cache_bytes = lambda memory: node_context.CACHE_BYTES_MAX
for name in ("_user", "_session"):
    setattr(principals, name, functools.lru_cache(principals.PRINCIPALS_MAX)(getattr(principals, name).__wrapped__))
runpy.run_module("keycluster", run_name="__main__")
"""


def resident_mib(directory: Path, divisor: int) -> list[float]:
    """Runs the rounds, and returns the node's median resident memory in each part of the run."""
    region = DevRegion(directory, "--nodes", "1", program=("-c", NODE_WITH_DIVIDED_LIMITS.format(divisor=divisor)))
    with ExitStack() as stack:
        stack.callback(region.stop)
        client = stack.enter_context(SyncKeyClient.from_endpoints(region.start().endpoints_file, timeout=60))
        client.register_issuer(url=URL, audiences=[AUDIENCE], keys=key_set(TokenIssuer()))
        caller, [node] = scenarios.Caller(region, partial(ask_native, client)), region.nodes()
        rounds = zip(
            *(run(caller) for run in (scenarios.sessions, scenarios.users, scenarios.refusals, scenarios.large_writes)),
            strict=True,
        )
        parts = ([node.memory_bytes for _ in islice(rounds, ROUNDS // PARTS)] for _ in range(PARTS))
        return [median(part) / 2**20 for part in parts]


@pytest.mark.timeout(2 * ROUNDS)
@pytest.mark.parametrize("divisor", [1, DIVISOR], ids=["real limits", "small limits"])
def test_memory_reaches_a_plateau(tmp_path: Path, divisor: int) -> None:
    parts = resident_mib(tmp_path / "region", divisor)
    growth = parts[-1] - parts[PARTS // 2 - 1]
    print(f"\nlimits / {divisor}, MiB in each tenth:", *(f"{mib:.1f}" for mib in parts), f"second half: {growth:+.1f}")
    if divisor == DIVISOR:
        assert growth <= GROWTH_MIB_MAX
