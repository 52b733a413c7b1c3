"""The AWS API client never reports a wrong outcome after lost connections, errors or wrong clocks."""

import random
from collections.abc import Callable

import pytest
import trio

from keycluster.client.credentials import Credentials
from keycluster.client.errors import DeadlineExceeded, NodesUnreachable
from keycluster.cluster.environment import DialError
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.errors import (
    DependencyTimeoutException,
    DisabledException,
    InvalidSignatureException,
    KeyUnavailableException,
    KmsError,
    ThrottlingException,
    UnrecognizedClientException,
)
from keycluster.node.common.http import HttpParser, HttpRequest, date_line, encode_error, encode_http, encode_response
from keycluster.node.common.server_limits import DEFAULT_LIMITS
from keycluster.simulations.workload.api_client import Answered
from keycluster.simulations.workload.aws_api_client import AwsApiClient

DISABLE = wire.DisableKeyRequest(key_id="k")
DESCRIBE = wire.GetKeyPolicyRequest(key_id="k")
POLICY = wire.GetKeyPolicyResponse(policy="p", policy_name="default")
DONE = wire.DisableKeyResponse()

HANGS_UP, SILENT, NOT_THERE = "hangs up", "silent", "not there"
Says = wire.Shape | KmsError | str
THERE_SECONDS = 1_800_000_000


class Server:
    """Responds to requests in the order of `script`, over any number of connections."""

    peer_public_key = peer_certificate = None
    peer_address = ""
    tls = "", ""

    def __init__(self, *script: Says) -> None:
        self.script = list(script)
        self.requests: list[HttpRequest] = []
        self.dialled: list[str] = []

    async def dial(self, address: str) -> Conversation:
        self.dialled.append(address)
        if self.script and self.script[0] == NOT_THERE:
            del self.script[0]
            raise DialError("nobody")
        return Conversation(self)

    def client(self, wall: Callable[[], int] = lambda: THERE_SECONDS * SECOND) -> AwsApiClient:
        addresses = {"n1": "127.0.0.1:7003", "n2": "127.0.0.2:7003"}
        return AwsApiClient(
            self.dial, addresses, Credentials("AKIA", "s"), region="us-east-1", wall=wall, rng=random.Random(1)
        )


class Conversation:
    peer_public_key = peer_certificate = None
    peer_address = ""
    tls = "", ""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._parser = HttpParser(DEFAULT_LIMITS)
        self.is_closed = False

    async def send_all(self, content: bytes | bytearray | memoryview) -> None:
        self._server.requests += self._parser.feed(bytes(content))

    async def receive_some(self, count_max: int) -> bytes:
        says = self._server.script.pop(0)
        if says == SILENT:
            await trio.sleep_forever()
        if isinstance(says, str):
            return b""
        status = says.status if isinstance(says, KmsError) else 200
        body = encode_error(says) if isinstance(says, KmsError) else encode_response(says)
        return encode_http(status, body, request_id="r", date=date_line(THERE_SECONDS), keeps_alive=True)

    async def aclose(self) -> None:
        self.is_closed = True


async def ask(server: Server, request: wire.Shape = DISABLE) -> Answered:
    return await server.client().ask(request, at=None, seconds=60.0, request_id=bytes(16))


async def test_attempts_of_a_call_share_its_id(autojump_clock: trio.testing.MockClock) -> None:
    """The id lets the region apply the write once, whichever node gets the retry."""
    server = Server(HANGS_UP, KeyUnavailableException("no lease"), DONE)
    response, node = await ask(server)
    assert response == DONE
    assert node in ("n1", "n2")
    assert [request.headers[b"amz-sdk-invocation-id"] for request in server.requests] == [bytes(16).hex().encode()] * 3
    assert [request.headers[b"amz-sdk-request"] for request in server.requests] == [
        b"attempt=%d; max=3" % number for number in (1, 2, 3)
    ]
    assert len(set(server.dialled)) == 2  # A node that failed isn't retried immediately.


