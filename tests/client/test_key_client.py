"""KeyClient against fake nodes on real sockets: login, responses, errors, retries, timeouts, opening and closing."""

import ssl
from dataclasses import replace
from typing import NoReturn

import anyio
import msgspec
import pytest

from keycluster import KeyClient, errors
from keycluster.client import region as region_module
from keycluster.client.environment import REAL
from keycluster.cluster.wire import frames
from keycluster.cluster.wire.operations import EncryptResponse
from tests.support.client.fake_region import REFUSAL_SECONDS, AnyRequest, Authority, RegionOf, drop, hold
from tests.support.client.loops import Run
from tests.support.waiting import until


def test_call_gives_the_typed_answer(run: Run, region_of: RegionOf) -> None:
    """A call returns the operation's response type. Times, lists and nested fields are typed too."""

    async def body() -> None:
        async with region_of(1) as region, region.client() as client:
            answer = await client.encrypt(key_id="k", plaintext=b"text", encryption_context={"a": "b"})
            assert answer.ciphertext_blob == b"sealed:text"
            assert len((await client.create_key(description="d")).key_metadata.key_id) == 32
        sent = region.nodes[0].requests
        assert msgspec.msgpack.decode(sent[0].input) == {
            "KeyId": "k",
            "Plaintext": b"text",
            "EncryptionContext": {"a": "b"},
        }
        assert [request.request_id is None for request in sent] == [True, False]

    run(body)


def test_refusal_is_raised_as_it_is_and_not_retried(run: Run, region_of: RegionOf) -> None:
    """A non-retryable error from the first node reaches the caller immediately, with its message."""

    async def body() -> None:
        async with region_of(3) as region, region.client() as client:
            for node in region.nodes:
                node.handler = lambda request: errors.DisabledException("key is disabled")
            with pytest.raises(errors.DisabledException, match="key is disabled"):
                await client.encrypt(key_id="k", plaintext=b"x")
        assert [len(node.requests) for node in region.nodes] == [1, 0, 0]

    run(body)


def test_error_inside_the_context_comes_out_as_itself(run: Run, region_of: RegionOf) -> None:
    """An exception inside `async with` isn't wrapped in a group by the client's own tasks."""

    async def body() -> None:
        async with region_of(1) as region:
            with pytest.raises(ZeroDivisionError):
                async with region.client():
                    raise ZeroDivisionError
            with pytest.raises(
                errors.UnknownOperationException, match="doesn't know ListKeys, because it runs an older"
            ):
                async with region.client() as client:
                    await client.list_keys()

    run(body)


# Login.


def test_wrong_secret_is_told_on_entry(run: Run, region_of: RegionOf) -> None:
    """A rejected login raises the region's own error when the client is opened."""

    async def body() -> None:
        async with region_of(3) as region:
            credentials = type(region.endpoints().credentials)("TESTACCESSKEY0000001", "another secret")
            with pytest.raises(errors.InvalidSignatureException, match="wrong secret"):
                async with region.client(credentials=credentials):
                    pytest.fail("opened")

    run(body)


@pytest.mark.parametrize("claim", [("us-east-1", "node-9"), ("eu-west-1", "node-1")], ids=["node", "region"])
def test_another_node_at_the_address_is_not_trusted(run: Run, region_of: RegionOf, claim: tuple[str, str]) -> None:
    """A server that claims to be another node, or in another region, gets no proof and no request."""

    async def body() -> None:
        async with region_of(1) as region:
            region.nodes[0].claims = claim
            with pytest.raises(errors.NodeNotTrusted, match="responded at the address"):
                async with region.client(timeout=0.5):
                    pytest.fail("opened")
            assert region.nodes[0].log_ins == 0

    run(body)


def test_node_without_the_secret_is_not_trusted(run: Run, region_of: RegionOf) -> None:
    """A server with a wrong proof gets no request, even if it accepts our proof."""

    async def body() -> None:
        async with region_of(2) as region:
            region.nodes[0].secret = "not the secret"
            async with region.client() as client:
                await client.encrypt(key_id="k", plaintext=b"x")
            assert region.nodes[0].batches == []
            assert len(region.nodes[1].requests) == 1

    run(body)


