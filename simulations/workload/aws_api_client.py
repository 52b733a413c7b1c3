"""A client of the AWS API that behaves like AWS's SDKs: keep-alive, and a few attempts per call that share one id.

It follows botocore's "standard" retry mode: up to three attempts, retrying after a lost connection, HTTP 500 to 504 and
throttling, with jittered exponential backoff. All attempts of a call share one `amz-sdk-invocation-id`, which the
server uses to apply a write only once. Like AWS's SDKs for other languages, this client also corrects clock skew from
the Date header of an error response.

Other tools that speak AWS's protocol send no such id, so the server can't tell their retries from new writes. In that
mode, this client retries a write only if no earlier attempt can have taken effect.
"""

import random
from collections.abc import Awaitable, Callable, Mapping
from typing import Final

import msgspec
import trio

from keycluster.client.credentials import Credentials
from keycluster.client.errors import DeadlineExceeded, NodesUnreachable
from keycluster.cluster.environment import ByteStream, DialError
from keycluster.cluster.wire.errors import InvalidSignatureException, KmsError, ThrottlingException, error_of
from keycluster.cluster.wire.operations import Shape
from keycluster.simulations.workload.api_client import CHANGES, Answered, operation_of
from keycluster.simulations.workload.aws_http import Response, encode_request, exchange, signed_headers

ATTEMPTS_MAX: Final = 3
PAUSE_SECONDS_MAX: Final = 20.0
SKEW_TEXTS: Final = ("Signature expired", "Signature not yet current")

BEFORE_THE_LOG: Final = frozenset(
    (
        "IncompleteSignatureException",
        "InvalidSignatureException",
        "MissingAuthenticationTokenException",
        "UnrecognizedClientException",
    )
)
"""Authentication errors, which depend on the node's current view of the access key. They reveal nothing about the
outcome of an earlier attempt."""

Dial = Callable[[str], Awaitable[ByteStream]]
"""Connects to a node's AWS API at the given address. Raises `DialError`."""

Hear = Callable[[str, Response], None]
"""Called with the operation's name and each response that arrives, including responses that lead to a retry."""


def _nobody(_operation: str, _response: Response) -> None:
    return


class _Lost(Exception):
    """An attempt got no response."""

    def __init__(self, *, was_sent: bool) -> None:
        super().__init__("no answer")
        self.was_sent = was_sent


