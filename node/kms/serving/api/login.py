"""The server's side of a native API login (security.md, 9). Client and server prove to each other that they know the
access key's secret.

This module does no I/O: it takes the client's messages and returns the server's. Until the client has sent its proof,
an unknown access key is treated like a known one with a random secret.
"""

from collections.abc import Callable
from typing import Final

from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.errors import (
    InvalidSignatureException,
    KeyUnavailableException,
    KmsError,
    UnrecognizedClientException,
    UnsupportedOperationException,
)
from keycluster.cluster.wire.frames import (
    ANONYMOUS,
    NONCE_BYTES,
    PROTOCOL_VERSION,
    Challenge,
    FrameMalformed,
    Hello,
    Proof,
    Side,
    Welcome,
    prove,
    session_key,
    verify_proof,
)
from keycluster.node.kms.serving.api.dispatch import NOT_ACTIVE_TEXT
from keycluster.node.kms.serving.caches.credential import Credential

WRONG_PROOF_TEXT: Final = "The proof does not match: check the secret access key."
NOT_CURRENT_TEXT: Final = "This node can't verify the access key at the moment. Try another node."


class LoginHandshake:
    """The login handshake of one connection. `greet` handles `Hello`, and `conclude` handles `Proof`."""

    def __init__(
        self,
        *,
        region: str,
        node: NodeId,
        certificate_sha256: bytes,
        random_bytes: Callable[[int], bytes],
    ) -> None:
        self._region = region
        self._node = node
        self._certificate_sha256 = certificate_sha256
        self._random_bytes = random_bytes
        self._hello: Hello | None = None
        self._challenge: Challenge | None = None

    def greet(self, hello: Hello) -> Challenge:
        """Returns the challenge for a client's `Hello`.

        Raises UnsupportedOperationException for another protocol version, and `FrameMalformed` for a second `Hello`.
        """
        if self._hello is not None:
            raise FrameMalformed("Hello twice")
        if hello.version != PROTOCOL_VERSION:
            raise UnsupportedOperationException(
                f"Version {hello.version} of the native protocol is not supported; use version {PROTOCOL_VERSION}."
            )
        self._hello = hello
        self._challenge = Challenge(nonce=self._random_bytes(NONCE_BYTES), region=self._region, node=self._node)
        return self._challenge

    @property
    def is_anonymous(self) -> bool:
        return self._hello is not None and self._hello.access_key_id == ANONYMOUS

    def welcome_anonymous(self, *, frame_bytes_max: int) -> Welcome:
        """Returns the response for a client without an access key, which may have one request in flight."""
        return Welcome(self._prove(session_key(""), Side.SERVER), frame_bytes_max, 1)

    def conclude(
        self,
        proof: Proof,
        *,
        find: Callable[[str], Credential | None],
        is_current: bool,
        frame_bytes_max: int,
        requests_in_flight_max: int,
    ) -> tuple[Credential, Welcome]:
        """Verifies the client's proof. Returns the credential that logged in, and the response.

        Raises UnrecognizedClientException for an unknown access key and InvalidSignatureException for a wrong proof. If
        `is_current` is False, the applied state may be stale, so both become KeyUnavailableException: another node may
        know the key. A known access key can still log in, so that an operator can get the node's status.
        """
        if self._hello is None or self._challenge is None:
            raise FrameMalformed("a proof before Hello")
        credential = find(self._hello.access_key_id)
        key = session_key(self._random_bytes(32) if credential is None else credential.secret)
        is_right = verify_proof(proof.proof, self._prove(key, Side.CLIENT))
        if credential is None or not is_right:
            raise self._refusal(is_known=credential is not None, is_current=is_current)
        return credential, Welcome(self._prove(key, Side.SERVER), frame_bytes_max, requests_in_flight_max)

    def _prove(self, key: bytes, side: Side) -> bytes:
        if self._hello is None or self._challenge is None:
            raise FrameMalformed("a proof before Hello")
        return prove(
            key, side, hello=self._hello, challenge=self._challenge, certificate_sha256=self._certificate_sha256
        )

    @staticmethod
    def _refusal(*, is_known: bool, is_current: bool) -> KmsError:
        if not is_current:
            return KeyUnavailableException(NOT_CURRENT_TEXT)
        if not is_known:
            return UnrecognizedClientException(NOT_ACTIVE_TEXT)
        return InvalidSignatureException(WRONG_PROOF_TEXT)