def test_proof_is_bound_to_the_certificate(run: Run, region_of: RegionOf) -> None:
    """A proof for a connection with another certificate, as a man in the middle would relay, is rejected."""

    async def body() -> None:
        async with region_of(1) as region:
            region.nodes[0].fingerprint = bytes(32)
            with pytest.raises(errors.InvalidSignatureException):
                async with region.client(timeout=0.5):
                    pytest.fail("opened")

    run(body)


def test_certificate_of_another_authority_is_not_trusted(
    run: Run, region_of: RegionOf, other_authority: Authority
) -> None:
    """Only certificates from the region's client CA are accepted, and only for the host that was dialled."""

    async def body() -> None:
        async with region_of(1) as region:
            with pytest.raises(errors.NodeNotTrusted, match="certificate"):
                # It fails immediately, not at the timeout.
                async with region.client(timeout=100, ca_file=other_authority.file):
                    pytest.fail("opened")
            region.nodes[0].context, _ = region.authority.server_context("127.0.0.2")
            with pytest.raises(errors.NodeNotTrusted, match="certificate"):
                async with region.client(timeout=100):
                    pytest.fail("opened")

    run(body)


@pytest.mark.slow
def test_older_tls_is_refused(run: Run, region_of: RegionOf) -> None:
    """A server without TLS 1.3 is rejected."""

    async def body() -> None:
        async with region_of(1) as region:
            region.nodes[0].context.maximum_version = ssl.TLSVersion.TLSv1_2
            with pytest.raises(errors.NodesUnreachable, match="TLS"):
                async with region.client(timeout=0.5):
                    pytest.fail("opened")

    run(body)


def test_log_in_that_another_node_may_grant_is_tried_there(run: Run, region_of: RegionOf) -> None:
    """A node that can't validate the access key doesn't prevent the client from opening."""

    async def body() -> None:
        async with region_of(2) as region:
            region.nodes[0].refusal = frames.Refused("KeyUnavailableException", "no lease", True)
            async with region.client() as client:
                await client.encrypt(key_id="k", plaintext=b"x")
            assert len(region.nodes[1].requests) == 1

    run(body)


@pytest.mark.slow
def test_a_withdrawn_key_is_told_by_slow_nodes_too(run: Run, region_of: RegionOf) -> None:
    """Each node rejects the login later than a call waits for it. The rejection still counts when it arrives."""

    async def body() -> None:
        async with region_of(3) as region, region.client() as client:
            for node in region.nodes:
                node.refusal = frames.Refused("UnrecognizedClientException", "withdrawn", False)
                node.refuses_after_s = 2 * region_module.CONNECT_PATIENCE_SECONDS
                await node.hang_up()
            with anyio.fail_after(5), pytest.raises(errors.UnrecognizedClientException, match="withdrawn"):
                await client.encrypt(key_id="k", plaintext=b"x")

    run(body)


@pytest.mark.slow
def test_no_node_at_all_is_told_on_entry(run: Run, region_of: RegionOf) -> None:
    """If nothing listens, the client reports each node's failure within its timeout."""

    async def body() -> None:
        async with region_of(2) as region:
            client = region.client(timeout=0.5 + REFUSAL_SECONDS)
        with pytest.raises(errors.NodesUnreachable, match=r"node-1: connecting failed.*node-2: connecting") as raised:
            async with client:
                pytest.fail("opened")
        assert "('" not in str(raised.value), "it quotes an address as a Python tuple"

    run(body)


# Choosing a node.


def test_own_zone_is_preferred(run: Run, region_of: RegionOf) -> None:
    """All calls go over one connection to the node in the caller's AZ, as long as it responds."""

    async def body() -> None:
        async with region_of(3) as region, region.client(az="az-2") as client:
            for _ in range(5):
                await client.encrypt(key_id="k", plaintext=b"x")
        assert [(len(node.requests), node.log_ins) for node in region.nodes] == [(0, 0), (5, 1), (0, 0)]

    run(body)


def test_pinned_calls_go_to_that_node_only(run: Run, region_of: RegionOf) -> None:
    """`at` uses only the given node, even if that node has no lease."""

    async def body() -> None:
        async with region_of(3) as region, region.client() as client:
            await client.at("node-3").encrypt(key_id="k", plaintext=b"x")
            region.nodes[2].handler = lambda request: errors.KeyUnavailableException("no lease")
            with pytest.raises(errors.KeyUnavailableException):
                await client.at("node-3").encrypt(key_id="k", plaintext=b"x", timeout=0.1)
            assert [len(node.requests) for node in region.nodes[:2]] == [0, 0]
            with pytest.raises(ValueError, match="no node node-9"):
                client.at("node-9")

    run(body)


