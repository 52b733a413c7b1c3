"""Messages between a node and the worker processes that load a PKCS #11 module.

They travel through pipes, framed as on the network: a `Batch` of calls, then the responses in the same order. A
response is a list of byte strings or errors. If the whole call failed, the list contains only that error.
"""

from collections.abc import Sequence
from typing import ClassVar, Final, override

import msgspec
from msgspec import Struct

from keycluster.cluster.wire.hsm_mechanisms import KeyType
from keycluster.node.hsm.token.interface import (
    CiphertextRefused,
    KeyMissing,
    KeyNotAccepted,
    KeyOperation,
    MaskedKey,
    MechanismRefused,
    TokenError,
    TokenFailed,
    TokenFull,
    Use,
)
from keycluster.node.hsm.token.masking import FIRST_MASKING_KEY, MaskingKeyId

FRAME_BYTES_MAX: Final = 16 << 20
"""Maximum frame size. The names of 100,000 keys take 2 MB, and a batch of encryptions takes 1 MB."""
USE_BYTES_MIN: Final = 1 << 10
"""The minimum size that one operation counts towards a batch's limit.

This limits a batch to 256 operations, which slow hardware completes in a second.
"""
SLOW_USE_BYTES: Final = 16 << 10
"""The size that an operation with an RSA, P-384 or P-521 key counts towards a batch's limit."""


class PinRefused(TokenFailed):
    """The PIN is wrong or locked. Never retry: tokens lock, and some erase themselves, after a few attempts."""


class Refusal(Struct, frozen=True, array_like=True):
    """A `TokenError`, serialised so that a PKCS #11 worker process can send it to the HSM node."""

    kind: str
    text: str

    def error(self) -> TokenError:
        return ERRORS[self.kind](self.text)


ERRORS: Final[dict[str, type[TokenError]]] = {
    kind.__name__: kind
    for kind in (TokenFailed, TokenFull, KeyMissing, KeyNotAccepted, CiphertextRefused, MechanismRefused, PinRefused)
}

Answer = Sequence[bytes | Refusal]


def values(answer: Sequence[bytes | Refusal]) -> Sequence[bytes]:
    """Returns the values of a response, or raises its first error as a `TokenError`."""
    for member in answer:
        if isinstance(member, Refusal):
            raise member.error()
    return [member for member in answer if isinstance(member, bytes)]


class Call(Struct, frozen=True, array_like=True, tag=True):
    """Base class of requests to a worker process that loads a PKCS #11 module."""

    seconds: ClassVar[float] = 10.0
    """Timeout of the call. After it, the module is assumed to hang and its process is killed."""

    def weight(self) -> int:
        """Returns the bytes that the call counts towards a batch's size limit."""
        return 0


class MakeToken(Call, frozen=True):
    """Initialises the module's first free token, unless one with this label and security officer PIN already exists."""

    seconds: ClassVar[float] = 120.0

    module: str
    label: str
    officer_pin: bytes

    @override
    def __repr__(self) -> str:
        return f"MakeToken({self.label!r})"


class FindToken(Call, frozen=True):
    """Checks for a token with this label, without logging in. The response is empty if there is none."""

    seconds: ClassVar[float] = 120.0

    module: str
    label: str


class CheckPins(Call, frozen=True):
    """A request to test the token's PINs, with one login each: the security officer's PIN, and the user PIN if set."""

    seconds: ClassVar[float] = 120.0

    module: str
    label: str
    officer_pin: bytes
    user_pin: bytes

    @override
    def __repr__(self) -> str:
        return f"CheckPins({self.label!r})"


class DescribeToken(Call, frozen=True):
    """Returns a token's manufacturer and model, then its mechanisms as decimal numbers. Doesn't log in."""

    seconds: ClassVar[float] = 120.0

    module: str
    label: str
    """The label of the token to describe. If empty, the module's first token is described."""


class Probe(Call, frozen=True):
    """A request to test one feature of a PKCS #11 module (`probe_checks.py`), logging in first if necessary.

    The response is "" if the feature works, and otherwise the reason for the failure.
    """

    seconds: ClassVar[float] = 600.0

    module: str
    label: str
    user_pin: bytes
    officer_pin: bytes
    check: str

    @override
    def __repr__(self) -> str:
        return f"Probe({self.check!r})"


class EndProbe(Call, frozen=True):
    """Closes the session in which the module's features were tested, which destroys the test keys."""


class Open(Call, frozen=True):
    """Opens the token; a worker's first call. Returns the token's manufacturer and model, and its serial number.

    Reads the label of every key, so its duration grows with the number of keys.
    """

    seconds: ClassVar[float] = 300.0

    module: str
    label: str
    user_pin: bytes
    mark_key: bytes
    """HMAC key that authenticates the node's own objects in the token (`objects.py`)."""
    officer_pin: bytes = b""
    """The security officer's PIN. Only the key administration process receives it."""

    @override
    def __repr__(self) -> str:
        return f"Open({self.label!r})"


class UseKeys(Call, frozen=True):
    """Encrypts and decrypts with custom key stores' AES keys. The response has one result for each operation."""

    uses: tuple[Use, ...]

    @override
    def weight(self) -> int:
        return sum(max(USE_BYTES_MIN, len(use.content) + len(use.aad)) for use in self.uses)


class Operate(Call, frozen=True):
    """Performs cryptographic operations with crypto users' keys. The response has one result for each operation."""

    operations: tuple[KeyOperation, ...]

    @override
    def weight(self) -> int:
        return sum(
            max(USE_BYTES_MIN, len(each.operation.data) + len(each.operation.aad))
            if each.key_type is KeyType.P256 or each.key_type.is_symmetric
            else SLOW_USE_BYTES + len(each.operation.aad)
            for each in self.operations
        )


