"""The native API: login, responses, and isolation between clients."""

from collections.abc import Callable

import msgspec
import pytest
import trio
from trio.testing import MockClock, memory_stream_pair, wait_all_tasks_blocked

from keycluster.cluster.schema.commands import decode_command
from keycluster.cluster.schema.keys.records import KeyState
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.schema.records import Table
from keycluster.cluster.types import KeyId, LogIndex
from keycluster.cluster.wire.admin import ConfirmTimeResponse
from keycluster.cluster.wire.errors import ValidationException
from keycluster.cluster.wire.frames import (
    ANONYMOUS,
    DEADLINE_MS_MAX,
    Challenge,
    Failure,
    Hello,
    Join,
    JoinAnswer,
    Proof,
    Refused,
    Request,
    Welcome,
    decode_failure,
    encode_greeting,
    encode_requests,
    frame,
)
from keycluster.cluster.wire.operations import (
    CreateKeyRequest,
    CreateKeyResponse,
    DecryptRequest,
    DecryptResponse,
    DescribeKeyRequest,
    DescribeKeyResponse,
    EncryptRequest,
    EncryptResponse,
    GenerateRandomRequest,
    ListKeysRequest,
    ListKeysResponse,
    Shape,
)
from keycluster.node.common.server_limits import ServerLimits
from keycluster.node.kms.serving.api.dispatch import NOT_SERVING_TEXT
from keycluster.node.kms.serving.framework.operator_context import OperatorCall
from tests.support.context_on_memory import ACCOUNT
from tests.support.node.kms.serving.api.region import ACCESS_KEY, Client, MemoryStream, ServingRegion

# Login.


async def test_log_in_with_the_secret_opens_the_connection() -> None:
    """Both sides prove that they have the secret, and the client learns its limits."""
    region = ServingRegion()
    async with region.connect(region.native_server) as client:
        welcome = await client.log_in()
    assert isinstance(welcome, Welcome)
    assert welcome.requests_in_flight_max == region.native_server.limits.connection_requests_max


@pytest.mark.parametrize(
    ("access_key_id", "secret", "code"),
    [
        (ACCESS_KEY, "another secret", "InvalidSignatureException"),
        ("AKIANOBODY", "wJalrXUtnFEMI", "UnrecognizedClientException"),
    ],
)
async def test_log_in_without_the_secret_is_refused_and_closed(access_key_id: str, secret: str, code: str) -> None:
    """The error gives the cause, isn't retryable, and closes the connection."""
    region = ServingRegion()
    async with region.connect(region.native_server) as client:
        refused = await client.log_in(access_key_id=access_key_id, secret=secret)
        assert isinstance(refused, Refused)
        assert (refused.code, refused.retryable) == (code, False)
        assert await client.is_closed()


async def test_log_in_with_a_deactivated_access_key_is_refused() -> None:
    """An inactive key is treated like an unknown one."""
    region = ServingRegion()
    region.change_access_key(active=False)
    async with region.connect(region.native_server) as client:
        refused = await client.log_in()
    assert isinstance(refused, Refused)
    assert refused.code == "UnrecognizedClientException"


async def test_an_anonymous_login_allows_only_unsigned_requests_of_their_size() -> None:
    """Its failures are counted, and leave no record that a stranger could fill the spool with."""
    region = ServingRegion()
    limits = region.native_server.limits
    async with region.connect(region.native_server) as client:
        welcome = await client.log_in(access_key_id=ANONYMOUS, secret="")
        assert (welcome.frame_bytes_max, welcome.requests_in_flight_max) == (limits.unsigned_body_bytes_max, 1)
        assert msgspec.msgpack.decode((await client.ask("NodeStatus", {})).body) is None
        assert not region.native_server.gate.refusals
        codes = {name: (await client.fail(name, {})).code for name in OPERATIONS if name != "NodeStatus"}
        for login in ("sts:AssumeRoleWithWebIdentity", "StartOperatorSession", "rolesanywhere:CreateSession"):
            assert codes.pop(login) != "UnknownOperationException"
        assert set(codes.values()) == {"UnknownOperationException"}
        assert region.spool.records == []
        await client.send((limits.unsigned_body_bytes_max + 1).to_bytes(4, "big"))
        assert (await client.replies(1))[0].failed
        assert await client.is_closed()


