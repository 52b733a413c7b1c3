"""One connection: shared frames, replies in any order, bounds, deadlines, cancellation and silence."""

import math
import random
import time
from collections.abc import Awaitable, Callable
from contextlib import asynccontextmanager

import anyio
import anyio.lowlevel
import msgspec
import pytest

from keycluster import KeyClient, errors
from keycluster.client import connection as connection_module
from keycluster.client import region as region_module
from keycluster.client.runtime import current_runtime
from keycluster.cluster.wire import frames
from tests.support.client.fake_region import AnyRequest, Hold, RegionOf, echo, hold
from tests.support.client.loops import Run
from tests.support.waiting import until

EMPTY = msgspec.Raw(b"\x80")


async def encrypt_many(client: KeyClient, count: int, answers: list[int] | None = None) -> None:
    """Makes `count` concurrent calls with distinct plaintexts, and checks that each gets its own response."""

    async def one(number: int) -> None:
        plaintext = b"%d" % number
        answer = await client.encrypt(key_id="k", plaintext=plaintext)
        assert answer.ciphertext_blob == b"sealed:" + plaintext
        if answers is not None:
            answers.append(number)

    async with anyio.create_task_group() as group:
        for number in range(count):
            group.start_soon(one, number)


def test_a_client_with_a_user_agent_logs_in(run: Run, region_of: RegionOf) -> None:
    async def body() -> None:
        async with region_of(1) as region, KeyClient(region.endpoints(), user_agent="app") as client:
            await encrypt_many(client, 1)

    run(body)


def test_concurrent_calls_share_frames(run: Run, region_of: RegionOf) -> None:
    """64 concurrent calls arrive in one frame, and so do the calls that their responses trigger."""

    async def body() -> None:
        async with region_of(1) as region, region.client() as client:
            node = region.nodes[0]
            await encrypt_many(client, 64)
            assert [len(batch) for batch in node.batches] == [64]
            node.batches.clear()

            async def ten_in_a_row() -> None:
                for _ in range(10):
                    await client.encrypt(key_id="k", plaintext=b"x")

            async with anyio.create_task_group() as group:
                for _ in range(64):
                    group.start_soon(ten_in_a_row)
            assert len(node.requests) == 640
            assert len(node.batches) <= 40

    run(body)


@pytest.mark.parametrize("seed", range(5))
def test_replies_in_any_order_reach_their_callers(run: Run, region_of: RegionOf, seed: int) -> None:
    """Each caller gets its own reply, in any order and despite replies with unknown numbers."""

    async def body() -> None:
        shuffle = random.Random(seed)
        async with region_of(1) as region, region.client() as client:
            node = region.nodes[0]
            node.handler = hold
            answers: list[int] = []
            async with anyio.create_task_group() as group:
                group.start_soon(encrypt_many, client, 30, answers)
                await until(lambda: len(node.held) == 30)
                stream, _ = node.held[0]
                strays: list[frames.Reply[dict[str, str]]] = [
                    frames.Reply(2**31, False, {}),
                    frames.Reply(77_777, True, {}),
                ]
                await stream.send(frames.encode_replies(strays))
                await node.release(lambda held: shuffle.sample(held, len(held)))
            assert sorted(answers) == list(range(30))

    run(body)


@pytest.mark.parametrize(("ours", "theirs"), [(4, 1024), (1024, 4)])
def test_calls_in_flight_are_bounded(run: Run, region_of: RegionOf, ours: int, theirs: int) -> None:
    """Requests in flight stay within the client's and the node's limits. The rest wait and are sent in turn."""

    async def body() -> None:
        async with region_of(1) as region:
            node = region.nodes[0]
            node.welcome["requests_in_flight_max"] = theirs
            node.handler = hold
            async with region.client(in_flight_max=ours) as client, anyio.create_task_group() as group:
                group.start_soon(encrypt_many, client, 20)
                for _ in range(5):
                    await until(lambda: len(node.held) >= 4)
                    assert len(node.held) == 4
                    assert client.statistics()[0].in_flight == 4
                    await node.release()

    run(body)


