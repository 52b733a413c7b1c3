"""The client's side of the login (security.md, 9): mutual authentication before any request is sent."""

from collections.abc import Awaitable, Callable
from typing import Final

from keycluster.client.credentials import Credentials
from keycluster.client.environment import Stream
from keycluster.client.errors import NodeNotTrusted
from keycluster.client.transport import StreamBroken
from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.errors import error_of
from keycluster.cluster.wire.frames import (
    ANONYMOUS,
    GREETING_BYTES_MAX,
    PROTOCOL_VERSION,
    Challenge,
    ClientGreeting,
    FrameMalformed,
    FrameSplitter,
    Hello,
    NamedHello,
    Proof,
    Refused,
    ServerGreeting,
    Side,
    Welcome,
    certificate_fingerprint,
    decode_server_greeting,
    encode_greeting,
    prove,
    session_key,
    verify_proof,
)

NO_ACCESS_KEY: Final = Credentials(ANONYMOUS, "")
"""Its proofs need no secret, so only TLS authenticates the node."""
Exchange = Callable[[ClientGreeting], Awaitable[ServerGreeting]]


class RefusedAtLogIn(Exception):
    """The node rejected the login with `error`. If `retryable`, another node may accept it."""

    def __init__(self, refused: Refused) -> None:
        super().__init__(refused.code)
        self.error = error_of(refused.code, refused.message)
        self.retryable = refused.retryable


async def log_in(
    stream: Stream, credentials: Credentials, *, region: str, node: NodeId, nonce: bytes, user_agent: str = ""
) -> Welcome:
    """Logs in at `node` of `region`. `nonce` is `NONCE_BYTES` fresh random bytes.

    Raises `RefusedAtLogIn`, `StreamBroken`, or `NodeNotTrusted` (also if a different node responds).
    """
    splitter = FrameSplitter(GREETING_BYTES_MAX)

    async def exchange(message: ClientGreeting) -> ServerGreeting:
        stream.write_nowait(encode_greeting(message))
        await stream.flush()
        while content := await stream.receive():
            bodies = splitter.feed(content)
            if bodies:
                if len(bodies) > 1 or splitter.pending:
                    raise FrameMalformed("received more than one message")
                return decode_server_greeting(bodies[0])
        raise StreamBroken("the node closed the connection during login")

    try:
        return await _authenticate(
            exchange,
            credentials,
            region=region,
            node=node,
            nonce=nonce,
            user_agent=user_agent,
            certificate_sha256=certificate_fingerprint(stream.certificate),
        )
    except FrameMalformed as error:
        raise StreamBroken(f"login failed: {error}") from None


async def _authenticate(
    exchange: Exchange,
    credentials: Credentials,
    *,
    region: str,
    node: NodeId,
    nonce: bytes,
    user_agent: str,
    certificate_sha256: bytes,
) -> Welcome:
    fields = PROTOCOL_VERSION, credentials.access_key_id, nonce
    hello = NamedHello(*fields, user_agent) if user_agent else Hello(*fields)
    challenge = _expect(Challenge, await exchange(hello))
    if (challenge.region, challenge.node) != (region, node):
        raise NodeNotTrusted(f"{challenge.node} of {challenge.region} responded at the address of {node} of {region}")

    def proof_of(side: Side) -> bytes:
        key = session_key(credentials.secret_access_key)  # Here, so that a failed login's traceback doesn't hold it.
        return prove(key, side, hello=hello, challenge=challenge, certificate_sha256=certificate_sha256)

    welcome = _expect(Welcome, await exchange(Proof(proof_of(Side.CLIENT))))
    if not verify_proof(welcome.proof, proof_of(Side.SERVER)):
        raise NodeNotTrusted("the server accepted the login but can't prove that it knows the secret access key")
    return welcome


def _expect[T: (Challenge, Welcome)](kind: type[T], message: ServerGreeting) -> T:
    if isinstance(message, Refused):
        raise RefusedAtLogIn(message)
    if not isinstance(message, kind):
        raise FrameMalformed(f"{type(message).__name__} instead of {kind.__name__}")
    return message