async def test_a_tenants_ping_is_neither_audited_nor_counted() -> None:
    """It still gets the denial, because a real call with a long timeout looks the same."""
    region = ServingRegion()
    region.change_access_key(operator=False)
    async with region.connect(region.native_server) as client:
        await client.log_in()
        before = len(region.spool.records)
        await client.send(encode_requests([Request(1, "NodeStatus", DEADLINE_MS_MAX, None, msgspec.Raw(b"\x80"))]))
        reply = (await client.replies(1))[1]
        assert (reply.failed, decode_failure(reply.body).code) == (True, "AccessDeniedException")
        assert (len(region.spool.records), dict(region.native_server.gate.refusals)) == (before, {})
        await client.fail("NodeStatus", {})
        assert sum(region.native_server.gate.refusals.values()) == 1


async def test_an_anonymous_connection_has_the_short_timeout(autojump_clock: MockClock) -> None:
    region = ServingRegion()
    async with region.connect(region.native_server) as client:
        await client.log_in(access_key_id=ANONYMOUS, secret="")
        await client.ask("NodeStatus", {})
        began = trio.current_time()
        assert await client.stream.receive_some(1) == b""
    assert trio.current_time() - began <= 1.5 * region.native_server.limits.log_in_seconds


async def test_log_in_at_a_node_that_may_be_behind_is_refused_retryably() -> None:
    """A node without a lease can't say that an access key doesn't exist: another node may know it."""
    region = ServingRegion()
    region.applied.serving = False
    async with region.connect(region.native_server) as client:
        refused = await client.log_in(access_key_id="AKIANEW")
    assert isinstance(refused, Refused)
    assert (refused.code, refused.retryable) == ("KeyUnavailableException", True)


async def test_log_in_at_a_node_without_a_lease_works_for_a_known_key() -> None:
    """This lets an operator request its status."""
    region = ServingRegion()
    region.applied.serving = False
    async with region.native():
        pass


@pytest.mark.parametrize(
    "content",
    [
        b"GET / HTTP/1.1\r\n\r\n",
        frame(b"\xc1"),
        frame(b"\x93\x01\x01\xa1A"),
        (20_000).to_bytes(4, "big"),
        b"\0\0\0\0",
        encode_greeting(Proof(b"p" * 32)),
        encode_greeting(Hello(1, ACCESS_KEY, b"n" * 32)) * 2,
        encode_greeting(Hello(1, ACCESS_KEY, b"n" * 32)) + b"\0",
        frame(b"\x91" * 10_000),
    ],
)
async def test_garbage_before_log_in_closes_without_a_word(content: bytes) -> None:
    """A client that doesn't speak the protocol learns nothing."""
    region = ServingRegion()
    async with region.connect(region.native_server) as client:
        await client.send(content)
        assert await client.is_closed()


async def test_hello_twice_closes() -> None:
    """With a second nonce an unauthenticated client could try again on one challenge."""
    region = ServingRegion()
    async with region.connect(region.native_server) as client:
        await client.send(encode_greeting(Hello(1, ACCESS_KEY, b"n" * 32)))
        assert isinstance(await client.greeting(), Challenge)
        await client.send(encode_greeting(Hello(1, ACCESS_KEY, b"n" * 32)))
        assert await client.is_closed()


async def test_hello_of_another_version_is_told_which_one_is_spoken() -> None:
    """A newer client can then tell its user."""
    region = ServingRegion()
    async with region.connect(region.native_server) as client:
        await client.send(encode_greeting(Hello(2, ACCESS_KEY, b"n" * 32)))
        refused = await client.greeting()
    assert isinstance(refused, Refused)
    assert "version 1" in refused.message


async def test_proof_of_another_certificate_is_refused() -> None:
    """A man in the middle with their own certificate can't relay a proof."""
    region = ServingRegion()
    region.native_server.certificate_sha256 = lambda: b"\x22" * 32
    async with region.connect(region.native_server) as client:
        refused = await client.log_in()
    assert isinstance(refused, Refused)
    assert refused.code == "InvalidSignatureException"


async def test_log_in_that_takes_too_long_is_cut_off(autojump_clock: MockClock) -> None:
    """Ten seconds, however many bytes trickle in."""
    region = ServingRegion()
    async with region.connect(region.native_server) as client:
        with pytest.raises(trio.BrokenResourceError):
            await client.trickle(encode_greeting(Hello(1, ACCESS_KEY, b"n" * 32)) * 2, pause=0.5)
        assert 9 < trio.current_time() < 15


