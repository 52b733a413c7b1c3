"""Measures a burst of logins with certificates at three Keycluster nodes, and at three Vault nodes, in turns.

Each machine has its own P-256 certificate from an intermediate CA, and opens its own TLS connection. It signs its
request for Keycluster beforehand, and its handshake for Vault during the burst. Like an SDK, it makes three attempts.
Another account encrypts at Keycluster's leader meanwhile, and a failed call ends the measurement.
"""

import asyncio
import os
import time
from concurrent.futures import ProcessPoolExecutor
from statistics import median

import pytest

from keycluster import SyncKeyClient
from keycluster.simulations.benchmarks.http_load import client_tls
from keycluster.simulations.benchmarks.processes import processor_seconds
from keycluster.simulations.benchmarks.vault import vault_cluster
from tests.support.certificate_authority import certificate_trust_policy, new_ca
from tests.support.programs import program
from tests.support.region.dev_region import REGION, dev_region
from tests.support.region.encrypt_probe import start_probe

pytestmark = pytest.mark.skipif(not os.environ.get("KEYCLUSTER_MEASURE"), reason="a measurement: KEYCLUSTER_MEASURE=1")
MACHINES = int(os.environ.get("KEYCLUSTER_PODS", "1000"))
ROUNDS, ATTEMPTS, BURST_S_MAX = 3, 3, 120


def encoded(path, headers, body):
    lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    return f"POST {path} HTTP/1.1\r\n{lines}content-length: {len(body)}\r\n\r\n".encode() + body


async def log_in(address, tls, request):
    """Returns the number of failed attempts."""
    (host, port), causes = address.split(":"), []
    for attempt in range(ATTEMPTS):
        try:
            reader, writer = await asyncio.open_connection(host, port, ssl=tls)
            try:
                writer.write(request)
                if (response := await reader.read(4_096)).startswith(b"HTTP/1.1 20"):
                    return attempt
                causes.append(response[-200:])
            finally:
                writer.transport.abort()
        except OSError as error:
            causes.append(error)
        await asyncio.sleep(0.5 * 2**attempt)
    pytest.fail(f"a login at {address} has failed {ATTEMPTS} times: {causes}")


def burst(logins, pids):
    """Returns the logins a second, the servers' CPU time for each in milliseconds, and the failed attempts."""

    async def run():
        async with asyncio.timeout(BURST_S_MAX):
            return sum(await asyncio.gather(*(log_in(*one) for one in logins)))

    used, began = sum(map(processor_seconds, pids)), time.perf_counter()
    failed = asyncio.run(run())
    seconds = time.perf_counter() - began
    return MACHINES / seconds, (sum(map(processor_seconds, pids)) - used) / MACHINES * 1_000, failed


@pytest.mark.timeout(900)
def test_every_machine_logs_in(tmp_path):
    ca = new_ca()
    issuing = ca.issue("CN=Issuing", is_ca=True)
    machines = [issuing.issue(f"CN=db{number}") for number in range(MACHINES)]
    with (
        dev_region(tmp_path / "region", "--tls") as region,
        vault_cluster(program("vault"), tmp_path / "vault", nodes=3) as vaults,
        SyncKeyClient.from_endpoints(region.endpoints_file) as root,
        ProcessPoolExecutor(1) as pool,
    ):
        other, nodes, tls = tmp_path / "other.json", region.nodes(), client_tls()
        words = "--endpoints", str(region.endpoints_file), "--account", "222222222222", "--save", str(other)
        assert region.command("access-key", "create", *words).returncode == 0
        anchor = root.rolesanywhere.create_trust_anchor(name="ca", source=ca.source, enabled=True).trust_anchor
        trusted = certificate_trust_policy(anchor.trust_anchor_arn)
        role = root.iam.create_role(role_name="db", assume_role_policy_document=trusted).role.arn
        profile = root.rolesanywhere.create_profile(name="db", role_arns=[role], enabled=True).profile
        members = {"trustAnchorArn": anchor.trust_anchor_arn, "profileArn": profile.profile_arn, "roleArn": role}
        vaults[0].post("auth/cert/certs/db", certificate=ca.pem)
        at_vault = []
        for number, machine in enumerate(machines):
            own, address = client_tls(), vaults[number % 3].address
            own.load_cert_chain(machine.save(tmp_path / "machine.pem"))
            at_vault.append((address, own, encoded("/v1/auth/cert/login", {"host": address}, b'{"name": "db"}')))
        rounds = {"Keycluster": [], "Vault": []}

        def at_keycluster():
            for number, machine in enumerate(machines):
                url = nodes[number % 3].aws
                yield (
                    url.removeprefix("https://"),
                    tls,
                    encoded("/sessions", *machine.http_request(url, REGION, members)),
                )

        for _ in range(ROUNDS):
            rounds["Keycluster"].append(burst(list(at_keycluster()), [node.pid for node in nodes]))
            rounds["Vault"].append(burst(at_vault, [pid for vault in vaults for pid in vault.pids]))
        logins, status = list(at_keycluster()), root.node_status()
        probe = start_probe(pool, other, status.leader, BURST_S_MAX, stop_file=tmp_path / "done")
        time.sleep(2)  # The probe starts, connects and creates its key.
        try:
            burst(logins, [])
        finally:
            (tmp_path / "done").touch()
        print(f"\nanother account's Encrypt at the leader, p99: {probe.result() * 1_000:.0f} ms, and no call failed")
        assert root.node_status().term == status.term
    for name, results in rounds.items():
        per_s, cpu_ms, failed = map(median, zip(*results, strict=True))
        print(f"{name}: {per_s:.0f} logins a second, {cpu_ms:.1f} ms of CPU time each, {failed} failed attempts")