def test_frames_stay_within_the_nodes_limit(run: Run, region_of: RegionOf) -> None:
    """Large requests are split over frames that the node accepts. One that fits no frame is rejected locally."""

    async def body() -> None:
        async with region_of(1) as region:
            node = region.nodes[0]
            node.welcome["frame_bytes_max"] = 20_000
            async with region.client() as client:
                async with anyio.create_task_group() as group:
                    for _ in range(20):
                        group.start_soon(lambda: client.encrypt(key_id="k", plaintext=bytes(4000)))
                assert len(node.requests) == 20
                assert max(len(batch) for batch in node.batches) == 4
                with pytest.raises(errors.RequestTooLarge, match="is the limit"):
                    await client.encrypt(key_id="k", plaintext=bytes(20_000))
                await client.encrypt(key_id="k", plaintext=bytes(19_500))

    run(body)


def test_arguments_that_cannot_be_said_fail_at_their_caller(run: Run, region_of: RegionOf) -> None:
    """A value that can't be encoded fails its own call, and no other on the connection."""

    async def body() -> None:
        async with region_of(1) as region, region.client() as client:
            with pytest.raises(TypeError):
                # The wrong type is under test.
                await client.encrypt(key_id="k", plaintext=object())  # type: ignore[arg-type]
            with pytest.raises(TypeError, match="expected a list"):
                await client.untag_resource(key_id="k", tag_keys="Name")
            with pytest.raises(UnicodeEncodeError):
                await client.encrypt(key_id="\ud800", plaintext=b"x")
            await encrypt_many(client, 3)

    run(body)


# Time.


@pytest.mark.slow
def test_call_ends_at_its_deadline(run: Run, region_of: RegionOf) -> None:
    """A call without a response times out, and a write reports that it may have been applied."""

    async def body() -> None:
        async with region_of(1) as region, region.client(timeout=0.3) as client:
            region.nodes[0].handler = hold
            start = anyio.current_time()
            with pytest.raises(errors.DeadlineExceeded, match=r"Encrypt within the timeout$"):
                await client.encrypt(key_id="k", plaintext=b"x")
            with pytest.raises(errors.DeadlineExceeded, match="may have taken effect"):
                await client.create_key(timeout=0.1)
            assert 0.4 <= anyio.current_time() - start < 1.0
            first, second = region.nodes[0].requests
            assert 250 <= first.deadline_ms <= 300
            assert 50 <= second.deadline_ms <= 100

    run(body)


def test_call_is_not_sent_after_its_deadline(run: Run, region_of: RegionOf) -> None:
    """After the process was paused or its loop blocked, the writer runs before the timeout check. Meanwhile another
    node may have applied the write, and another call undone it. Later calls are sent."""

    async def body() -> None:
        async with region_of(1) as region, region.client() as client:
            await client.encrypt(key_id="k", plaintext=b"x")
            connection = client._region._pool.nodes[0].connection
            assert connection is not None

            def queue(seconds: float) -> connection_module._PendingCall:
                deadline = connection._now() + seconds
                call = connection_module._PendingCall("Encrypt", msgspec.Raw(b"\x80"), None, deadline, anyio.Event())
                connection._queue.append(call)
                return call

            late, just_in_time, early = queue(-0.05), queue(0.0009), queue(10)
            requests = connection._next_batch()
            assert isinstance(late.failure, connection_module.NotSentInTime)
            assert late.ended
            assert [request.id for request in requests] == [just_in_time.number, early.number]
            assert requests[0].deadline_ms == 1
            assert len(frames.decode_requests(frames.encode_requests(requests)[frames.LENGTH_BYTES :])) == 2

    run(body)


def test_sooner_deadline_among_later_ones_is_kept(run: Run, region_of: RegionOf) -> None:
    """A short call behind long ones times out on time, and the long ones continue."""

    async def body() -> None:
        async with region_of(1) as region, region.client() as client, anyio.create_task_group() as group:
            node = region.nodes[0]
            node.handler = hold
            group.start_soon(encrypt_many, client, 5)
            await until(lambda: len(node.held) == 5)
            with pytest.raises(errors.DeadlineExceeded):
                await client.encrypt(key_id="k", plaintext=b"x", timeout=0.05)
            assert len(node.held) == 6
            await node.release()

    run(body)


