"""Measures the time from starting a test region to its first Encrypt, beside moto's server."""

import os
import socket
import subprocess
import sys
import time
from statistics import median

import boto3
import pytest

from tests.support.ports import free_port

pytestmark = pytest.mark.skipif(not os.environ.get("KEYCLUSTER_MEASURE"), reason="a measurement: KEYCLUSTER_MEASURE=1")
ROUNDS = 9
KEY_ID, SECRET = "AKIATESTROOTTESTROOT", "not-a-secret-only-for-tests"


def seconds_to_first_encrypt(command, port, is_ready):
    kms = boto3.client(
        "kms",
        "us-east-1",
        endpoint_url=f"http://127.0.0.1:{port}",
        aws_access_key_id=KEY_ID,
        aws_secret_access_key=SECRET,
    )
    started = time.monotonic()
    with subprocess.Popen(
        [sys.executable, "-m", *command], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
    ) as server:
        try:
            while not is_ready():
                assert server.poll() is None
                time.sleep(0.005)
            kms.encrypt(KeyId=kms.create_key()["KeyMetadata"]["KeyId"], Plaintext=b"first")
            return time.monotonic() - started
        finally:
            server.terminate()


def keycluster(folder):
    base = free_port(3)
    command = ["keycluster", "dev", "--nodes=1", f"--dir={folder}", f"--port-base={base}"]
    command += [f"--access-key-id={KEY_ID}", f"--secret-access-key={SECRET}"]
    return seconds_to_first_encrypt(command, base + 2, (folder / "endpoints.json").exists)


def moto():
    port = free_port(1)

    def listens():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    return seconds_to_first_encrypt(["moto.server", "-H", "127.0.0.1", "-p", str(port)], port, listens)


def test_a_dev_region_encrypts_no_later_than_moto(tmp_path):
    rounds = [(keycluster(tmp_path / str(number)), moto()) for number in range(ROUNDS + 1)][1:]  # The first warms up.
    ours, theirs = map(median, zip(*rounds, strict=True))
    print(f"\nkeycluster dev: {ours:.2f} s, moto: {theirs:.2f} s, ratio {ours / theirs:.2f}")
    assert ours <= theirs
