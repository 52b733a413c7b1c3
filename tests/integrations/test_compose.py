"""Docker Compose accepts deploy/compose.yaml, and its command and health check work. No container engine is used."""

import json
import subprocess
import sys
import time

import boto3

from tests.support.paths import TESTS
from tests.support.ports import free_port
from tests.support.programs import program

DEPLOY = TESTS.parent / "deploy"


def test_the_service_encrypts_with_the_seeded_key_once_it_is_healthy(tmp_path):
    config = [program("docker-compose"), "--file", DEPLOY / "compose.yaml", "config", "--format", "json"]
    service = json.loads(subprocess.check_output(config, env={"HOME": str(tmp_path)}))["services"]["kms"]
    options = dict(word.split("=") for word in service["command"][1:])
    [volume], [port] = service["volumes"], service["ports"]
    assert (volume["target"], port["target"]) == (options["--seed-file"], int(options["--port-base"]) + 2)

    inside, base = options["--dir"], free_port(3)
    options |= {
        "--dir": tmp_path / "region",
        "--seed-file": volume["source"],
        "--port-base": base,
        "--listen": "127.0.0.1",
    }
    check = [word.replace(inside, str(options["--dir"])) for word in service["healthcheck"]["test"][1:]]
    command = [sys.executable, "-m", "keycluster", service["command"][0], *(f"{k}={v}" for k, v in options.items())]
    with subprocess.Popen(command) as dev:
        try:
            while subprocess.run(check, check=False).returncode:
                assert dev.poll() is None
                time.sleep(0.1)
            boto3.client(
                "kms",
                "us-east-1",
                endpoint_url=f"http://127.0.0.1:{base + 2}",
                aws_access_key_id=options["--access-key-id"],
                aws_secret_access_key=options["--secret-access-key"],
            ).encrypt(KeyId="alias/orders", Plaintext=b"order")
        finally:
            dev.terminate()
