"""A request's date is the moment at which the server read it, however long the request then waits."""

from collections.abc import Callable

import pytest
import trio
from trio.testing import MockClock

from keycluster.cluster.schema.commands import decode_command
from keycluster.cluster.schema.records import ONLY_ROW, Table
from keycluster.cluster.schema.region.clock import ClockRecord
from keycluster.cluster.state_machine.requests import AGE_NS_MAX, REMEMBERED_LEAST_NS
from keycluster.cluster.types import SECOND, RunningTime
from keycluster.cluster.wire.frames import encode_requests
from keycluster.cluster.wire.operations import CreateKeyRequest
from keycluster.node.common.server_limits import DEFAULT_LIMITS
from keycluster.node.common.system.suspension import SUSPENDED_NS_MAX
from keycluster.node.kms.serving.api.fair_scheduler import FairScheduler
from tests.support.context_on_memory import NOW
from tests.support.node.kms.serving.api.aws_clients import connected, http, sign
from tests.support.node.kms.serving.api.region import ServingRegion

READ_AT = RunningTime(100 * SECOND)


class LongLine(FairScheduler):
    """A scheduler at which each request waits while the region runs for a minute."""

    region: ServingRegion

    async def run[T](self, account: str, work: Callable[[], T]) -> T:
        self._wait()
        return await super().run(account, work)

    def run_soon(self, account: str, work: Callable[[], None], nursery: trio.Nursery) -> None:
        self._wait()
        super().run_soon(account, work, nursery)

    def _wait(self) -> None:
        clock = ClockRecord(NOW, RunningTime(self.region.applied.running_time + 60 * SECOND))
        self.region.put(Table.CLOCK, ONLY_ROW, clock)


@pytest.fixture
def region() -> ServingRegion:
    region = ServingRegion()
    region.put(Table.CLOCK, ONLY_ROW, ClockRecord(NOW, READ_AT))
    region.dispatch.scheduler = scheduler = LongLine()
    scheduler.region = region
    return region


def test_what_lies_unread_behind_others_is_read_while_it_is_remembered() -> None:
    """Requests are dated when they are read, which may be only after earlier responses on the connection."""
    unread_s = DEFAULT_LIMITS.http_deadline_seconds + DEFAULT_LIMITS.write_seconds
    assert unread_s * SECOND + SUSPENDED_NS_MAX + AGE_NS_MAX < REMEMBERED_LEAST_NS


def dates(region: ServingRegion) -> list[RunningTime]:
    return [decode_command(command).asked for command in region.applied.proposed]


async def test_native_request_that_waits_for_a_turn_keeps_its_date(region: ServingRegion) -> None:
    """Otherwise a long queue would make an old request look new."""
    async with region.native() as client:
        before = region.applied.running_time
        await client.send(encode_requests([client.request("CreateKey", CreateKeyRequest())]))
        await client.replies(1)
    assert dates(region) == [before]


async def test_pipelined_requests_have_the_date_of_their_receive(region: ServingRegion) -> None:
    """The last of them may be carried out minutes later."""
    async with connected(region) as client:
        await client.raw.send(3 * http(sign("CreateKey")))
        for _ in range(3):
            await client.response()
    assert dates(region) == [READ_AT] * 3


async def test_pipelined_requests_share_one_deadline(autojump_clock: MockClock) -> None:
    """This keeps later requests from staying unread for longer than one request may take."""
    region = ServingRegion()
    region.applied.hold = trio.Event()
    async with connected(region) as client:
        await client.raw.send(3 * http(sign("CreateKey")))
        codes = [(await client.response()).code for _ in range(3)]
    assert codes == ["DependencyTimeoutException"] * 3
    assert trio.current_time() == pytest.approx(20, abs=0.1)
