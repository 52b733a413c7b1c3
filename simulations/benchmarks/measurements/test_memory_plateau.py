"""Shows that a node's memory almost stops growing once its caches are full.

Every new principal adds entries to several caches, which outlive it. In `test_soak.py` they are far from full after an
hour. Here one node gets that test's sessions, users, refusals and large writes without pauses: first with the real
limits, and then with limits that are small enough to be reached early in the run. A node of a linked region gets the
same two runs with multi-Region writes, because the soak has too few to fill its caches of pages and log entries.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import islice
from pathlib import Path
from statistics import median

import pytest

from keycluster import SyncKeyClient
from tests.support.region import soak_scenarios as scenarios
from tests.support.region.dev_region import REGION, DevRegion
from tests.support.region.done_work import LINKED
from tests.support.region.mixed_clients import ask_native
from tests.support.token_issuer import AUDIENCE, URL, TokenIssuer, key_set

pytestmark = pytest.mark.skipif(not os.environ.get("KEYCLUSTER_MEASURE"), reason="a measurement: KEYCLUSTER_MEASURE=1")
ROUNDS = int(os.environ.get("KEYCLUSTER_ROUNDS", "600"))
"""A round has about 25 calls and three new principals, or moves a key's primary to the linked region and back."""
PARTS = 10
DIVISOR = 64
GROWTH_MIB_MAX = 2.5
"""The limit on growth in the second half of the run, when malloc's free space still grows in steps of up to 2 MiB."""

NODE_WITH_DIVIDED_LIMITS = """
import functools, runpy
from keycluster.node.kms import daemon as kms
from keycluster.cluster.authorisation import principals, stored_policies
from keycluster.cluster.store import database, log, state
from keycluster.node.kms.serving.framework import authoriser, node_context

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
kms.default_cache_bytes = lambda memory: node_context.CACHE_BYTES_MAX
for name in ("_user", "_session"):
    setattr(principals, name, functools.lru_cache(principals.PRINCIPALS_MAX)(getattr(principals, name).__wrapped__))
runpy.run_module("keycluster", run_name="__main__")
"""


@contextmanager
def caller_of_one_node(directory: Path, divisor: int, *options: str) -> Iterator[scenarios.SoakCaller]:
    program = ("-c", NODE_WITH_DIVIDED_LIMITS.format(divisor=divisor))
    region = DevRegion(directory, "--nodes", "1", *options, program=program)
    print(f"\nlimits / {divisor}")
    try:
        with SyncKeyClient.from_endpoints(region.start().endpoints_file, timeout=60) as client:
            client.register_issuer(url=URL, audiences=[AUDIENCE], keys=key_set(TokenIssuer()))
            yield scenarios.SoakCaller(region, partial(ask_native, client))
    finally:
        region.stop()


def late_growth_mib(caller: scenarios.SoakCaller, region: str, *work: scenarios.Scenario) -> float:
    """Prints the node's median resident memory in each part of the run, and returns its growth in the second half."""
    [node], rounds = caller.region.nodes(region), zip(*(run(caller) for run in work), strict=True)
    parts = [median(node.memory_bytes for _ in islice(rounds, ROUNDS // PARTS)) / 2**20 for _ in range(PARTS)]
    growth = parts[-1] - parts[PARTS // 2 - 1]
    print("MiB in each tenth:", *(f"{mib:.1f}" for mib in parts), f"second half: {growth:+.1f}")
    return growth


@pytest.mark.timeout(2 * ROUNDS)
@pytest.mark.parametrize("divisor", [1, DIVISOR], ids=["real limits", "small limits"])
def test_memory_reaches_a_plateau(tmp_path: Path, divisor: int) -> None:
    work = scenarios.sessions, scenarios.users, scenarios.refusals, scenarios.large_writes
    with caller_of_one_node(tmp_path / "region", divisor) as caller:
        growth = late_growth_mib(caller, REGION, *work)
    if divisor == DIVISOR:
        assert growth <= GROWTH_MIB_MAX


@pytest.mark.timeout(4 * ROUNDS)
@pytest.mark.parametrize("divisor", [1, DIVISOR], ids=["real limits", "small limits"])
def test_memory_of_a_linked_region_reaches_a_plateau(tmp_path: Path, divisor: int) -> None:
    with caller_of_one_node(tmp_path / "region", divisor, "--regions", f"{REGION},{LINKED}") as caller:
        growth = late_growth_mib(caller, LINKED, scenarios.multi_region_keys)
    if divisor == DIVISOR:
        assert growth <= GROWTH_MIB_MAX
