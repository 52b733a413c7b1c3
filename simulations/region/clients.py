"""Simulated client programs. Each runs the product's own client in its own process on its own machine.

A program repeatedly opens a client with the current nodes, works for a while and closes it. Logins therefore also
happen under bad link conditions, and new nodes are discovered. If a program is killed, its open calls get no response
and it restarts.
"""

import random
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

import trio
from cryptography.hazmat.primitives.asymmetric import ec

from keycluster.client.credentials import Credentials
from keycluster.client.endpoints import Endpoints, NodeAddress, split_address
from keycluster.client.environment import ClientEnvironment, Connect, Stream
from keycluster.client.errors import KeyclusterError
from keycluster.client.key_client import KeyClient
from keycluster.client.transport import SOCKET_READ_BYTES, StreamBroken
from keycluster.cluster.environment import ByteStream, DialError
from keycluster.cluster.types import SECOND, NodeId
from keycluster.cluster.wire.errors import KmsError
from keycluster.cluster.wire.frames import REQUEST_ID_BYTES
from keycluster.node.common.settings.addresses import join_address
from keycluster.node.kms.config import NodeConfig
from keycluster.simulations.region.aws_client import sim_aws_client
from keycluster.simulations.region.environment.clock import SimClock
from keycluster.simulations.region.environment.network import HostNetwork, SimNetwork
from keycluster.simulations.region.environment.process import Process
from keycluster.simulations.region.environment.wire import Wire
from keycluster.simulations.workload.api_client import ApiClient, NativeApiClient, OpenApiClient, request_ids
from keycluster.simulations.workload.step_context import Caller
from keycluster.simulations.workload.workload import Workload

LIFE_SECONDS: Final = (4.0, 30.0)
"""The range of the time that a program works before it restarts."""
OPENING_SECONDS: Final = 5.0
PAUSE_SECONDS: Final = (0.05, 1.0)
"""The range of the pause before a restart."""
P384_SCALAR_BYTES: Final = 47  # One byte shorter than the curve's order, so any non-zero value is a valid key.


class ClientStream:
    """Adapts a `ByteStream` to the client's `Stream` interface (client/environment.py)."""

    def __init__(self, stream: ByteStream) -> None:
        self._stream = stream
        self._output = bytearray()

    @property
    def certificate(self) -> bytes:
        return self._stream.peer_certificate or b""

    @property
    def has_output(self) -> bool:
        return bool(self._output)

    def write_nowait(self, content: bytes) -> None:
        self._output += content

    async def flush(self) -> None:
        content, self._output = bytes(self._output), bytearray()
        try:
            await self._stream.send_all(content)
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            raise StreamBroken("the connection broke") from error

    async def receive(self) -> bytes:
        try:
            return await self._stream.receive_some(SOCKET_READ_BYTES)
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            raise StreamBroken("the connection broke") from error

    async def aclose(self) -> None:
        with trio.CancelScope(shield=True):
            await self._stream.aclose()


def client_environment(network: HostNetwork, *, client_ca: bytes, seed: str) -> ClientEnvironment:
    """Returns a client environment on the machine's network. All its randomness comes from the seed."""
    rng = random.Random(f"client/{seed}")

    async def connect(host: str, port: int) -> Stream:
        try:
            return ClientStream(await network.dial_native(join_address(host, port), client_ca=client_ca))
        except DialError as error:
            raise StreamBroken(str(error)) from error

    def connect_by(_ca_file: str) -> Connect:
        return connect

    def new_signing_key() -> ec.EllipticCurvePrivateKey:
        scalar = 1 + int.from_bytes(rng.randbytes(P384_SCALAR_BYTES), "big")
        return ec.derive_private_key(scalar, ec.SECP384R1())

    return ClientEnvironment(
        connect_by=connect_by,
        random_bytes=rng.randbytes,
        new_request_id=request_ids(lambda: rng.randbytes(REQUEST_ID_BYTES)),
        new_jitter=lambda: random.Random(rng.getrandbits(64)),
        new_signing_key=new_signing_key,
        machine_seconds=trio.current_time,
    )