@pytest.mark.parametrize("seconds", [1e9, math.inf])
def test_very_long_timeout_is_told_as_the_longest_there_is(run: Run, region_of: RegionOf, seconds: float) -> None:
    """The node's limit on deadlines is respected, even if the caller would wait forever."""

    async def body() -> None:
        async with region_of(1) as region, region.client(timeout=seconds) as client:
            await client.encrypt(key_id="k", plaintext=b"x", timeout=seconds)
            await client.encrypt(key_id="k", plaintext=b"x")
            assert [request.deadline_ms for request in region.nodes[0].requests] == [frames.DEADLINE_MS_MAX] * 2

    run(body)


def test_timeout_that_is_no_number_is_refused_and_harms_nobody(run: Run, region_of: RegionOf) -> None:
    """The caller gets an error, and the client keeps working."""

    async def body() -> None:
        async with region_of(1) as region, region.client() as client:
            with pytest.raises(ValueError, match="seconds"):
                await client.encrypt(key_id="k", plaintext=b"x", timeout=math.nan)
            await client.encrypt(key_id="k", plaintext=b"x")

    run(body)


def test_cancelled_call_is_given_up_and_its_late_answer_dropped(run: Run, region_of: RegionOf) -> None:
    """A cancel scope ends a call immediately, and its late response is ignored."""

    async def body() -> None:
        async with region_of(1) as region, region.client() as client:
            node = region.nodes[0]
            node.handler = hold
            with anyio.move_on_after(0.05) as scope:
                await client.encrypt(key_id="k", plaintext=b"x")
            assert scope.cancelled_caught
            node.handler = echo
            await node.release()
            await encrypt_many(client, 3)
            assert node.log_ins == 1

    run(body)


def test_call_cancelled_before_it_was_sent_is_not_sent(run: Run, region_of: RegionOf) -> None:
    """A call that is cancelled while it is queued never reaches the node."""

    async def body() -> None:
        async with region_of(1) as region, region.client(in_flight_max=1) as client:
            node = region.nodes[0]
            node.handler = hold
            async with anyio.create_task_group() as group:
                group.start_soon(encrypt_many, client, 1)
                await until(lambda: node.held)
                with anyio.move_on_after(0.05):
                    await client.create_key()
                node.handler = echo
                await node.release()
            await encrypt_many(client, 1)
            assert [request.operation for request in node.requests] == ["Encrypt", "Encrypt"]

    run(body)


def test_write_that_times_out_in_the_queue_is_known_to_be_unsent(run: Run, region_of: RegionOf) -> None:
    async def body() -> None:
        async with region_of(1) as region, region.client(in_flight_max=1) as client:
            node = region.nodes[0]
            node.handler = hold
            async with anyio.create_task_group() as group:
                group.start_soon(encrypt_many, client, 1)
                await until(lambda: node.held)
                with pytest.raises(errors.DeadlineExceeded, match=r"^CreateKey could not be sent within the timeout$"):
                    await client.create_key(timeout=0.2)
                node.handler = echo
                await node.release()
            await encrypt_many(client, 1)
            assert [request.operation for request in node.requests] == ["Encrypt", "Encrypt"]

    run(body)


@pytest.mark.slow
@pytest.mark.parametrize("was_refused", [True, False], ids=["refused", "lost"])
def test_retry_that_times_out_in_the_queue_has_the_first_attempts_outcome(
    run: Run, region_of: RegionOf, was_refused: bool
) -> None:
    """The second node's connection is full, so the write never gets there."""

    async def body() -> None:
        async with region_of(2) as region, region.client(in_flight_max=1) as client:
            first, second = region.nodes
            first.handler = (lambda request: errors.KeyUnavailableException("no lease")) if was_refused else hold
            second.handler = hold

            async def write() -> None:
                error = errors.KeyUnavailableException if was_refused else errors.DeadlineExceeded
                with pytest.raises(error, match="no lease" if was_refused else "may have taken effect"):
                    await client.create_key(timeout=0.4)

            async with anyio.create_task_group() as blocker:
                blocker.start_soon(encrypt_many, client.at("node-2"), 1)
                await until(lambda: second.held)
                async with anyio.create_task_group() as writer:
                    writer.start_soon(write)
                    if not was_refused:
                        await until(lambda: first.held)
                        await first.hang_up()
                await second.release()
            assert [[one.operation for one in node.requests] for node in region.nodes] == [["CreateKey"], ["Encrypt"]]

    run(body)


