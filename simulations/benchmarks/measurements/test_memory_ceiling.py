"""Fills a node's caches with 10,000 keys and ever new role sessions, and shows which cache holds how much.

The sessions follow each other without a pause. Each makes twelve calls on random keys, one of them at the AWS API.
"""

import json
import os
import random
from contextlib import closing
from dataclasses import replace
from http.client import HTTPConnection
from pathlib import Path

import pytest
import trio
from botocore import auth, awsrequest, credentials

from keycluster import Credentials, KeyClient, SyncKeyClient, read_endpoints
from tests.support.identity_machine import trust_policy
from tests.support.memory.probed import probed
from tests.support.policy_region import allow
from tests.support.region.callers import ROOT, Callers
from tests.support.region.dev_region import REGION, dev_region

pytestmark = pytest.mark.skipif(not os.environ.get("KEYCLUSTER_MEASURE"), reason="a measurement: KEYCLUSTER_MEASURE=1")
KEYS = int(os.environ.get("KEYCLUSTER_KEYS", "10000"))
SESSIONS = int(os.environ.get("KEYCLUSTER_SESSIONS", "7200"))
SESSIONS_A_SAMPLE = 600
CONCURRENCY = 12
CALLS = 12
RESIDENT_MIB_MAX = 256
"""The share for serving that a process has with 512 MiB: 192 MiB, and 64 MiB of `cache_bytes`."""


def encrypt_at_aws_api(http: HTTPConnection, session, key: str) -> None:
    headers = {"X-Amz-Target": "TrentService.Encrypt", "Content-Type": "application/x-amz-json-1.1"}
    body = json.dumps({"KeyId": key, "Plaintext": "eA=="}).encode()
    request = awsrequest.AWSRequest("POST", f"http://{http.host}:{http.port}/", headers, body)
    signer = credentials.Credentials(session.access_key_id, session.secret_access_key, session.session_token)
    auth.SigV4Auth(signer, "kms", REGION).add_auth(request)
    http.request("POST", "/", body, dict(request.headers))
    assert b"CiphertextBlob" in http.getresponse().read()


@pytest.mark.timeout(3_600)
def test_memory_with_full_caches(tmp_path: Path) -> None:
    with probed(has_small_caches=False) as probes, dev_region(tmp_path / "region", "--nodes", "1") as region:
        [node], callers, endpoints = region.nodes(), Callers(region), read_endpoints(region.endpoints_file)
        role = callers.make_role("app", trust_policy({"AWS": ROOT}), allow("kms:Encrypt"))
        user = callers.user("launcher", allow("sts:AssumeRole"))

        def client_of(key) -> KeyClient:
            own = replace(endpoints, credentials=Credentials(key.access_key_id, key.secret_access_key))
            return KeyClient(own, timeout=60, discover_nodes=False)

        async def use_sessions(numbers, http) -> None:
            async with client_of(user) as launcher:
                for number in numbers:
                    response = await launcher.sts.assume_role(role_arn=role, role_session_name=f"pod-{number}")
                    encrypt_at_aws_api(http, response.credentials, random.choice(keys))
                    async with client_of(response.credentials) as client, trio.open_nursery() as nursery:
                        for key in random.choices(keys, k=CALLS - 1):
                            nursery.start_soon(lambda key=key: client.encrypt(key_id=key, plaintext=b"x"))

        async def run(numbers) -> None:
            with closing(HTTPConnection(node.aws.removeprefix("http://"), timeout=60)) as http:
                async with trio.open_nursery() as nursery:
                    for _ in range(CONCURRENCY):
                        nursery.start_soon(use_sessions, numbers, http)

        print(f"\nempty: {node.memory_bytes / 2**20:.1f} MiB resident")
        with SyncKeyClient(endpoints, timeout=120) as root:
            keys = [created.key_metadata.arn for created in root.map(root.create_key, [{}] * KEYS, concurrency=64)]
        print(f"{KEYS} keys: {node.memory_bytes / 2**20:.1f}")
        for first in range(0, SESSIONS, SESSIONS_A_SAMPLE):
            trio.run(run, iter(range(first, first + SESSIONS_A_SAMPLE)))
            resident = node.memory_bytes / 2**20
            print(f"{first + SESSIONS_A_SAMPLE} sessions: {resident:.1f}", flush=True)
        [sizes] = probes.ask("caches").values()  # Only at the end, because it takes memory itself.
        print(*(f"{name}: {size / 2**20:.1f}" for name, size in sizes.items()), sep="\n")
    assert resident <= RESIDENT_MIB_MAX
