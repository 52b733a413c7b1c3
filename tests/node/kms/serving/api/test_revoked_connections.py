"""A stolen access key can't keep an operator out, and holds no connections once it is deactivated."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from unittest.mock import Mock

import msgspec
import pytest
import trio

from keycluster.cluster.schema.iam.credentials import access_key_row
from keycluster.cluster.schema.records import ONLY_ROW, Table
from keycluster.cluster.schema.region.clock import CorrectionRecord
from keycluster.cluster.wire.frames import Refused, Welcome
from keycluster.node.common.server_limits import DEFAULT_LIMITS
from keycluster.node.kms.serving.api.connections import Connections
from keycluster.node.kms.serving.api.revoked_connections import RevokedConnectionCloser
from tests.support.node.kms.serving.api.aws_clients import HttpClient, http, sign
from tests.support.node.kms.serving.api.region import ACCESS_KEY, SECRET, Client, ServingRegion

SHARE = 4
Connect = Callable[[ServingRegion, AsyncExitStack, str], Awaitable[Client | None]]
LIMITS = replace(DEFAULT_LIMITS, connections_max=4 * SHARE, unauthenticated_max=4 * SHARE)
OPERATOR, NEW_KEY = "AKIAOPERATOREXAMPLE1", "AKIANEWKEYEXAMPLE001"


def region_with_an_operator() -> tuple[ServingRegion, RevokedConnectionCloser]:
    region = ServingRegion(limits=LIMITS)
    region.add_access_key(NEW_KEY, SECRET.encode())
    record = region.add_access_key(OPERATOR, SECRET.encode())
    region.put(Table.ACCESS_KEYS, access_key_row(OPERATOR), msgspec.structs.replace(record, operator=True))
    servers = (region.native_server.connections, region.aws_server.connections)
    return region, RevokedConnectionCloser(region.consensus, servers)


async def native(region: ServingRegion, stack: AsyncExitStack, access_key_id: str) -> Client | None:
    """A connection that is logged in, or None if the node refuses it."""
    client = await stack.enter_async_context(region.connect(region.native_server))
    answer = await client.log_in(access_key_id=access_key_id)
    assert isinstance(answer, Welcome) or (isinstance(answer, Refused) and answer.code == "ThrottlingException")
    return client if isinstance(answer, Welcome) else None


async def aws(region: ServingRegion, stack: AsyncExitStack, access_key_id: str) -> Client | None:
    client = await stack.enter_async_context(region.connect(region.aws_server))
    await client.send(http(sign("ListKeys", access_key_id=access_key_id)))
    answer = await HttpClient(client).response()
    assert answer.status == 200 or answer.code == "ThrottlingException"
    return client if answer.status == 200 else None


@asynccontextmanager
async def until_closed() -> AsyncIterator[AsyncExitStack]:
    with trio.fail_after(30):
        async with AsyncExitStack() as stack:
            yield stack


@pytest.mark.slow
@pytest.mark.parametrize("connect", [native, aws])
async def test_a_stolen_key_keeps_no_operator_out(connect: Connect) -> None:
    """The stolen key takes the account's whole share. After deactivation, the owner's new key gets all of it."""
    region, withdrawals = region_with_an_operator()
    async with until_closed() as stack:
        thief = [await connect(region, stack, ACCESS_KEY) for _ in range(SHARE)]
        assert None not in thief
        for access_key_id, gets_in in ((ACCESS_KEY, False), (NEW_KEY, False), (OPERATOR, True), (OPERATOR, False)):
            assert (await connect(region, stack, access_key_id) is not None) is gets_in
        region.change_access_key(active=False)
        withdrawals.invalidate([(Table.ACCESS_KEYS, access_key_row(ACCESS_KEY))])
        for client in thief:
            assert await client.stream.receive_some(1) == b""
        owner = [await connect(region, stack, NEW_KEY) for _ in range(SHARE + 1)]
        assert [client is not None for client in owner] == [True] * SHARE + [False]


@pytest.mark.slow
async def test_a_replaced_state_ends_what_it_no_longer_knows() -> None:
    """A snapshot names no rows that changed."""
    region, withdrawals = region_with_an_operator()
    async with until_closed() as stack:
        thief, owner = await native(region, stack, ACCESS_KEY), await native(region, stack, NEW_KEY)
        assert thief is not None
        assert owner is not None
        region.change_access_key(active=False)
        withdrawals.clear()
        assert await thief.is_closed()
        assert region.native_server.connections.access_keys == [NEW_KEY]


@pytest.mark.slow
async def test_a_correction_of_time_ends_the_connections_of_all_sessions() -> None:
    region, withdrawals = region_with_an_operator()
    region.change_access_key(expires=2**62)
    async with until_closed() as stack:
        session, _owner = await native(region, stack, ACCESS_KEY), await native(region, stack, NEW_KEY)
        region.put(Table.TIME_CORRECTION, ONLY_ROW, CorrectionRecord(9, 0, 1, ()))
        withdrawals.invalidate([(Table.TIME_CORRECTION, ONLY_ROW)])
        assert region.native_server.connections.access_keys == [NEW_KEY]
        assert await session.is_closed()


def test_an_access_key_without_connections_is_not_read() -> None:
    """Otherwise every process would verify each new session's row and all its sources."""
    consensus = Mock(spec=[])  # It has no view.
    closer = RevokedConnectionCloser(consensus, [Connections(LIMITS)])
    closer.invalidate([(Table.ACCESS_KEYS, access_key_row(NEW_KEY))])
