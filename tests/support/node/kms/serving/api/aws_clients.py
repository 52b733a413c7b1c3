"""Clients of the AWS API: one that sends any bytes, and boto3 over a socket."""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from typing import Any

import boto3
import msgspec
import trio
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.config import Config
from botocore.credentials import Credentials

from keycluster.cluster.schema.records import ONLY_ROW, Table
from keycluster.cluster.schema.region.records import load_region
from keycluster.cluster.types import SECOND, ClusterTime
from keycluster.cluster.versions import KNOWN
from keycluster.node.common.system.network import RealNetwork
from tests.support.context_on_memory import NOW, REGION
from tests.support.node.kms.serving.api.botocore_signing import sign_at
from tests.support.node.kms.serving.api.region import ACCESS_KEY, SECRET, Client, ServingRegion


def sign(
    operation: str,
    body: bytes | dict[str, Any] = b"{}",
    *,
    secret: str = SECRET,
    access_key_id: str = ACCESS_KEY,
    at: float = NOW / SECOND,
    region: str = REGION,
    service: str = "kms",
    token: str | None = None,
    headers: dict[str, str] | None = None,
) -> dict[str, str]:
    """Returns a request's headers, signed by botocore with the time `at`."""
    content = json.dumps(body).encode() if isinstance(body, dict) else body
    request = AWSRequest(
        method="POST",
        url="http://kms.test/",
        data=content,
        headers={
            "Content-Type": "application/x-amz-json-1.1",
            "X-Amz-Target": f"TrentService.{operation}",
            "Host": "kms.test",
            **(headers or {}),
        },
    )
    sign_at(request, SigV4Auth(Credentials(access_key_id, secret, token), service, region), at_s=at)
    return dict(request.headers.items())


def http(headers: dict[str, str], body: bytes | dict[str, Any] = b"{}", *, line: str = "POST / HTTP/1.1") -> bytes:
    content = json.dumps(body).encode() if isinstance(body, dict) else body
    head = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    return f"{line}\r\n{head}Content-Length: {len(content)}\r\n\r\n".encode() + content


class Response:
    def __init__(self, status: int, headers: dict[str, str], body: bytes) -> None:
        self.status = status
        self.headers = headers
        self.body = body

    @property
    def json(self) -> Any:
        return json.loads(self.body)

    @property
    def code(self) -> str:
        return str(self.json["__type"])


class HttpClient:
    """Reads responses off a raw connection."""

    def __init__(self, client: Client) -> None:
        self.raw = client
        self._received = b""

    async def _more(self) -> bool:
        with trio.fail_after(30):
            content = await self.raw.stream.receive_some(65_536)
        self._received += bytes(content)
        return bool(content)

    async def response(self) -> Response:
        while b"\r\n\r\n" not in self._received:
            assert await self._more(), f"closed after {self._received!r}"
        head, _, rest = self._received.partition(b"\r\n\r\n")
        first, *lines = head.decode().split("\r\n")
        headers = {name.lower(): value for name, value in (line.split(": ", 1) for line in lines)}
        length = int(headers.get("content-length", "0"))
        while len(rest) < length:
            assert await self._more()
            rest = self._received.partition(b"\r\n\r\n")[2]
        self._received = rest[length:]
        return Response(int(first.split()[1]), headers, rest[:length])

    async def post(self, operation: str, body: bytes | dict[str, Any] = b"{}", **signing: Any) -> Response:
        await self.raw.send(http(sign(operation, body, **signing), body))
        return await self.response()

    async def is_closed(self) -> bool:
        return not await self._more()


@asynccontextmanager
async def connected(region: ServingRegion) -> AsyncIterator[HttpClient]:
    async with region.connect(region.aws_server) as client:
        yield HttpClient(client)


@asynccontextmanager
async def served(region: ServingRegion) -> AsyncIterator[str]:
    async with trio.open_nursery() as nursery:
        address = await nursery.start(RealNetwork().serve_plain, "127.0.0.1:0", region.aws_server.serve)
        yield f"http://{address}"
        nursery.cancel_scope.cancel()


def boto(url: str, *, secret: str = SECRET, access_key_id: str = ACCESS_KEY) -> Any:
    return boto3.client(
        "kms",
        endpoint_url=url,
        region_name=REGION,
        aws_access_key_id=access_key_id,
        aws_secret_access_key=secret,
        config=Config(retries={"max_attempts": 2, "mode": "standard"}, read_timeout=10),
    )


def real_time(region: ServingRegion) -> None:
    region.applied.time = ClusterTime(int(datetime.now(UTC).timestamp() * SECOND))


def newest_region() -> ServingRegion:
    region = ServingRegion()
    real_time(region)
    record = load_region(region.state)
    assert record is not None
    region.put(Table.REGION, ONLY_ROW, msgspec.structs.replace(record, version=KNOWN.newest))
    return region