def test_node_without_a_lease_is_left_alone_for_a_while(run: Run, region_of: RegionOf) -> None:
    """After a retryable error the call goes straight to the next node, and later calls avoid the first for a while."""

    async def body() -> None:
        async with region_of(2) as region, region.client() as client:
            first, second = region.nodes
            first.handler = lambda request: errors.KeyUnavailableException("no lease")
            for _ in range(20):
                await client.encrypt(key_id="k", plaintext=b"x")
            assert len(second.requests) == 20
            assert 1 <= len(first.requests) < 5
            first.handler = region.nodes[1].handler
            before = len(first.requests)
            while len(first.requests) < before + 5:
                await client.encrypt(key_id="k", plaintext=b"x")

    run(body)


def test_lost_connection_is_retried_elsewhere(run: Run, region_of: RegionOf) -> None:
    """When a connection breaks under many calls, another node serves all of them."""

    async def body() -> None:
        async with region_of(3) as region, region.client() as client:
            region.nodes[0].handler = drop
            answers: list[EncryptResponse] = []

            async def one(number: int) -> None:
                answers.append(await client.encrypt(key_id="k", plaintext=str(number).encode()))

            async with anyio.create_task_group() as group:
                for number in range(20):
                    group.start_soon(one, number)
            assert {answer.ciphertext_blob for answer in answers} == {b"sealed:%d" % number for number in range(20)}

    run(body)


def test_change_is_retried_under_the_same_request_id(run: Run, region_of: RegionOf) -> None:
    """A write whose response was lost is resent with its request id, so that the region applies it once."""

    async def body() -> None:
        async with region_of(2) as region, region.client() as client:
            region.nodes[0].handler = drop
            made = await client.create_key()
            lost, answered = region.nodes[0].requests[0], region.nodes[1].requests[0]
            assert lost.request_id == answered.request_id
            assert lost.request_id is not None
            assert made.key_metadata.key_id == lost.request_id.hex()
            again = await client.create_key()
            assert again.key_metadata.key_id != made.key_metadata.key_id

    run(body)


def test_dead_node_comes_back_and_is_preferred_again(run: Run, region_of: RegionOf) -> None:
    """Calls continue while the preferred node is down, and return to it automatically once it listens again."""

    async def body() -> None:
        async with region_of(2) as region, region.client() as client:
            first, second = region.nodes
            await client.encrypt(key_id="k", plaintext=b"x")
            first.stop()
            await client.encrypt(key_id="k", plaintext=b"x")
            assert len(second.requests) == 1
            await region.group.start(first.serve)
            await until(lambda: first.log_ins == 2)
            await until(lambda: client._region._pool.by_name["node-1"].connection is not None)
            await client.encrypt(key_id="k", plaintext=b"x")
            assert len(first.requests) == 2

    run(body)


def test_connection_closed_while_idle_is_made_anew(run: Run, region_of: RegionOf) -> None:
    """A node that closes an idle connection is neither marked as down nor redialled. The next call reconnects."""

    async def body() -> None:
        async with region_of(1) as region, region.client() as client:
            known = client._region._pool.by_name["node-1"]
            for _ in range(3):
                await client.encrypt(key_id="k", plaintext=b"x", timeout=2)
                await region.nodes[0].hang_up()
                await until(lambda: not known.is_kept)
                assert known.is_well
        assert region.nodes[0].log_ins == 3

    run(body)


def test_throttled_call_is_tried_later(run: Run, region_of: RegionOf) -> None:
    """Throttled calls are retried until the timeout, and then the last error is raised."""

    async def body() -> None:
        async with region_of(1) as region, region.client() as client:
            answers = [errors.ThrottlingException("slow down")] * 3
            honest = region.nodes[0].handler
            region.nodes[0].handler = lambda request: answers.pop() if answers else honest(request)
            await client.encrypt(key_id="k", plaintext=b"x")
            assert len(region.nodes[0].requests) == 4
            region.nodes[0].handler = lambda request: errors.ThrottlingException("slow down")
            with pytest.raises(errors.ThrottlingException):
                await client.encrypt(key_id="k", plaintext=b"x", timeout=0.2)

    run(body)


