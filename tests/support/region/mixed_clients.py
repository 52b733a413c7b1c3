"""Calls operations by their AWS names through either API, on kept or new connections, and counts the outcomes."""

import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import cache, partial
from itertools import product
from typing import Any

import boto3
import msgspec
from botocore import xform_name
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError

from keycluster import SyncKeyClient, errors
from keycluster.client.endpoints import Endpoints, read_endpoints
from keycluster.cluster.wire import iam, operations, sts
from tests.support.region.dev_region import REGION, DevRegion, NodeEndpoint
from tests.support.usual_requests import Ask, Members

CALL_ERRORS = (ClientError, BotoCoreError, errors.KmsError, errors.KeyClientError)
_WIRE = {"": operations, "iam": iam, "sts": sts}


def error_code(error: BaseException) -> str:
    if isinstance(error, ClientError):
        return str(error.response["Error"]["Code"])
    return error.code if isinstance(error, errors.KmsError) else type(error).__name__


class Counts:
    """Counters that several threads add to."""

    def __init__(self) -> None:
        self._counts = Counter[str]()
        self._lock = threading.Lock()

    def add(self, name: str, count: int = 1) -> None:
        with self._lock:
            self._counts[name] += count

    def read(self) -> Counter[str]:
        with self._lock:
            return self._counts.copy()


class MixedClients:
    """Four clients for each node: both APIs, each with a kept connection and with a new one for every call.

    `ways` maps a description of each to its `Ask`. IAM and STS operations are named like `sts:AssumeRole`.
    """

    def __init__(self, region: DevRegion, stack: ExitStack) -> None:
        self.ways: dict[str, Ask] = {}
        self.retried = Counts()
        """The errors after which boto3 may retry, by code. The native client doesn't expose its retries."""
        self._content, self._stack = region.read(), stack
        self._session = boto3.Session()
        endpoints = read_endpoints(region.endpoints_file, REGION)
        for keeps, (node, address) in product((True, False), zip(region.nodes(), endpoints.nodes, strict=True)):
            name = f"{'kept' if keeps else 'new'} connection to {node.id}"
            clients = {service: self._boto3(service or "kms", node, keeps=keeps) for service in _WIRE}
            self.ways[f"AWS API, {name}"] = partial(_ask_boto3, clients)
            one_node = replace(endpoints, nodes=(address,))
            self.ways[f"native API, {name}"] = (
                partial(ask_native, stack.enter_context(_native(one_node)))
                if keeps
                else partial(ask_on_new_connection, one_node)
            )

    def _boto3(self, service: str, node: NodeEndpoint, *, keeps: bool) -> Any:
        client = self._session.client(
            service,
            region_name=REGION,
            endpoint_url=node.aws,
            aws_access_key_id=self._content["access_key_id"],
            aws_secret_access_key=self._content["secret_access_key"],
            verify=self._content["ca_file"],
            config=Config(retries={"mode": "standard"}, connect_timeout=10, read_timeout=30),
        )
        client.meta.events.register("response-received", self._count_failure)
        if not keeps:
            client.meta.events.register("before-send", lambda request, **_: request.headers.update(Connection="close"))
        self._stack.callback(client.close)
        return client

    def _count_failure(self, exception: Exception | None, parsed_response: Members | None, **_: Any) -> None:
        if exception is not None:
            self.retried.add(error_code(exception))
        elif parsed_response and "Error" in parsed_response:
            code = parsed_response["Error"]["Code"]
            if parsed_response["ResponseMetadata"]["HTTPStatusCode"] >= 500 or code.startswith("Throttling"):
                self.retried.add(code)


def _native(endpoints: Endpoints) -> SyncKeyClient:
    return SyncKeyClient(endpoints, discover_nodes=False)


def _ask_boto3(clients: dict[str, Any], operation: str, **members: Any) -> Members:
    service, _, name = operation.rpartition(":")
    return getattr(clients[service], xform_name(name))(**members)


def ask_native(client: SyncKeyClient, operation: str, **members: Any) -> Members:
    service, _, name = operation.rpartition(":")
    request = msgspec.convert(members, getattr(_WIRE[service], f"{name}Request"))
    given = {one.name: getattr(request, one.name) for one in _fields(type(request)) if one.encode_name in members}
    response = getattr(getattr(client, service) if service else client, xform_name(name))(**given)
    return msgspec.to_builtins(response, builtin_types=(bytes,))


def ask_on_new_connection(endpoints: Endpoints, operation: str, **members: Any) -> Members:
    with _native(endpoints) as client:
        return ask_native(client, operation, **members)


_fields = cache(msgspec.structs.fields)


@contextmanager
def mixed_clients(region: DevRegion) -> Iterator[MixedClients]:
    with ExitStack() as stack:
        yield MixedClients(region, stack)
