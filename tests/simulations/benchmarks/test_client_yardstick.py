"""Tests the benchmark that compares client throughput."""

import pytest

from keycluster.simulations.benchmarks.client_yardstick import measure


@pytest.mark.nightly
async def test_both_clients_are_measured_on_one_server() -> None:
    """A run gives a rate for each client and their ratio. It lasts long enough for a client to attempt node discovery,
    which the server doesn't support."""
    result = await measure(tasks=4, seconds=1.1, rounds=1)
    [plain], [ours] = result.plain_client, result.key_client
    assert plain > 0
    assert ours > 0
    assert result.ratio == ours / plain