async def test_unauthenticated_client_over_the_limit_ends_the_oldest_one() -> None:
    """Unauthenticated connections keep no other client out, and logged-in clients stay connected."""
    region = ServingRegion(limits=ServerLimits(unauthenticated_max=2))
    server = region.native_server
    async with region.native() as known, region.connect(server) as first:
        await wait_all_tasks_blocked()
        async with region.connect(server) as second:
            await wait_all_tasks_blocked()
            async with region.native() as late:
                assert await first.is_closed()
                assert server.connections.evicted == 1
                assert not (await late.ask("GenerateRandom", GenerateRandomRequest(number_of_bytes=1))).failed
                assert not (await known.ask("GenerateRandom", GenerateRandomRequest(number_of_bytes=1))).failed
            assert isinstance(await second.log_in(), Welcome)
    assert server.connections.count == 0


async def test_connection_over_the_limit_is_closed_when_all_are_known() -> None:
    """If all connections belong to logged-in clients, none is closed for a new one. Only an operator would get in."""
    region = ServingRegion(limits=ServerLimits(connections_max=1))
    async with region.native() as known, region.connect(region.native_server) as late:
        answer = await late.log_in()
        assert isinstance(answer, Refused)
        assert answer.code == "ThrottlingException"
        assert await late.is_closed()
        await known.send_frame(b"")  # The connection is still open: it gets an error for this frame.
        assert await known.next_frame() is not None


# Joining.


async def test_join_is_answered_before_log_in_and_the_connection_closed() -> None:
    """A new node has no access key: its token proves it, inside the payload."""

    async def join(payload: bytes, /, *, source: str) -> bytes:
        return payload + source.encode()

    region = ServingRegion(join=join)
    async with region.connect(region.native_server) as client:
        await client.send(encode_greeting(Join(b"question")))
        assert await client.greeting() == JoinAnswer(b"question192.0.2.1")
        assert await client.is_closed()


async def test_join_that_is_refused_says_why() -> None:
    """An operator at the new machine reads it."""

    async def join(payload: bytes, /, *, source: str) -> bytes:
        raise ValidationException("The token has expired")

    region = ServingRegion(join=join)
    async with region.connect(region.native_server) as client:
        await client.send(encode_greeting(Join(b"question")))
        assert await client.greeting() == Refused("ValidationException", "The token has expired", False)


async def test_joins_over_the_limit_are_throttled() -> None:
    """Joining needs no login, so a node handles only a few joins concurrently."""
    let_go = trio.Event()

    async def join(payload: bytes, /, *, source: str) -> bytes:
        await let_go.wait()
        return b""

    region = ServingRegion(join=join, limits=ServerLimits(joins_max=1))
    async with region.connect(region.native_server) as first, region.connect(region.native_server) as second:
        await first.send(encode_greeting(Join(b"")))
        await wait_all_tasks_blocked()
        await second.send(encode_greeting(Join(b"")))
        refused = await second.greeting()
        assert isinstance(refused, Refused)
        assert (refused.code, refused.retryable) == ("ThrottlingException", True)
        let_go.set()
        assert isinstance(await first.greeting(), JoinAnswer)


# Responses.


async def test_encrypt_and_decrypt_go_round() -> None:
    region = ServingRegion()
    key = region.add_key()
    async with region.native() as client:
        encrypted = await client.ask_for("Encrypt", EncryptRequest(key_id=key.key_id, plaintext=b"x"), EncryptResponse)
        decrypted = await client.ask_for(
            "Decrypt", DecryptRequest(ciphertext_blob=encrypted.ciphertext_blob), DecryptResponse
        )
    assert decrypted.plaintext == b"x"
    assert region.gate.passed == 2


async def test_answers_of_one_receive_leave_in_one_frame(mock_clock: MockClock) -> None:
    """One send, and later one sync of the audit spool, for all. The clock stands still: a pause ends a batch."""
    region = ServingRegion()
    key = region.add_key()
    async with region.native() as client:
        requests = [client.request("Encrypt", EncryptRequest(key_id=key.key_id, plaintext=b"x")) for _ in range(64)]
        content = b"".join(encode_requests(requests[start : start + 16]) for start in range(0, 64, 16))
        await client.send(content)
        body = await client.next_frame()
        assert body is not None
        assert {reply.id for reply in msgspec.msgpack.decode(body, type=list[Reply])} == {one.id for one in requests}