@pytest.mark.slow
def test_change_whose_fate_a_node_does_not_know_is_not_called_throttled(run: Run, region_of: RegionOf) -> None:
    """One node reports an unknown outcome and the next is overloaded. The caller gets the unknown outcome."""

    async def body() -> None:
        async with region_of(2) as region, region.client() as client:
            region.nodes[0].handler = lambda request: errors.DependencyTimeoutException("not in time")
            region.nodes[1].handler = lambda request: errors.ThrottlingException("slow down")
            with pytest.raises(errors.DeadlineExceeded, match="may have taken effect"):
                await client.create_key(timeout=0.2)
            with pytest.raises(errors.KmsError):
                await client.describe_key(key_id="k", timeout=0.2)

    run(body)


@pytest.mark.slow
@pytest.mark.parametrize(("asleep", "timeout"), [(3600.0, None), (121.0, 3600.0)])
def test_change_is_not_repeated_after_its_machine_slept(
    run: Run, region_of: RegionOf, asleep: float, timeout: float | None
) -> None:
    """The loop's clock may not count the sleep, but the region may have forgotten the first attempt.

    That holds for any timeout.
    """

    async def body() -> None:
        async with region_of(2) as region:
            slept = 0.0

            def sleep(request: AnyRequest) -> NoReturn:
                nonlocal slept
                slept += asleep
                drop(request)

            environment = replace(REAL, machine_seconds=lambda: slept)
            async with KeyClient(
                region.endpoints(), az="az-1", environment=environment, discover_nodes=False
            ) as client:
                region.nodes[0].handler = drop
                await client.create_key()
                assert [len(node.requests) for node in region.nodes] == [1, 1]
                for node in region.nodes:
                    node.handler = sleep
                with pytest.raises(errors.DeadlineExceeded, match="may have taken effect"):
                    await client.create_key(timeout=timeout)
                assert sum(len(node.requests) for node in region.nodes) == 3

    run(body)


def test_change_that_was_refused_is_tried_for_as_long_as_its_caller_likes(run: Run, region_of: RegionOf) -> None:
    """The rejected attempt had no effect, so no retry can apply the write twice."""

    async def body() -> None:
        async with region_of(1) as region:
            passed = 0.0
            answer = region.nodes[0].handler

            def refuse(request: AnyRequest) -> object:
                nonlocal passed
                passed += 100.0
                return errors.ThrottlingException("slow down") if passed < 500 else answer(request)

            environment = replace(REAL, machine_seconds=lambda: passed)
            async with KeyClient(region.endpoints(), discover_nodes=False, environment=environment) as client:
                region.nodes[0].handler = refuse
                await client.create_key(timeout=3600)
                assert len(region.nodes[0].requests) == 5

    run(body)


