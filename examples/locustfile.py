"""Load on Keycluster's AWS API from many machines, with Locust and boto3. reference/performance.md has the commands.

Each user makes the calls of an application that uses envelope encryption. boto3 takes the endpoint and the credentials
from the environment (`keycluster env`), and `--key` names an existing symmetric key.
"""

import os
import time
from argparse import ArgumentParser
from functools import cache
from typing import Any

from locust import User, events, task  # isort: skip  # Locust must patch `ssl` and `socket` before boto3 imports them.

import boto3
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError

ENDPOINT = os.environ.get("AWS_ENDPOINT_URL_KMS") or os.environ.get("AWS_ENDPOINT_URL")
if not ENDPOINT:  # boto3 would send the load to AWS.
    raise SystemExit('AWS_ENDPOINT_URL is not set. Run: eval "$(keycluster env)"')

PLAINTEXT = bytes(1_024)
CONTEXT = {"purpose": "load test"}
CONNECTIONS_MAX = 1_000


@events.init_command_line_parser.add_listener
def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("--key", default="alias/load-test", help="the key to use (default: alias/load-test)")


@cache
def kms() -> Any:
    """Returns the client that a worker's users share. It doesn't retry, so that every failure is counted."""
    config = Config(max_pool_connections=CONNECTIONS_MAX, retries={"total_max_attempts": 1})
    return boto3.client("kms", endpoint_url=ENDPOINT, config=config)


class Application(User):
    """Decrypts eight data keys for each one that it generates, and encrypts a small value as often."""

    wrapped_key: bytes | None = None

    @task(1)
    def generate_data_key(self) -> None:
        if response := self._call("generate_data_key", KeySpec="AES_256"):
            self.wrapped_key = response["CiphertextBlob"]

    @task(8)
    def decrypt(self) -> None:
        if self.wrapped_key is None:
            self.generate_data_key()
        else:
            self._call("decrypt", CiphertextBlob=self.wrapped_key)

    @task(1)
    def encrypt(self) -> None:
        self._call("encrypt", Plaintext=PLAINTEXT)

    def _call(self, operation: str, **members: object) -> Any:
        """Makes a call and reports it to Locust. Returns None if it failed."""
        method, key = getattr(kms(), operation), self.environment.parsed_options.key
        response, failure, began = None, None, time.perf_counter()
        try:
            response = method(KeyId=key, EncryptionContext=CONTEXT, **members)
        except (BotoCoreError, ClientError) as error:
            failure = error
        milliseconds = (time.perf_counter() - began) * 1_000
        self.environment.events.request.fire(
            request_type="KMS", name=operation, response_time=milliseconds, response_length=0, exception=failure
        )
        return response