class RandomBytes(Call, frozen=True):
    count: int


class HasMaskingKey(Call, frozen=True):
    """Asks whether the token has the masking key `id_`. The response is empty if it doesn't."""

    id_: MaskingKeyId = FIRST_MASKING_KEY


class ListMaskingKeys(Call, frozen=True):
    """Lists the token's masking keys, each as a `MaskingKeyId` in msgpack."""

    seconds: ClassVar[float] = 120.0


class HasUnrestrictedMaskingKey(Call, frozen=True):
    """Asks whether the token has a masking key that isn't limited by CKA_ALLOWED_MECHANISMS.

    An empty response means no.
    """


class MakeMaskingKey(Call, frozen=True):
    seconds: ClassVar[float] = 120.0

    id_: MaskingKeyId = FIRST_MASKING_KEY


class MakeTransportKey(Call, frozen=True):
    """Generates the RSA key pair with which the token receives the cluster's masking keys, and returns its modulus.

    Takes half a minute on slow hardware.
    """

    seconds: ClassVar[float] = 120.0


class WrapMaskingKey(Call, frozen=True):
    """A request to export the token's masking keys, for another HSM node or for a backup.

    The response has each masking key encrypted under the RSA public key with this `modulus`.

    The request is slow, because the worker process must log in as the PKCS #11 security officer to mark the RSA key as
    trusted for wrapping. Changing logins invalidates all object handles, so the worker must then find every key again.
    """

    seconds: ClassVar[float] = 300.0

    modulus: bytes


class TakeMaskingKey(Call, frozen=True):
    seconds: ClassVar[float] = 120.0

    wrapped: bytes
    generation_max: int = 0


class MakeKey(Call, frozen=True):
    generation: int = 0
    """The generation of the masking key that wraps the new key."""


class TakeKey(Call, frozen=True):
    name: bytes
    wrapped: bytes


class DeleteKey(Call, frozen=True):
    name: bytes


class ListKeys(Call, frozen=True):
    """Lists custom key stores' AES keys. Tests each one, because an interrupted import may have left a partial key."""

    seconds: ClassVar[float] = 300.0


class ApplicationKeyCall(Call, frozen=True):
    """Base class of the requests that manage crypto users' keys, which `ApplicationKeyAdmin` handles."""


class MakeApplicationKey(ApplicationKeyCall, frozen=True):
    """Generates a key for a crypto user, and returns the wrapped key and its public key.

    RSA-4096 takes minutes on slow hardware.
    """

    seconds: ClassVar[float] = 300.0

    key_type: KeyType
    generation: int = 0


class GetImportKey(ApplicationKeyCall, frozen=True):
    """Requests the RSA public key under which users wrap the keys that they import.

    The first call generates the key pair, and may be queued behind the generation of other RSA keys.
    """

    seconds: ClassVar[float] = 300.0


class MaskImportedKey(ApplicationKeyCall, frozen=True):
    """A request to rewrap a user's imported key under the cluster's masking key, for replication.

    Returns the wrapped key and its public key. The call may be queued behind the generation of RSA keys.
    """

    seconds: ClassVar[float] = 120.0

    key_type: KeyType
    wrapped: bytes
    public_key: bytes
    generation: int = 0


class TakeApplicationKey(ApplicationKeyCall, frozen=True):
    name: bytes
    key: MaskedKey


class DeleteApplicationKey(ApplicationKeyCall, frozen=True):
    name: bytes


class ListApplicationKeys(ApplicationKeyCall, frozen=True):
    """Lists crypto users' keys in the token, except half-written ones that an interrupted import has left."""

    seconds: ClassVar[float] = 300.0


class Wipe(Call, frozen=True):
    """Reinitialises the token with the same label and PINs."""

    seconds: ClassVar[float] = 120.0


class DeleteOwnKeys(Call, frozen=True):
    """Destroys all keys of this node, and nothing else in the token."""

    seconds: ClassVar[float] = 3_600.0


AnyCall = (
    MakeToken
    | FindToken
    | CheckPins
    | DeleteOwnKeys
    | Open
    | UseKeys
    | RandomBytes
    | HasMaskingKey
    | ListMaskingKeys
    | MakeMaskingKey
    | MakeTransportKey
    | WrapMaskingKey
    | TakeMaskingKey
    | MakeKey
    | TakeKey
    | DeleteKey
    | ListKeys
    | Wipe
    | DescribeToken
    | Probe
    | EndProbe
    | Operate
    | HasUnrestrictedMaskingKey
    | MakeApplicationKey
    | GetImportKey
    | MaskImportedKey
    | TakeApplicationKey
    | DeleteApplicationKey
    | ListApplicationKeys
)


class Batch(Struct, frozen=True, array_like=True):
    """The calls sent to a worker process in one frame."""

    calls: list[AnyCall]
    seconds: float
    """The batch's time limit, after which the worker kills itself.

    The node enforces a timeout too, but may have exited.
    """
    forget: list[bytes] = []
    """Names of keys deleted or created since the last batch. The worker must drop its cached handles for them."""


_encoder: Final = msgspec.msgpack.Encoder()
_batches: Final[msgspec.msgpack.Decoder[Batch]] = msgspec.msgpack.Decoder(Batch)
_answers: Final[msgspec.msgpack.Decoder[list[Answer]]] = msgspec.msgpack.Decoder(list[Answer])


def encode(message: Batch | list[Answer]) -> bytes:
    return _encoder.encode(message)


def decode_batch(body: bytes) -> Batch:
    return _batches.decode(body)


def decode_answers(body: bytes) -> list[Answer]:
    return _answers.decode(body)