def test_throttled_call_pauses_before_it_goes_elsewhere(
    run: Run, region_of: RegionOf, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Overload is no reason to hurry, so the next node gets the call after a pause."""

    async def body() -> None:
        monkeypatch.setattr(region_module, "PAUSE_SECONDS_MIN", 0.2)
        async with region_of(2) as region, region.client() as client:
            region.nodes[0].handler = lambda request: errors.ThrottlingException("slow down")
            start = anyio.current_time()
            await client.encrypt(key_id="k", plaintext=b"x")
            assert anyio.current_time() - start >= 0.2
            assert [len(node.requests) for node in region.nodes] == [1, 1]

    run(body)


@pytest.mark.slow
def test_node_that_takes_the_connection_and_says_nothing_delays_no_call(
    run: Run, region_of: RegionOf, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A paused process still accepts connections, so a call that waits for its login soon moves to the next node."""

    async def body() -> None:
        monkeypatch.setattr(region_module, "CONNECT_SECONDS_MAX", 100)
        async with region_of(2) as region:
            region.nodes[0].is_mute = True
            async with region.client() as client:
                await client.encrypt(key_id="k", plaintext=b"x")
            assert len(region.nodes[1].requests) == 1

    run(body)


def test_whole_region_without_leases_is_asked_again(run: Run, region_of: RegionOf) -> None:
    """While no node may serve, calls are retried with pauses, so an election only shows as latency."""

    async def body() -> None:
        async with region_of(3) as region, region.client() as client:
            honest = region.nodes[0].handler
            count = 0

            def refuse_for_a_while(request: AnyRequest) -> object:
                nonlocal count
                count += 1
                return errors.KeyUnavailableException("no lease") if count <= 12 else honest(request)

            for node in region.nodes:
                node.handler = refuse_for_a_while
            await client.encrypt(key_id="k", plaintext=b"x")
            assert sorted(len(node.requests) for node in region.nodes) == [4, 4, 5]

    run(body)


@pytest.mark.slow
def test_garbage_from_a_node_ends_that_connection_only(run: Run, region_of: RegionOf) -> None:
    """Invalid frames close that connection only, and another node serves the call."""

    async def body() -> None:
        async with region_of(2) as region, region.client() as client:
            first = region.nodes[0]
            first.handler = hold
            for garbage in (b"\xff\xff\xff\xff", b"\0\0\0\0", b"\0\0\0\1\xc1", frames.frame(b"\x91\x01")):
                await until(lambda: client._region._pool.by_name["node-1"].connection is not None)
                async with anyio.create_task_group() as group:
                    group.start_soon(lambda: client.encrypt(key_id="k", plaintext=b"x"))
                    await until(lambda: first.held)
                    stream, _ = first.held.pop()
                    await stream.send(garbage)
            assert len(region.nodes[1].requests) == 4

    run(body)


@pytest.mark.parametrize("answer", [{"CiphertextBlob": 5}, {"KeyId": msgspec.Raw(b"\xa1\xb4")}], ids=["type", "UTF-8"])
def test_answer_of_another_shape_is_an_error(run: Run, region_of: RegionOf, answer: dict) -> None:
    """A reply of the wrong type raises an error."""

    async def body() -> None:
        async with region_of(1) as region, region.client() as client:
            region.nodes[0].handler = lambda request: answer
            with pytest.raises(errors.KeyClientError, match="malformed"):
                await client.encrypt(key_id="k", plaintext=b"x")

    run(body)


# Opening and closing.


def test_client_outside_of_its_context_says_so(run: Run, region_of: RegionOf) -> None:
    """Calls before entry and after exit raise ClientClosed. A client can be reopened, but not while it is open."""

    async def body() -> None:
        async with region_of(1) as region:
            client = region.client()
            with pytest.raises(errors.ClientClosed):
                await client.encrypt(key_id="k", plaintext=b"x")
            for _ in range(2):
                async with client:
                    await client.encrypt(key_id="k", plaintext=b"x")
                    with pytest.raises(errors.ClientClosed, match="already"):
                        await client.__aenter__()
                    await client.encrypt(key_id="k", plaintext=b"x")
                with pytest.raises(errors.ClientClosed):
                    await client.encrypt(key_id="k", plaintext=b"x")

    run(body)


def test_exit_ends_calls_that_wait(run: Run, region_of: RegionOf) -> None:
    """Other tasks' pending calls raise ClientClosed when the client closes, and none of its tasks survives."""

    async def body() -> None:
        async with region_of(2) as region:
            for node in region.nodes:
                node.handler = hold
            ended = []

            async def call(client: KeyClient) -> None:
                with pytest.raises(errors.ClientClosed):
                    await client.encrypt(key_id="k", plaintext=b"x")
                ended.append(True)

            async with anyio.create_task_group() as group, region.client() as client:
                group.start_soon(call, client)
                await until(lambda: region.nodes[0].held)
            assert ended == [True]

    run(body)


def test_cancelled_body_closes_the_client(run: Run, region_of: RegionOf) -> None:
    """A cancellation propagates through `async with` and closes the connections."""

    async def body() -> None:
        async with region_of(1) as region:
            with anyio.CancelScope() as scope:
                async with region.client() as client:
                    await client.encrypt(key_id="k", plaintext=b"x")
                    scope.cancel()
                    await anyio.sleep_forever()
            assert scope.cancelled_caught
            with pytest.raises(errors.ClientClosed):
                await client.encrypt(key_id="k", plaintext=b"x")

    run(body)


def test_client_without_nodes_is_refused(region_of: RegionOf) -> None:
    """A region without nodes is a programming error."""
    endpoints = region_of(1).endpoints(nodes=())
    with pytest.raises(ValueError, match="no nodes of us-east-1"):
        KeyClient(endpoints)