@dataclass(frozen=True, slots=True)
class ClientWorld:
    """The settings that the client programs of a run share."""

    network: SimNetwork
    wire: Wire
    client_ca: bytes
    credentials: Credentials
    """An operator's credentials."""
    region: str
    nodes: Callable[[], Mapping[str, NodeConfig]]
    """Returns the configurations of all current nodes by id, whether they are running or not."""
    seed: str
    account: str = ""
    """The account of `credentials`. Empty if all programs have the same one."""


@dataclass(slots=True, eq=False)
class SimClient:
    """One client program.

    `name` is its machine's name on the network, and `az` is the machine's AZ. If `aws` is set, it uses the AWS API, and
    acts like an AWS SDK if `sends_ids` is set too.
    """

    name: str
    world: ClientWorld
    az: str | None = None
    aws: bool = False
    sends_ids: bool = True
    process: Process | None = None
    """The running process, which the nemesis pauses, resumes and kills."""
    lives: int = 0
    rng: random.Random = field(init=False)
    clock: SimClock = field(init=False)

    def __post_init__(self) -> None:
        self.rng = random.Random(f"{self.world.seed}/program/{self.name}")
        self.clock = SimClock(self.world.wire, base_ns=self.rng.randrange(10**6 * SECOND))
        if self.az is not None:
            self.world.network.links.place(self.name, self.az)

    async def work(self, workload: Workload) -> None:
        """Runs one process after another until the workload stops."""
        while not workload.is_over:
            seconds = self.rng.uniform(*LIFE_SECONDS)
            await self.live(partial(workload.run_client, seconds=seconds))
            if not workload.is_over:
                await trio.sleep(self.rng.uniform(*PAUSE_SECONDS))

    async def live(self, main: Callable[[Caller], Awaitable[object]]) -> None:
        """Runs one process, which opens the client, calls `main` and closes the client. Returns early if no node is
        reachable or on `kill`."""
        self.lives += 1
        self.process = Process(f"{self.name}.{self.lives}")
        try:
            await self.process.run(self._main, main)
        finally:
            self.process = None

    def kill(self) -> None:
        """Kills the process, like SIGKILL. Its connections are closed, but its requests may still take effect."""
        if self.process is not None:
            self.world.network.down(self.name, machine=False)
            self.process.kill()

    async def _main(self, main: Callable[[Caller], Awaitable[object]]) -> None:
        life = f"{self.world.seed}/{self.name}/{self.lives}"
        network = self.world.network.of(self.name)
        environment = client_environment(network, client_ca=self.world.client_ca, seed=life)
        open_native: OpenApiClient = partial(self._native, environment)
        open_aws: OpenApiClient = partial(self._aws, random.Random(f"sdk/{life}"))
        try:
            async with open_native(self.world.credentials) as native:
                account = self.world.account
                operator = Caller(self.name, native, environment, open_native, account=account)
                if not self.aws:
                    await main(operator)
                    return
                # Use a separate name, since only the AWS API client has to learn the region's time.
                operator = replace(operator, name=f"{self.name} as operator")
                async with open_aws(self.world.credentials) as client:
                    await main(Caller(self.name, client, environment, open_aws, operator, account=account))
        except KeyclusterError as error:
            if isinstance(error, KmsError) and not error.retryable:
                raise  # No network fault explains why the region would reject its own operator.

    @asynccontextmanager
    async def _native(self, environment: ClientEnvironment, credentials: Credentials) -> AsyncIterator[ApiClient]:
        addresses = tuple(
            NodeAddress(NodeId(name), node.az, *split_address(node.native.advertised))
            for name, node in self.world.nodes().items()
        )
        endpoints = Endpoints(self.world.region, addresses, credentials, ca_file="")
        async with KeyClient(endpoints, az=self.az, timeout=OPENING_SECONDS, environment=environment) as client:
            yield NativeApiClient(client)

    @asynccontextmanager
    async def _aws(self, rng: random.Random, credentials: Credentials) -> AsyncIterator[ApiClient]:
        addresses = {name: node.aws.advertised for name, node in self.world.nodes().items()}
        network, wall = self.world.network.of(self.name), self.clock.wall
        client = sim_aws_client(
            network,
            addresses,
            credentials,
            region=self.world.region,
            wall=wall,
            rng=rng,
            sends_ids=self.sends_ids,
        )
        try:
            yield client
        finally:
            with trio.CancelScope(shield=True):
                await client.aclose()