class Reply(msgspec.Struct, array_like=True):
    id: int


async def test_create_key_goes_through_the_log() -> None:
    """The key exists when the response arrives, and the command names the caller."""
    region = ServingRegion()
    async with region.native() as client:
        created = await client.ask_for("CreateKey", CreateKeyRequest(description="d"), CreateKeyResponse)
        described = await client.ask_for(
            "DescribeKey", DescribeKeyRequest(key_id=created.key_metadata.key_id), DescribeKeyResponse
        )
    assert described.key_metadata.description == "d"
    caller = decode_command(region.applied.proposed[0]).caller
    assert (caller.access_key_id, caller.account, caller.source) == (ACCESS_KEY, ACCOUNT, "192.0.2.1")


async def test_create_key_repeated_under_its_request_id_makes_one_key() -> None:
    region = ServingRegion()
    async with region.native() as client:
        first, second = [
            await client.ask_for("CreateKey", CreateKeyRequest(), CreateKeyResponse, request_id=b"r" * 16)
            for _ in range(2)
        ]
        listed = await client.ask_for("ListKeys", ListKeysRequest(), ListKeysResponse)
        failure = await client.fail("CreateKey", CreateKeyRequest(description="another"), request_id=b"r" * 16)
    assert first == second
    assert len(listed.keys) == 1
    assert failure.code == "IdempotentParameterMismatchException"


async def test_read_is_answered_only_once_it_is_settled() -> None:
    """Rule L10: a later read at another node never contradicts an earlier read."""
    region = ServingRegion()
    key = region.add_key()
    region.applied.settle = trio.Event()
    async with region.native() as client:
        sent = client.request("DescribeKey", DescribeKeyRequest(key_id=key.key_id))
        await client.send(encode_requests([sent]))
        await wait_all_tasks_blocked()
        assert region.gate.passed == 0
        assert (await client.ask("GenerateRandom", GenerateRandomRequest(number_of_bytes=1))).failed is False
        region.applied.settle.set()
        assert sent.id in await client.replies(1)


@pytest.mark.parametrize(
    ("operation", "request_of", "code"),
    [
        ("Encrypt", lambda key_id: EncryptRequest(key_id=key_id, plaintext=b"x"), "KeyUnavailableException"),
        ("GenerateRandom", lambda _: GenerateRandomRequest(number_of_bytes=1), "DependencyTimeoutException"),
        ("DescribeKey", lambda key_id: DescribeKeyRequest(key_id=key_id), "DependencyTimeoutException"),
    ],
)
async def test_node_without_a_lease_refuses_retryably(
    operation: str, request_of: Callable[[KeyId], Shape], code: str
) -> None:
    """Rule L3, with the error that AWS's model lists for the operation."""
    region = ServingRegion()
    key = region.add_key()
    async with region.native() as client:
        region.applied.serving = False
        failure = await client.fail(operation, request_of(key.key_id))
    assert failure == Failure(code, NOT_SERVING_TEXT, True)


async def test_write_past_its_deadline_is_refused_retryably(autojump_clock: MockClock) -> None:
    """While nobody leads a write is held, but not longer than its caller waits."""
    region = ServingRegion()
    region.applied.hold = trio.Event()
    async with region.native() as client:
        before = trio.current_time()
        failure = await client.fail("CreateKey", CreateKeyRequest(), deadline_ms=3_000)
        assert trio.current_time() - before == pytest.approx(3, abs=0.1)
    assert (failure.code, failure.retryable) == ("DependencyTimeoutException", True)


async def test_revoked_access_key_stops_working_on_open_connections() -> None:
    """Contract 2: a connection caches the access key's id, not the result of authentication."""
    region = ServingRegion()
    key = region.add_key()
    async with region.native() as client:
        assert not (await client.ask("Encrypt", EncryptRequest(key_id=key.key_id, plaintext=b"x"))).failed
        region.change_access_key(active=False)
        for operation in ("Encrypt", "CreateKey"):
            failure = await client.fail(operation, EncryptRequest(key_id=key.key_id, plaintext=b"x"))
            assert (failure.code, failure.retryable) == ("UnrecognizedClientException", False)
    assert region.applied.proposed == []