@pytest.mark.parametrize(
    ("script", "error"),
    [
        # Nothing was ever sent.
        ((NOT_THERE,) * 3, NodesUnreachable),
        # Certainly rejected, even after an attempt in doubt: the attempts share an id, and so an outcome.
        ((DisabledException("d"),), DisabledException),
        ((HANGS_UP, DisabledException("d")), DisabledException),
        # Rejected each time, by nodes that guarantee that nothing was changed.
        ((KeyUnavailableException("l"),) * 3, KeyUnavailableException),
        ((ThrottlingException("t"),) * 3, ThrottlingException),
        # In doubt: an attempt got no response, or a response that says that the outcome is unknown.
        ((HANGS_UP,) * 3, DeadlineExceeded),
        ((HANGS_UP, NOT_THERE, NOT_THERE), DeadlineExceeded),
        ((HANGS_UP, ThrottlingException("t"), ThrottlingException("t")), DeadlineExceeded),
        ((HANGS_UP, KeyUnavailableException("l"), KeyUnavailableException("l")), DeadlineExceeded),
        ((DependencyTimeoutException("s"),) * 3, DeadlineExceeded),
        ((SILENT,), DeadlineExceeded),
        # A revoked access key says nothing about earlier attempts.
        ((UnrecognizedClientException("u"),), UnrecognizedClientException),
        ((HANGS_UP, UnrecognizedClientException("u")), DeadlineExceeded),
    ],
)
async def test_change_without_a_success_is_told_honestly(
    script: tuple[Says, ...], error: type[Exception], autojump_clock: trio.testing.MockClock
) -> None:
    """A write is reported as rejected or failed only if that is certain."""
    server = Server(*script)
    with pytest.raises(error):
        await ask(server)
    assert not server.script


async def test_reading_is_never_in_doubt(autojump_clock: trio.testing.MockClock) -> None:
    """A read can be retried freely, so the last error is reported."""
    with pytest.raises(KeyUnavailableException):
        await ask(Server(HANGS_UP, HANGS_UP, KeyUnavailableException("l")), DESCRIBE)


async def test_connection_is_kept_and_given_up(autojump_clock: trio.testing.MockClock) -> None:
    """Sequential calls share a connection. An attempt without a response replaces it."""
    server = Server(POLICY, POLICY, HANGS_UP, POLICY)
    client = server.client()
    for dialled in (1, 1, 2):
        await client.ask(DESCRIBE, at="n1", seconds=60.0)
        assert len(server.dialled) == dialled


async def test_clock_is_set_by_a_refusal(autojump_clock: trio.testing.MockClock) -> None:
    """An expired signature is recomputed with the node's time."""
    server = Server(InvalidSignatureException("Signature expired: …"), POLICY)
    client = server.client(wall=lambda: (THERE_SECONDS - 86_400) * SECOND)
    assert (await client.ask(DESCRIBE, at="n1", seconds=60.0))[0] == POLICY
    assert [request.headers[b"x-amz-date"] for request in server.requests] == [b"20270114T080000Z", b"20270115T080000Z"]


async def test_wrong_signature_is_a_refusal(autojump_clock: trio.testing.MockClock) -> None:
    """Only a clock error is worth a retry."""
    with pytest.raises(InvalidSignatureException):
        await ask(Server(InvalidSignatureException("The request signature we calculated does not match")), DESCRIBE)


async def test_pinned_call_goes_nowhere_else(autojump_clock: trio.testing.MockClock) -> None:
    """A call for one node never gets another node's response."""
    server = Server(KeyUnavailableException("l"), HANGS_UP, POLICY)
    _, node = await server.client().ask(DESCRIBE, at="n2", seconds=60.0)
    assert node == "n2"
    assert set(server.dialled) == {"127.0.0.2:7003"}
