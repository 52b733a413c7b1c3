"""Runs a workload's clients against real nodes in this process, with real sockets, TLS and disks."""

import random
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import trio
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509 import load_der_x509_certificate

from keycluster.client.credentials import Credentials
from keycluster.client.endpoints import Endpoints, NodeAddress, split_address
from keycluster.client.environment import REAL, ClientEnvironment
from keycluster.client.key_client import KeyClient
from keycluster.cluster.environment import DialError
from keycluster.cluster.schema.records import Table, load
from keycluster.cluster.schema.region.rotation import AuthorityRecord, authority_row
from keycluster.node.common.identity.pki import AuthorityName
from keycluster.simulations.workload.api_client import ApiClient, NativeApiClient, request_ids
from keycluster.simulations.workload.aws_api_client import AwsApiClient
from keycluster.simulations.workload.step_context import Caller
from tests.support.node.kms.region_in_process import ACCESS_KEY, RegionInProcess

OPERATOR = Credentials(ACCESS_KEY.access_key_id, ACCESS_KEY.secret)
CLIENT_ENVIRONMENT = ClientEnvironment(
    connect_by=REAL.connect_by,
    random_bytes=REAL.random_bytes,
    new_request_id=request_ids(REAL.new_request_id),
    new_jitter=REAL.new_jitter,
    new_signing_key=REAL.new_signing_key,
    machine_seconds=REAL.machine_seconds,
)


class PlainStream:
    """The part of a byte stream that the AWS API's client needs, over TCP."""

    peer_public_key = peer_certificate = None
    peer_address = ""
    tls = "", ""

    def __init__(self, stream: trio.SocketStream) -> None:
        self.send_all = stream.send_all
        self.receive_some = stream.receive_some
        self.aclose = stream.aclose


async def dial_plain(address: str) -> PlainStream:
    try:
        return PlainStream(await trio.open_tcp_stream(*split_address(address)))
    except OSError as error:
        raise DialError(str(error)) from None


class RealClients:
    """Creates callers for the nodes of `region`."""

    def __init__(self, region: RegionInProcess, folder: Path) -> None:
        self._nodes = [running.node for running in region.running.values()]
        self._ca_file = folder / "client-ca.pem"
        authority = load(
            self._nodes[0].request_server.context.view,
            Table.AUTHORITIES,
            authority_row(AuthorityName.CLIENT),
            AuthorityRecord,
        )
        assert authority is not None
        ca = load_der_x509_certificate(authority.certificate)
        self._ca_file.write_bytes(ca.public_bytes(Encoding.PEM))

    def endpoints(self, credentials: Credentials) -> Endpoints:
        addresses = tuple(
            NodeAddress(node.config.node, node.config.az, *split_address(node.config.native.advertised))
            for node in self._nodes
        )
        return Endpoints("us-east-1", addresses, credentials, str(self._ca_file))

    @asynccontextmanager
    async def native(self, credentials: Credentials) -> AsyncIterator[ApiClient]:
        async with KeyClient(self.endpoints(credentials), environment=CLIENT_ENVIRONMENT) as client:
            yield NativeApiClient(client)

    @asynccontextmanager
    async def aws(self, credentials: Credentials) -> AsyncIterator[ApiClient]:
        addresses: dict[str, str] = {node.config.node: node.config.aws.advertised for node in self._nodes}
        client = AwsApiClient(
            dial_plain, addresses, credentials, region="us-east-1", wall=time.time_ns, rng=random.Random(1)
        )
        try:
            yield client
        finally:
            await client.aclose()

    @asynccontextmanager
    async def caller(self, name: str, *, aws: bool = False) -> AsyncIterator[Caller]:
        async with self.native(OPERATOR) as native:
            operator = Caller(name, native, CLIENT_ENVIRONMENT, self.native)
            if not aws:
                yield operator
                return
            async with self.aws(OPERATOR) as client:
                yield Caller(name, client, CLIENT_ENVIRONMENT, self.aws, operator)