async def test_access_key_switched_on_again_wants_a_new_log_in() -> None:
    """The client would treat an error as final, although its access key works."""
    region = ServingRegion()
    key = region.add_key()
    encrypting = EncryptRequest(key_id=key.key_id, plaintext=b"x")
    async with region.native() as client:
        region.change_access_key(active=False, version=2)
        assert (await client.fail("Encrypt", encrypting)).code == "UnrecognizedClientException"
        region.change_access_key(active=True, version=3)
        await client.send(encode_requests([client.request("Encrypt", encrypting)]))
        assert await client.is_closed()
    async with region.native() as client:
        assert not (await client.ask("Encrypt", encrypting)).failed


async def test_access_key_read_again_goes_on_working() -> None:
    """A cache that forgot the row isn't a revocation."""
    region = ServingRegion()
    key = region.add_key()
    async with region.native() as client:
        region.context.clear()
        assert not (await client.ask("Encrypt", EncryptRequest(key_id=key.key_id, plaintext=b"x"))).failed


async def test_disabled_key_refuses_at_once() -> None:
    """The cache is dropped with the row."""
    region = ServingRegion()
    key = region.add_key()
    async with region.native() as client:
        assert not (await client.ask("Encrypt", EncryptRequest(key_id=key.key_id, plaintext=b"x"))).failed
        region.change_key(key.key_id, state=KeyState.DISABLED)
        failure = await client.fail("Encrypt", EncryptRequest(key_id=key.key_id, plaintext=b"x"))
    assert failure.code == "DisabledException"


async def test_unknown_operation_is_refused_and_the_connection_goes_on() -> None:
    """One bad request of a batch costs the others nothing."""
    region = ServingRegion()
    async with region.native() as client:
        bad = client.request("Frobnicate", {})
        good = client.request("GenerateRandom", GenerateRandomRequest(number_of_bytes=1))
        await client.send(encode_requests([bad, good]))
        replies = await client.replies(2)
    assert decode_failure(replies[bad.id].body).code == "UnknownOperationException"
    assert not replies[good.id].failed


# Operators.


async def test_operators_operation_needs_an_operators_access_key() -> None:
    """The AWS API doesn't have it at all (test_aws.py)."""

    async def answer(call: OperatorCall) -> msgspec.Struct:
        assert len(call.request_id) == 16
        return ConfirmTimeResponse()

    region = ServingRegion(operators={"ConfirmTime": answer})
    async with region.native() as client:
        assert (await client.fail("ConfirmTime", {})).code == "AccessDeniedException"
        region.change_access_key(operator=True)
        assert not (await client.ask("ConfirmTime", {})).failed
    assert "ConfirmTime" not in region.dispatch.aws_routes


# Isolation between clients.


async def test_requests_over_the_limit_are_throttled() -> None:
    """Retryably, and the others of the batch are carried out."""
    region = ServingRegion(limits=ServerLimits(connection_requests_max=4))
    async with region.native() as client:
        sent = [client.request("GenerateRandom", GenerateRandomRequest(number_of_bytes=1)) for _ in range(6)]
        await client.send(encode_requests(sent))
        replies = await client.replies(6)
    refused = [decode_failure(reply.body) for reply in replies.values() if reply.failed]
    assert [(failure.code, failure.retryable) for failure in refused] == [("ThrottlingException", True)] * 2


async def test_writes_in_flight_over_the_limit_are_throttled_and_come_free_again() -> None:
    """The limits are per connection and per account. An account gets a quarter of the server's."""
    region = ServingRegion(limits=ServerLimits(connection_requests_max=3, requests_in_flight_max=16))
    region.applied.hold = trio.Event()
    async with region.native() as one, region.native() as other:
        for _ in range(3):
            await one.send(encode_requests([one.request("CreateKey", CreateKeyRequest())]))
        await wait_all_tasks_blocked()
        assert (await one.fail("CreateKey", CreateKeyRequest())).code == "ThrottlingException"
        await other.send(encode_requests([other.request("CreateKey", CreateKeyRequest())]))
        await wait_all_tasks_blocked()
        assert (await other.fail("CreateKey", CreateKeyRequest())).code == "ThrottlingException"
        region.applied.hold.set()
        await one.replies(3)
        await other.replies(1)
        assert region.native_server.in_flight.count == 0
        assert not (await one.ask("CreateKey", CreateKeyRequest())).failed