def test_given_up_calls_count_as_in_flight_until_answered(run: Run, region_of: RegionOf) -> None:
    """Timed-out calls still load the node, so they count towards the limit."""

    async def body() -> None:
        async with region_of(1) as region, region.client(in_flight_max=3) as client:
            node = region.nodes[0]
            node.handler = hold
            for _ in range(5):
                with pytest.raises(errors.DeadlineExceeded):
                    await client.encrypt(key_id="k", plaintext=b"x", timeout=0.03)
            assert len(node.requests) == 3
            node.handler = echo
            await node.release()
            await encrypt_many(client, 3)

    run(body)


@pytest.mark.slow
def test_refusal_is_not_hidden_by_the_deadline(run: Run, region_of: RegionOf) -> None:
    """A read that was rejected and then timed out raises the rejection. A write reports an unknown outcome."""

    async def body() -> None:
        async with region_of(2) as region, region.client() as client:
            first, second = region.nodes
            first.handler = lambda request: errors.KeyUnavailableException("no lease")
            second.handler = hold
            with pytest.raises(errors.KeyUnavailableException, match="no lease"):
                await client.describe_key(key_id="k", timeout=0.1)
            first.handler = lambda request: errors.KMSInternalException("no leader")
            await until(lambda: client._region._pool.by_name["node-1"].is_usable(anyio.current_time()))
            client._region._pool.by_name["node-1"].mark_answered()
            with pytest.raises(errors.DeadlineExceeded, match="may have taken effect") as caught:
                await client.create_key(timeout=0.1)
            assert isinstance(caught.value.__cause__, errors.KMSInternalException)

    run(body)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("refusal", "shown"),
    [
        (errors.ThrottlingException("The disk is full."), "ThrottlingException: The disk is full"),
        (errors.KMSInternalException(), "KMSInternalException: the node had an internal error"),
    ],
    ids=["with-message", "without-message"],
)
def test_write_whose_last_retry_times_out_names_the_earlier_refusal(
    run: Run, region_of: RegionOf, refusal: errors.KmsError, shown: str
) -> None:
    """Any retry can start too late for its response. The CLI prints only the message, so the cause must be in it."""

    async def body() -> None:
        async with region_of(1) as region, region.client() as client:
            node = region.nodes[0]

            def refuse_once(request: AnyRequest) -> errors.KmsError:
                node.handler = hold
                return refusal

            node.handler = refuse_once
            with pytest.raises(errors.DeadlineExceeded, match=f"may have taken effect.*{shown}"):
                await client.create_key(timeout=1)

    run(body)


