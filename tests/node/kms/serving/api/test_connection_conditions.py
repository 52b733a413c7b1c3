"""Policy conditions on TLS and source address get the same values from both APIs."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest

from keycluster.cluster.types import KeyId
from keycluster.cluster.wire.frames import decode_failure
from tests.support.context_on_memory import ACCOUNT
from tests.support.node.kms.serving.api.aws_clients import connected
from tests.support.node.kms.serving.api.region import MemoryStream, ServingRegion
from tests.support.policy_region import allow, policy

ROOT = f"arn:aws:iam::{ACCOUNT}:root"
FROM_OFFICE = {"IpAddress": {"aws:SourceIp": ["198.51.100.0/24", "2001:db8::/32"]}}
BY_TLS = {"Bool": {"aws:SecureTransport": "true"}}

Ask = Callable[[str, dict[str, Any]], Awaitable[str]]
"""Sends a request and returns its error code."""


@asynccontextmanager
async def by_native(region: ServingRegion) -> AsyncIterator[Ask]:
    async with region.native() as client:

        async def ask(operation: str, members: dict[str, Any]) -> str:
            reply = await client.ask(operation, members)
            return decode_failure(reply.body).code if reply.failed else ""

        yield ask


@asynccontextmanager
async def by_aws(region: ServingRegion) -> AsyncIterator[Ask]:
    async with connected(region) as client:

        async def ask(operation: str, members: dict[str, Any]) -> str:
            response = await client.post(operation, members)
            return "" if response.status == 200 else response.code

        yield ask


def key_under(region: ServingRegion, condition: dict[str, Any]) -> KeyId:
    key = region.add_key().key_id
    region.change_key(key, policy=policy(allow("kms:*", ROOT, Condition=condition)))
    return key


@pytest.mark.parametrize("api", [by_native, by_aws])
@pytest.mark.parametrize(
    ("condition", "address", "tls", "allowed"),
    [
        (BY_TLS, "192.0.2.1:40000", ("TLSv1.3", "TLS_AES_256_GCM_SHA384"), True),
        (BY_TLS, "192.0.2.1:40000", ("", ""), False),
        (FROM_OFFICE, "198.51.100.7:40000", ("", ""), True),
        (FROM_OFFICE, "[::ffff:198.51.100.7]:40000", ("", ""), True),
        (FROM_OFFICE, "[2001:db8::7]:40000", ("", ""), True),
        (FROM_OFFICE, "192.0.2.1:40000", ("TLSv1.3", ""), False),
    ],
)
async def test_policy_knows_how_a_request_came(
    monkeypatch: pytest.MonkeyPatch,
    api: Callable[[ServingRegion], Any],
    condition: dict[str, Any],
    address: str,
    tls: tuple[str, str],
    allowed: bool,
) -> None:
    """Covers a data-plane request, a read, and `apply`."""
    monkeypatch.setattr(MemoryStream, "peer_address", address)
    monkeypatch.setattr(MemoryStream, "tls", tls)
    region = ServingRegion()
    key = key_under(region, condition)
    async with api(region) as ask:
        codes = {
            await ask("GenerateDataKeyWithoutPlaintext", {"KeyId": key, "KeySpec": "AES_256"}),
            await ask("DescribeKey", {"KeyId": key}),
            await ask("DisableKey", {"KeyId": key}),
        }
    assert codes == {"" if allowed else "AccessDeniedException"}
