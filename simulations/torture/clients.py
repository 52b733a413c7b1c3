"""Clients of a region of real processes. They use the product's own client over TLS, or act like an AWS SDK over HTTP.

Each repeatedly opens a client, works for a while and closes it, so that logins also happen under bad link conditions.
"""

import os
import random
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final, override

import trio

from keycluster.client.credentials import Credentials
from keycluster.client.environment import REAL, ClientEnvironment
from keycluster.client.errors import KeyclusterError, KmsError
from keycluster.client.key_client import KeyClient
from keycluster.cluster.environment import ByteStream, DialError
from keycluster.cluster.wire.frames import REQUEST_ID_BYTES
from keycluster.cluster.wire.operations import Shape
from keycluster.node.common.settings.addresses import split_address
from keycluster.node.common.system.streams import PlainStream
from keycluster.simulations.torture.audit_check import ReceivedResponses
from keycluster.simulations.torture.region import HOST, NodePorts, TortureRegion
from keycluster.simulations.workload.api_client import (
    Answered,
    ApiClient,
    NativeApiClient,
    OpenApiClient,
    operation_of,
    request_ids,
)
from keycluster.simulations.workload.aws_api_client import AwsApiClient
from keycluster.simulations.workload.step_context import Caller
from keycluster.simulations.workload.workload import Workload

LIFE_SECONDS: Final = (4.0, 30.0)
OPENING_SECONDS: Final = 5.0
PAUSE_SECONDS: Final = (0.05, 1.0)

CLIENT_ENVIRONMENT: Final[ClientEnvironment] = replace(
    REAL, new_request_id=request_ids(partial(os.urandom, REQUEST_ID_BYTES))
)
"""The real environment, except that a step may choose a call's request id."""


async def dial(address: str) -> ByteStream:
    """Opens a TCP connection. Raises `DialError`."""
    try:
        connected = await trio.open_tcp_stream(*split_address(address))
    except OSError as error:
        raise DialError(f"{address} does not answer") from error
    return PlainStream(socket.socket(fileno=connected.socket.detach()))


class _HeardClient(NativeApiClient):
    """A native client that records its responses, so that they can be checked against the audit trail."""

    def __init__(self, key_client: KeyClient, answers: ReceivedResponses) -> None:
        super().__init__(key_client)
        self._answers = answers

    @override
    async def ask(self, request: Shape, *, at: str | None, seconds: float, request_id: bytes | None = None) -> Answered:
        try:
            answered = await super().ask(request, at=at, seconds=seconds, request_id=request_id)
        except KmsError as refusal:
            self._answers.hear_native(operation_of(request), refusal, request_id)
            raise
        self._answers.hear_native(operation_of(request), answered[0], request_id)
        return answered


@dataclass(slots=True, eq=False)
class TortureClient:
    """One client program.

    `ports` are its own proxies to the nodes, and `answers` records every response that it receives. If `aws` is set, it
    acts like an AWS SDK.
    """

    name: str
    region: TortureRegion
    ports: dict[str, NodePorts]
    answers: ReceivedResponses
    seed: str
    aws: bool = False
    rng: random.Random = field(init=False)

    def __post_init__(self) -> None:
        self.rng = random.Random(f"{self.seed}/program/{self.name}")

    async def work(self, workload: Workload) -> None:
        """Runs one session after another until the workload stops."""
        while not workload.is_over:
            seconds = self.rng.uniform(*LIFE_SECONDS)
            await self.live(partial(workload.run_client, seconds=seconds))
            if not workload.is_over:
                await trio.sleep(self.rng.uniform(*PAUSE_SECONDS))

    async def live(self, main: Callable[[Caller], Awaitable[object]]) -> None:
        """Runs one session: opens the client, calls `main` and closes the client. Returns early if no node is
        reachable."""
        operator_credentials = self.region.credentials
        try:
            async with self._native(operator_credentials) as native:
                operator = Caller(self.name, native, CLIENT_ENVIRONMENT, self._native)
                if not self.aws:
                    await main(operator)
                    return
                async with self._aws(operator_credentials) as client:
                    await main(Caller(self.name, client, CLIENT_ENVIRONMENT, self._open_aws, operator))
        except KeyclusterError as error:
            if isinstance(error, KmsError) and not error.retryable:
                self.region.found("currency", f"{self.name}: the operator is refused: {error.code}")

    @property
    def _open_aws(self) -> OpenApiClient:
        return self._aws

    @asynccontextmanager
    async def _native(self, credentials: Credentials) -> AsyncIterator[ApiClient]:
        endpoints = self.region.endpoints(self.ports, credentials)
        az = self.rng.choice(endpoints.nodes).az
        async with KeyClient(endpoints, az=az, timeout=OPENING_SECONDS, environment=CLIENT_ENVIRONMENT) as client:
            yield _HeardClient(client, self.answers)

    @asynccontextmanager
    async def _aws(self, credentials: Credentials) -> AsyncIterator[ApiClient]:
        addresses = {name: f"{HOST}:{own.aws}" for name, own in self.ports.items()}
        client = AwsApiClient(
            dial,
            addresses,
            credentials,
            region=self.region.name,
            wall=time.time_ns,
            rng=self.rng,
            hear=self.answers.hear_aws,
        )
        try:
            yield client
        finally:
            with trio.CancelScope(shield=True):
                await client.aclose()