def test_change_that_was_never_sent_is_not_said_to_be_perhaps_made(
    run: Run, region_of: RegionOf, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A write that was still queued when the connection broke has a known outcome, so the rejection is raised."""
    monkeypatch.setattr(
        region_module, "PAUSE_SECONDS_MIN", 60.0
    )  # Prevents a second round, in which a response could arrive late.
    monkeypatch.setattr(region_module, "PAUSE_SECONDS_MAX", 60.0)

    async def body() -> None:
        async with region_of(2) as region, region.client(in_flight_max=1) as client:
            first, second = region.nodes
            first.handler = hold
            second.handler = lambda request: errors.KeyUnavailableException("no lease")
            async with anyio.create_task_group() as group:

                async def refused(call: Awaitable[object]) -> None:
                    with pytest.raises(errors.KeyUnavailableException):
                        await call

                group.start_soon(refused, client.encrypt(key_id="k", plaintext=b"x", timeout=30))
                await until(lambda: first.held)
                group.start_soon(refused, client.create_key(timeout=30))
                await anyio.wait_all_tasks_blocked()
                first.handler = second.handler
                await first.hang_up()
            assert "CreateKey" in {request.operation for request in second.requests}

    run(body)


def test_silent_node_is_left_for_another(run: Run, region_of: RegionOf, monkeypatch: pytest.MonkeyPatch) -> None:
    """A node that is silent while calls wait gets a health check and is then abandoned for another."""

    async def body() -> None:
        monkeypatch.setattr(connection_module, "WATCH_SECONDS", 0.05)
        monkeypatch.setattr(connection_module, "SILENCE_SECONDS_MAX", 0.1)
        async with region_of(2) as region, region.client() as client:
            region.nodes[0].handler = hold  # Holds the health check too.
            start = anyio.current_time()
            await encrypt_many(client, 5)
            assert anyio.current_time() - start < 2
            signs = [request for batch in region.nodes[0].batches for request in batch][5:]
            assert [request.operation for request in signs] == ["NodeStatus"]

    run(body)


class StreamUnderAHeldUpLoop:
    """A node that responds only after a health check. Reading takes a few turns of the loop, during which the
    application blocks it."""

    certificate = b""
    has_output = False

    def __init__(self, hold_up: Callable[[], None]) -> None:
        self._hold_up = hold_up
        self._splitter = frames.FrameSplitter(frames.FRAME_BYTES_MAX)
        self._requests: list[AnyRequest] = []
        self._asked = anyio.Event()

    def write_nowait(self, content: bytes) -> None:
        for body in self._splitter.feed(content):
            self._requests += frames.decode_requests(body)
        if self._requests[-1].operation == connection_module.SIGN_OF_LIFE:
            self._asked.set()

    async def flush(self) -> None:
        raise AssertionError("there is nothing to flush")

    async def receive(self) -> bytes:
        await self._asked.wait()
        self._asked = anyio.Event()
        self._hold_up()
        for _ in range(3):
            await anyio.lowlevel.checkpoint()
        return frames.encode_replies([frames.Reply(request.id, False, EMPTY) for request in self._requests])

    async def aclose(self) -> None:
        return


def test_node_is_not_called_silent_for_a_held_up_loop(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    """An application that computes for seconds starves the reader, while the node's response waits in the socket."""

    async def body() -> None:
        monkeypatch.setattr(connection_module, "WATCH_SECONDS", 0.05)
        monkeypatch.setattr(connection_module, "SILENCE_SECONDS_MAX", 0.1)
        stream = StreamUnderAHeldUpLoop(lambda: time.sleep(0.2))
        welcome = frames.Welcome(bytes(32), frames.FRAME_BYTES_MAX, 10)
        connection = connection_module.Connection(stream, welcome, current_runtime(), in_flight_max=10)
        async with anyio.create_task_group() as group:
            group.start_soon(connection.run)
            deadline = anyio.current_time() + 5
            reply = await connection.ask("Encrypt", EMPTY, request_id=None, deadline=deadline)
            assert not reply.failed
            connection.close()

    run(body)


class BatchingNodeStream:
    """A node that responds to all requests in flight together. Like asyncio's sockets, it sends and then yields."""

    def __init__(self) -> None:
        self.sent = 0
        self._buffered: list[AnyRequest] = []
        self._unanswered: list[AnyRequest] = []

    @property
    def has_output(self) -> bool:
        return bool(self._buffered)

    def write_nowait(self, frame: bytes) -> None:
        self._buffered += frames.decode_requests(frame[4:])

    async def flush(self) -> None:
        self.sent += len(self._buffered)
        self._unanswered += self._buffered
        self._buffered = []
        await anyio.lowlevel.checkpoint()

    async def receive(self) -> bytes:
        await anyio.wait_all_tasks_blocked()
        requests, self._unanswered = self._unanswered, []
        return frames.encode_replies([frames.Reply(request.id, False, EMPTY) for request in requests])

    async def aclose(self) -> None:
        return


def test_queued_calls_are_sent_before_answered_callers_run() -> None:
    """Otherwise the node and the client would take turns. Only asyncio runs tasks in the order of their wake-ups."""
    limit, stream, sent = 3 * frames.REQUESTS_PER_BATCH, BatchingNodeStream(), []

    async def call(connection: connection_module.Connection) -> None:
        await connection.ask("Encrypt", EMPTY, request_id=None, deadline=anyio.current_time() + 60)
        sent.append(stream.sent)

    async def body() -> None:
        welcome = frames.Welcome(bytes(32), frames.FRAME_BYTES_MAX, limit)
        connection = connection_module.Connection(stream, welcome, current_runtime(), in_flight_max=limit)
        async with anyio.create_task_group() as group:
            group.start_soon(connection.run)
            async with anyio.create_task_group() as callers:
                for _ in range(2 * limit):
                    callers.start_soon(call, connection)
            connection.close()

    anyio.run(body, backend="asyncio")
    assert set(sent) == {2 * limit}


def test_queued_calls_stay_unsent_once_the_node_is_closing(run: Run) -> None:
    """A write that was sent has an unknown outcome."""
    stream, were_sent = BatchingNodeStream(), []
    closing = frames.Reply(0, True, frames.Failure("ThrottlingException", "Rate exceeded", True))

    async def receive() -> bytes:
        await anyio.wait_all_tasks_blocked()
        return frames.encode_replies([frames.Reply(1, False, EMPTY), closing])

    async def call(connection: connection_module.Connection) -> None:
        try:
            await connection.ask("DisableKey", EMPTY, request_id=None, deadline=anyio.current_time() + 60)
        except connection_module.ConnectionLost as lost:
            were_sent.append(lost.was_sent)

    async def body() -> None:
        stream.receive = receive
        welcome = frames.Welcome(bytes(32), frames.FRAME_BYTES_MAX, 1)
        connection = connection_module.Connection(stream, welcome, current_runtime(), in_flight_max=1)
        async with anyio.create_task_group() as group:
            group.start_soon(connection.run)
            for _ in range(3):
                group.start_soon(call, connection)

    run(body)
    assert were_sent == [False, False]


class SlowNodeStream:
    """A node that responds to one request every `SECONDS`, in order."""

    SECONDS = 0.01
    has_output = False

    def __init__(self) -> None:
        self._sent, self._unanswered = anyio.create_memory_object_stream[AnyRequest](math.inf)

    def write_nowait(self, frame: bytes) -> None:
        for request in frames.decode_requests(frame[4:]):
            self._sent.send_nowait(request)

    async def receive(self) -> bytes:
        request = await self._unanswered.receive()
        await anyio.sleep(self.SECONDS)
        return frames.encode_replies([frames.Reply(request.id, False, EMPTY)])

    async def aclose(self) -> None:
        self._sent.close()
        self._unanswered.close()


@asynccontextmanager
async def calls_to_a_slow_node(outcomes: list[bool]):
    """Yields a function that makes a call with a timeout of one second, and a task group for the callers."""
    welcome = frames.Welcome(bytes(32), frames.FRAME_BYTES_MAX, 20)
    connection = connection_module.Connection(SlowNodeStream(), welcome, current_runtime(), in_flight_max=20)

    async def call() -> None:
        try:
            await connection.ask("Encrypt", EMPTY, request_id=None, deadline=anyio.current_time() + 1)
            outcomes.append(True)
        except errors.DeadlineExceeded:
            outcomes.append(False)

    async with anyio.create_task_group() as group:
        group.start_soon(connection.run)
        async with anyio.create_task_group() as callers:
            yield call, callers
        connection.close()


@pytest.mark.slow
async def test_calls_still_succeed_in_a_lasting_overload(autojump_clock) -> None:
    outcomes, capacity = [], 2_000
    async with calls_to_a_slow_node(outcomes) as (call, callers):
        for _ in range(2 * capacity):
            callers.start_soon(call)
            await anyio.sleep(SlowNodeStream.SECONDS / 2)
    assert sum(outcomes) >= 0.9 * capacity


async def test_burst_succeeds_after_the_node_has_stalled_once(autojump_clock, monkeypatch) -> None:
    outcomes = []
    async with calls_to_a_slow_node(outcomes) as (call, callers):
        for seconds_a_request in (0.06, 0.001):  # The first burst's round trip exceeds the timeout.
            outcomes.clear()
            monkeypatch.setattr(SlowNodeStream, "SECONDS", seconds_a_request)
            for _ in range(100):
                callers.start_soon(call)
            await anyio.sleep(3)
    assert outcomes == 100 * [True]


@pytest.mark.parametrize(("free_batches", "is_sent"), [(2, True), (1, False)])
async def test_late_calls_are_dropped_after_a_miss_only_if_they_exceed_the_limit(free_batches, is_sent) -> None:
    """A queue that is longer than a frame, but fits in flight, is no overload."""
    limit, stream = free_batches * frames.REQUESTS_PER_BATCH, SlowNodeStream()
    welcome = frames.Welcome(bytes(32), frames.FRAME_BYTES_MAX, limit)
    connection = connection_module.Connection(stream, welcome, current_runtime(), in_flight_max=limit)
    now = anyio.current_time()
    connection._missed_at, connection._round_trip = now, 100
    for _ in range(2 * frames.REQUESTS_PER_BATCH):
        connection._queue.append(connection_module._PendingCall("Encrypt", EMPTY, None, now + 100, anyio.Event()))
    assert bool(connection._next_batch()) == is_sent
    await stream.aclose()


async def test_deadlines_of_many_calls_are_checked_in_few_passes(autojump_clock, monkeypatch) -> None:
    """Each pass reads all waiting calls, so one for each deadline would take quadratic time."""
    passes, outcomes, calls = [], [], 2_000
    monkeypatch.setattr(connection_module.Connection, "_check_silence", lambda _, now: passes.append(now) or 1.0)
    monkeypatch.setattr(SlowNodeStream, "SECONDS", 10)
    async with calls_to_a_slow_node(outcomes) as (call, callers):
        for _ in range(calls):
            callers.start_soon(call)
            await anyio.sleep(1e-5)
    assert outcomes == calls * [False]
    assert len(passes) < calls / 10
    assert anyio.current_time() < 1.1


async def test_calls_that_need_most_of_their_timeout_all_succeed(autojump_clock) -> None:
    outcomes = []

    async def ten_in_a_row() -> None:
        for _ in range(10):
            await call()

    async with calls_to_a_slow_node(outcomes) as (call, callers):
        for _ in range(95):
            callers.start_soon(ten_in_a_row)
    assert all(outcomes)


def test_node_that_gives_signs_of_life_may_take_its_time(
    run: Run, region_of: RegionOf, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A slow response is awaited as long as the node responds to health checks, even with an error."""

    async def body() -> None:
        monkeypatch.setattr(connection_module, "WATCH_SECONDS", 0.02)
        monkeypatch.setattr(connection_module, "SILENCE_SECONDS_MAX", 0.04)
        async with region_of(2) as region, region.client() as client:
            node = region.nodes[0]

            def slow(request: AnyRequest) -> object:
                if request.operation == "NodeStatus":
                    return errors.AccessDeniedException("not an operator")
                raise Hold

            node.handler = slow
            async with anyio.create_task_group() as group:
                group.start_soon(encrypt_many, client, 1)
                await until(lambda: sum(len(batch) for batch in node.batches) >= 6)
                await node.release()
            assert region.nodes[1].requests == []

    run(body)


def test_reply_about_the_connection_ends_it(run: Run, region_of: RegionOf, monkeypatch: pytest.MonkeyPatch) -> None:
    """A reply numbered 0 gives the reason for closing. Waiting calls are retried elsewhere immediately."""

    async def body() -> None:
        monkeypatch.setattr(connection_module, "WATCH_SECONDS", 100)
        async with region_of(2) as region, region.client() as client:
            first = region.nodes[0]
            first.handler = hold
            async with anyio.create_task_group() as group:
                group.start_soon(encrypt_many, client, 2)
                await until(lambda: len(first.held) == 2)
                stream, _ = first.held[0]
                await stream.send(frames.encode_replies([first.reply(0, errors.ThrottlingException("full"))]))
            assert len(region.nodes[1].requests) == 2

    run(body)


def test_numbers_start_again_past_the_last_and_skip_those_in_flight(run: Run, region_of: RegionOf) -> None:
    """Request numbers stay within 32 bits and no two calls in flight share one."""

    async def body() -> None:
        async with region_of(1) as region, region.client() as client:
            node = region.nodes[0]
            node.handler = hold
            connection = client._region._pool.by_name["node-1"].connection
            assert connection is not None
            async with anyio.create_task_group() as group:
                group.start_soon(encrypt_many, client, 2)
                await until(lambda: len(node.held) == 2)
                connection._last_number = 2**32 - 2
                group.start_soon(encrypt_many, client, 2)
                await until(lambda: len(node.held) == 4)
                await node.release()
            assert [request.id for request in node.requests] == [1, 2, 2**32 - 1, 3]

    run(body)


def test_inputs_are_encoded_once_and_as_the_wire_says(run: Run, region_of: RegionOf) -> None:
    """A request is a map with AWS's field names, without the fields that weren't given."""

    async def body() -> None:
        async with region_of(1) as region, region.client() as client:
            await client.describe_key(key_id="alias/a")
            request = region.nodes[0].requests[0]
            assert request.operation == "DescribeKey"
            assert msgspec.msgpack.decode(request.input) == {"KeyId": "alias/a"}

    run(body)