async def test_answer_that_comes_in_the_step_of_the_connections_end_is_counted_once() -> None:
    """Closing a connection releases all of its requests, but a request's task may wake before it is cancelled.

    trio orders the two randomly, so the test runs several times.
    """
    region = ServingRegion()
    for _ in range(20):
        region.applied.hold = trio.Event()
        async with region.native() as client:
            await client.send(encode_requests([client.request("CreateKey", CreateKeyRequest())]))
            await wait_all_tasks_blocked()
            assert region.native_server.in_flight.count == 1
            region.applied.hold.set()
            await client.stream.aclose()
        assert region.native_server.in_flight.count == 0


@pytest.mark.parametrize(
    "content",
    [
        (1 << 21).to_bytes(4, "big"),
        frame(b"\xc1"),
        frame(b"\x90\x90"),
        frame(b"\x91\x95\x00\xa1E\x01\xc0\x80"),
        frame(b"\x91\x95\x01\xa1E\x00\xc0\x80"),
        pytest.param(frame(b"\x91\x95\x01\xa1E\x01\xc0" + b"\x91" * 900_000 + b"\xc0"), id="deeper than any stack"),
        frame(b"\x91\x95\x01\xa1\xff\x01\xc0\x80"),
        frame(b"\xdd\xff\xff\xff\xff"),
    ],
)
async def test_frame_that_is_none_ends_the_connection_with_a_reason(content: bytes) -> None:
    """After login, the error is sent under the connection's own number. Other connections are unaffected."""
    region = ServingRegion()
    async with region.native() as client, region.native() as honest:
        await client.send(content)
        replies = await client.replies(1)
        assert decode_failure(replies[0].body).code == "SerializationException"
        assert await client.is_closed()
        assert not (await honest.ask("GenerateRandom", GenerateRandomRequest(number_of_bytes=1))).failed


@pytest.mark.parametrize(
    "body",
    [
        b"\x82\xa5KeyId\xa1a\xa5KeyId\xa1a",
        b"\x82\xa5KeyId\xa1a\xa3Foo\x82\xa1x\x01\xa1x\x01",
        b"\x81\xa5KeyId\x01",
        b"\x81\xa5KeyId\xa1\xff",
        b"\x81\xc4\x05KeyId\xa1a",
        b"\x90",
        b"\x82\xa5KeyId\xa1a\xa3Foo\xa1\xff",
    ],
)
async def test_input_that_is_none_is_refused_alone(body: bytes) -> None:
    """Duplicate names, wrong types, and invalid UTF-8 or msgpack fail only that request."""
    region = ServingRegion()
    async with region.native() as client:
        failure = await client.fail("DescribeKey", msgspec.Raw(body))
        assert failure.code == "SerializationException"
        assert not (await client.ask("GenerateRandom", GenerateRandomRequest(number_of_bytes=1))).failed


async def test_frame_that_trickles_in_is_cut_off(autojump_clock: MockClock) -> None:
    """Slowloris: from its first byte on, a frame has a time limit that no further byte moves."""
    region = ServingRegion()
    async with region.native() as client:
        began = trio.current_time()
        whole = encode_requests([client.request("GenerateRandom", {"NumberOfBytes": 1, "Padding": b"x" * 500})])
        with pytest.raises(trio.BrokenResourceError):
            await client.trickle(whole, pause=0.4)
        assert 19 < trio.current_time() - began < 25


async def test_unfinished_frames_of_all_connections_are_bounded() -> None:
    """The connection that exceeds the budget is closed. A frame that arrives whole needs no budget."""
    region = ServingRegion(limits=ServerLimits(buffer_bytes_max=400_000))
    server = region.native_server
    half = (500_000).to_bytes(4, "big") + bytes(60_000)
    async with region.native() as client:
        async with region.native() as first:
            await first.send(half)
            await wait_all_tasks_blocked()
            async with region.native() as second:
                await second.send(half)
                failure = decode_failure((await second.replies(1))[0].body)
                assert (failure.code, failure.retryable) == ("ThrottlingException", True)
                assert await second.is_closed()
            assert server.buffer_budget.count == len(half)
            assert not (await client.ask("GenerateRandom", GenerateRandomRequest(number_of_bytes=1))).failed
        await wait_all_tasks_blocked()
        assert server.buffer_budget.count == 0


async def test_connection_without_requests_is_closed_in_the_end(autojump_clock: MockClock) -> None:
    """Idle ones cost memory; clients connect again."""
    region = ServingRegion()
    async with region.native() as client:
        with trio.fail_after(700):
            assert await client.stream.receive_some(1) == b""


