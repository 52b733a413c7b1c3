"""Measures a burst of AssumeRoleWithWebIdentity calls on three nodes, and another account's Encrypt meanwhile.

boto3 retries as it does by default (`legacy`, five attempts), or as the other SDKs do (`standard`, three attempts).
With a `rotated` key, the tokens are signed by a key that the region has yet to fetch from the issuer.
"""

import os
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from pathlib import Path
from statistics import median
from uuid import uuid4

import psutil
import pytest

from keycluster import SyncKeyClient
from tests.support.identity_machine import trust_policy
from tests.support.issuer_server import issuer_server
from tests.support.region.callers import ACCOUNT, Callers
from tests.support.region.dev_region import DevRegion, dev_region
from tests.support.region.encrypt_probe import start_probe
from tests.support.region.role_burst import avoid_cores_of_pods, failed_attempts, ready_pods
from tests.support.token_issuer import AUDIENCE, SUBJECT, TokenIssuer

pytestmark = pytest.mark.skipif(not os.environ.get("KEYCLUSTER_MEASURE"), reason="a measurement: KEYCLUSTER_MEASURE=1")
PODS = int(os.environ.get("KEYCLUSTER_PODS", "1000"))
OTHER_ACCOUNT = "222222222222"
BURST_S_MAX = 120
ISSUER_S = 1.0
"""The time that the issuer takes to serve its keys."""


def give_cores_to(leader: str, region: DevRegion) -> None:
    """Leaves the lower half of the cores to the leader and the probe, as if the other nodes had their own machines."""
    cores = sorted(os.sched_getaffinity(0))
    for node in region.nodes():
        for thread in psutil.Process(node.pid).threads():
            with suppress(ProcessLookupError):
                os.sched_setaffinity(
                    thread.id, cores[: len(cores) // 2] if node.id == leader else cores[len(cores) // 2 :]
                )


def burst(region: DevRegion, tmp_path: Path, retry_mode: str, key: str, *, own_cores: bool = False) -> tuple[int, int]:
    """Prints the other account's p99. Returns the number of calls that succeeded, and the number of elections."""
    other = tmp_path / "other.json"
    created = region.command(
        "access-key",
        "create",
        "--endpoints",
        str(region.endpoints_file),
        "--account",
        OTHER_ACCOUNT,
        "--save",
        str(other),
    )
    assert created.returncode == 0, created.stderr
    known, rotated = TokenIssuer(), TokenIssuer(key_id="next", number=1)
    with (
        issuer_server(known) as server,
        SyncKeyClient.from_endpoints(region.endpoints_file) as operator,
        ProcessPoolExecutor(1, initializer=avoid_cores_of_pods) as pool,
    ):
        operator.register_issuer(url=server.url, audiences=[AUDIENCE], ca_certificates=server.ca_pem.encode())
        provider = {"Federated": f"arn:aws:iam::{ACCOUNT}:oidc-provider/{server.address}"}
        trust = trust_policy(provider, "sts:AssumeRoleWithWebIdentity", **{f"{server.address}:sub": SUBJECT})
        role, status = Callers(region).make_role("pod", trust), operator.node_status()
        if own_cores:
            give_cores_to(status.leader, region)
        idle = start_probe(pool, other, status.leader, 2).result()
        tokens = [server.token(known if key == "known" else rotated, jti=str(uuid4())) for _ in range(PODS)]
        with ready_pods(region, role, tokens, retry_mode) as start:
            server.publish(known, rotated, delay=ISSUER_S)
            probe = start_probe(pool, other, status.leader, BURST_S_MAX, stop_file=tmp_path / "done")
            time.sleep(0.2)  # The probe connects and creates its key.
            try:
                pods = start()
            finally:
                (tmp_path / "done").touch()
        during, elections = probe.result(), operator.node_status().term - status.term
    seconds, sessions = [pod.seconds for pod in pods], {pod.access_key_id for pod in pods} - {""}
    print(f"\n{len(sessions)} of {PODS} succeeded in {max(seconds):.1f} s (median {median(seconds):.1f} s)")
    print(f"failed attempts: {dict(failed_attempts(pods))}; elections: {elections}")
    print(f"another account's Encrypt at the leader, p99: {during * 1000:.0f} ms, and {idle * 1000:.1f} ms when idle")
    return len(sessions), elections


@pytest.mark.parametrize("key", ["known", "rotated"])
@pytest.mark.parametrize("retry_mode", ["legacy", "standard"])
def test_every_pod_gets_its_role(tmp_path: Path, retry_mode: str, key: str) -> None:
    with dev_region(tmp_path / "region", "--tls") as region:
        assert burst(region, tmp_path, retry_mode, key) == (PODS, 0)


@pytest.mark.timeout(900)
@pytest.mark.parametrize("own_cores", [False, True])
def test_another_accounts_latency(tmp_path: Path, own_cores: bool) -> None:
    with dev_region(tmp_path / "region", "--tls") as region:
        assert burst(region, tmp_path, "legacy", "known", own_cores=own_cores) == (PODS, 0)