class AwsApiClient:
    """One program's client of the AWS API.

    `addresses` maps each node to the address of its AWS API. `wall` is this machine's wall clock, in nanoseconds.
    `sends_ids` controls whether requests carry an `amz-sdk-invocation-id`.
    """

    kind = "aws"

    def __init__(
        self,
        dial: Dial,
        addresses: Mapping[str, str],
        credentials: Credentials,
        *,
        region: str,
        wall: Callable[[], int],
        rng: random.Random,
        sends_ids: bool = True,
        hear: Hear = _nobody,
    ) -> None:
        self.sends_ids = sends_ids
        self._hear = hear
        self._dial = dial
        self._addresses = dict(addresses)
        self._credentials = credentials
        self._region = region
        self._wall = wall
        self._rng = rng
        self._ahead_ns = 0  # The node's clock minus ours, from the Date header of an error response.
        self._idle: dict[str, list[ByteStream]] = {}
        self._node = rng.choice(self.nodes)

    @property
    def nodes(self) -> tuple[str, ...]:
        return tuple(sorted(self._addresses))

    async def ask(self, request: Shape, *, at: str | None, seconds: float, request_id: bytes | None = None) -> Answered:
        invocation = (request_id or self._rng.randbytes(16)).hex() if self.sends_ids else None
        call = _AwsCall(self, request, invocation, at)
        with trio.move_on_after(seconds):
            return await call.until_answered()
        raise call.given_up()

    async def aclose(self) -> None:
        """Closes idle connections."""
        idle, self._idle = self._idle, {}
        for streams in idle.values():
            for stream in streams:
                await stream.aclose()

    def choose(self) -> str:
        """Returns the same node for as long as it responds, like a client of a DNS name with several addresses."""
        return self._node

    def leave(self, node: str) -> None:
        """Switches to another node because this one didn't respond."""
        others = [other for other in self.nodes if other != node]
        if self._node == node and others:
            self._node = self._rng.choice(others)

    async def pause(self, attempt: int) -> None:
        await trio.sleep(self._rng.random() * min(2.0**attempt, PAUSE_SECONDS_MAX))

    def set_clock(self, response: Response) -> None:
        there = response.wall_ns()
        if there is not None:
            self._ahead_ns = there - self._wall()

    async def post(self, node: str, request: Shape, invocation: str | None, attempt: int) -> Response:
        """Sends one attempt. Raises `_Lost`."""
        address, operation = self._addresses[node], operation_of(request)
        body = msgspec.json.encode(request)
        headers = signed_headers(
            self._credentials,
            service="kms",
            region=self._region,
            host=address,
            target=f"TrentService.{operation}",
            body=body,
            wall_ns=self._wall() + self._ahead_ns,
        )
        if invocation is not None:
            headers["amz-sdk-invocation-id"] = invocation
            headers["amz-sdk-request"] = f"attempt={attempt + 1}; max={ATTEMPTS_MAX}"
        stream = await self._stream(node)
        try:
            response = await exchange(stream, encode_request(headers, body))
        except trio.BrokenResourceError, trio.ClosedResourceError:
            response = None
        except BaseException:
            await stream.aclose()
            raise
        if response is None:
            await stream.aclose()
            raise _Lost(was_sent=True)
        self._hear(operation, response)
        if response.keeps_alive:
            self._idle.setdefault(node, []).append(stream)
        else:
            await stream.aclose()
        return response

    async def _stream(self, node: str) -> ByteStream:
        idle = self._idle.get(node)
        if idle:
            return idle.pop()
        try:
            return await self._dial(self._addresses[node])
        except DialError:
            raise _Lost(was_sent=False) from None


class _AwsCall:
    """The retry loop of one call. Tracks whether any attempt may have taken effect."""

    def __init__(self, client: AwsApiClient, request: Shape, invocation: str | None, at: str | None) -> None:
        self._client = client
        self._request = request
        self._invocation = invocation
        self._at = at
        self._is_change = operation_of(request) in CHANGES
        self._is_under_way = False
        self._in_doubt = False  # Whether an attempt may have taken effect, or still may.
        self._refusal: KmsError | None = None

    async def until_answered(self) -> Answered:
        for attempt in range(ATTEMPTS_MAX):
            if attempt:
                await self._client.pause(attempt)
            node = self._at or self._client.choose()
            try:
                self._is_under_way = True
                response = await self._client.post(node, self._request, self._invocation, attempt)
            except _Lost as lost:
                self._in_doubt |= lost.was_sent
                self._client.leave(node)
            else:
                if response.status == 200:
                    return response.shape(self._request), node
                self._take_refusal(response, node)
            self._is_under_way = False
            if self._is_change and self._in_doubt and self._invocation is None:
                break
        raise self.given_up()

    def _take_refusal(self, response: Response, node: str) -> None:
        """Raises the error in the response, unless a retry may succeed."""
        code, text = response.error()
        refusal = error_of(code, text)
        if isinstance(refusal, InvalidSignatureException) and text.startswith(SKEW_TEXTS):
            self._client.set_clock(response)
        elif response.status >= 500:
            self._refusal = refusal
            self._in_doubt |= refusal.may_be_made
            self._client.leave(node)
        elif isinstance(refusal, ThrottlingException):
            self._refusal = refusal
        elif self._is_change and self._in_doubt and code in BEFORE_THE_LOG:
            raise self.given_up()
        else:
            raise refusal

    def given_up(self) -> Exception:
        """Returns the exception for a call without a final response, depending on whether it may have taken effect."""
        if self._is_change and (self._in_doubt or self._is_under_way):
            return DeadlineExceeded(f"no answer to {operation_of(self._request)}; it may have been made")
        if self._refusal is not None:
            return self._refusal
        if self._in_doubt or self._is_under_way:
            return DeadlineExceeded(f"no answer to {operation_of(self._request)}")
        return NodesUnreachable("no node could be reached, or none at whose time a signature counts")