async def test_client_that_does_not_read_is_cut_off(autojump_clock: MockClock) -> None:
    """Its responses don't pile up, and its requests aren't read meanwhile."""
    region = ServingRegion()
    stalled = Stalled(region)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(stalled.serve)
        await stalled.client.log_in()
        stalled.stop()
        for _ in range(100):
            await stalled.client.send(encode_requests([stalled.client.request("GenerateRandom", {"NumberOfBytes": 1})]))
        with trio.fail_after(60):
            await stalled.ended.wait()
    assert region.gate.passed == 1


async def test_client_that_does_not_read_is_not_read_from_while_another_task_sends() -> None:
    """While a write's response is blocked, data-plane requests are executed for only one more receive."""
    region = ServingRegion()
    stalled = Stalled(region)
    client = stalled.client
    async with trio.open_nursery() as nursery:
        nursery.start_soon(stalled.serve)
        await client.log_in()
        stalled.stop()
        await client.send(encode_requests([client.request("CreateKey", {})]))
        await wait_all_tasks_blocked()
        asked = len(region.entropy.asked)
        for _ in range(10):
            await client.send(encode_requests([client.request("GenerateRandom", {"NumberOfBytes": 1})]))
            await wait_all_tasks_blocked()
        assert len(region.entropy.asked) == asked + 1
        nursery.cancel_scope.cancel()


async def test_client_that_does_not_read_is_not_read_from_for_reads_either() -> None:
    """If only the responses of tasks are blocked, further requests don't make them pile up either."""
    region = ServingRegion()
    key = region.add_key()
    stalled = Stalled(region)
    client = stalled.client
    asked = 0
    async with trio.open_nursery() as nursery:
        nursery.start_soon(stalled.serve)
        await client.log_in()
        stalled.stop()
        settled = region.applied.settled

        async def counted(index: LogIndex) -> None:
            nonlocal asked
            asked += 1
            await settled(index)

        region.applied.settled = counted  # type: ignore[method-assign]  # Of this one only.
        for _ in range(10):
            await client.send(encode_requests([client.request("DescribeKey", {"KeyId": key.key_id})]))
            await wait_all_tasks_blocked()
        assert asked <= 2
        nursery.cancel_scope.cancel()


class Stalled:
    """A connection whose client stops reading at some time."""

    def __init__(self, region: ServingRegion) -> None:
        here, there = memory_stream_pair()
        self.client = Client(here)
        self.ended = trio.Event()
        self._server = region.native_server
        self._stream = MemoryStream(there)

    def stop(self) -> None:
        async def never(content: bytes | bytearray | memoryview) -> None:
            await trio.sleep_forever()

        self._stream.send_all = never  # type: ignore[method-assign]  # Of this one only.

    async def serve(self) -> None:
        await self._server.serve(self._stream)
        self.ended.set()


async def test_failed_handler_is_an_internal_error_and_the_node_goes_on(monkeypatch: pytest.MonkeyPatch) -> None:
    """A bug that a request triggers affects nothing else, and its message isn't disclosed."""
    region = ServingRegion()

    def broken(*_: object) -> None:
        raise KeyError("secret")

    monkeypatch.setattr(region.dispatch.native_routes["GenerateRandom"], "handler", broken)
    async with region.native() as client:
        failure = await client.fail("GenerateRandom", {"NumberOfBytes": 1})
        assert failure.code == "KMSInternalException"
        assert "secret" not in failure.message


async def test_large_answers_are_split_into_frames_within_the_limit() -> None:
    """A client's limit of a frame is the server's."""
    region = ServingRegion(limits=ServerLimits(frame_bytes_max=4_096))
    async with region.native() as client:
        sent = [client.request("GenerateRandom", {"NumberOfBytes": 1_024}) for _ in range(16)]
        await client.send(encode_requests(sent))
        seen = 0
        while seen < 16:
            body = await client.next_frame()
            assert body is not None
            assert len(body) <= 4_096
            seen += len(msgspec.msgpack.decode(body))


async def test_deadline_out_of_range_is_refused() -> None:
    """A client can't make the server keep a request for a day."""
    region = ServingRegion()
    async with region.native() as client:
        await client.send(encode_requests([Request(1, "CreateKey", 86_400_000, None, {})]))
        assert decode_failure((await client.replies(1))[0].body).code == "SerializationException"
    assert Table.KEYS not in region.state.tables
