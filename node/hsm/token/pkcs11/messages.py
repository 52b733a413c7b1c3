"""What a node asks of the processes in which a PKCS #11 module runs, and what they answer.

Both go through pipes, in frames as on the network: a `Batch` of calls, then the answers in their order. An answer is a
list of bytes or refusals. If a call was refused as a whole, that is the list's only member.
"""

from collections.abc import Sequence
from typing import ClassVar, Final, TypeAlias

import msgspec
from msgspec import Struct

from keycluster.node.hsm.token.interface import (
    CiphertextRefused,
    KeyMissing,
    KeyNotAccepted,
    TokenError,
    TokenFailed,
    TokenFull,
    Use,
)

FRAME_BYTES_MAX: Final = 16 << 20
"""The names of 100,000 keys take 2 MB, a batch of uses 1 MB."""


class PinRefused(TokenFailed):
    """The PIN is wrong or locked. Nobody tries it again: tokens lock, and some erase themselves, after a few tries."""


class Refusal(Struct, frozen=True, array_like=True):
    """A `TokenError` on its way through a pipe."""

    kind: str
    text: str

    def error(self) -> TokenError:
        return ERRORS[self.kind](self.text)


ERRORS: Final[dict[str, type[TokenError]]] = {
    kind.__name__: kind for kind in (TokenFailed, TokenFull, KeyMissing, KeyNotAccepted, CiphertextRefused, PinRefused)
}

Answer: TypeAlias = Sequence[bytes | Refusal]


def values(answer: Sequence[bytes | Refusal]) -> Sequence[bytes]:
    """An answer in which nothing was refused. Raises the first refusal as a `TokenError`."""
    for member in answer:
        if isinstance(member, Refusal):
            raise member.error()
    return [member for member in answer if isinstance(member, bytes)]


class Call(Struct, frozen=True, array_like=True, tag=True):
    """The base class of calls."""

    seconds: ClassVar[float] = 10.0
    """If it takes longer, the module hangs, and its process is ended."""


class MakeToken(Call, frozen=True):
    """Initialises the module's first free token. Does nothing if there is one of this label with this officer's PIN."""

    seconds: ClassVar[float] = 120.0

    module: str
    label: str
    officer_pin: bytes

    def __repr__(self) -> str:
        return f"MakeToken({self.label!r})"


class FindToken(Call, frozen=True):
    """Responds with nothing if the module has no token of this label. Logs nobody in."""

    seconds: ClassVar[float] = 120.0

    module: str
    label: str


class CheckPins(Call, frozen=True):
    """Logs in once as the officer, and once as the user if the token has a user PIN."""

    seconds: ClassVar[float] = 120.0

    module: str
    label: str
    officer_pin: bytes
    user_pin: bytes

    def __repr__(self) -> str:
        return f"CheckPins({self.label!r})"


class Open(Call, frozen=True):
    """The first call of a process that works with a token. Answers the token's maker and model, and its serial.

    Reads the labels of all keys, so it takes longer with each.
    """

    seconds: ClassVar[float] = 300.0

    module: str
    label: str
    user_pin: bytes
    mark_key: bytes
    """Authenticates the node's own objects in the token (`objects.py`)."""
    officer_pin: bytes = b""
    """For the keeper alone."""

    def __repr__(self) -> str:
        return f"Open({self.label!r})"


class UseKeys(Call, frozen=True):
    """Has an answer for each use."""

    uses: tuple[Use, ...]


class RandomBytes(Call, frozen=True):
    count: int


class HasMaskingKey(Call, frozen=True):
    """Answers nothing if there is none."""


class MakeMaskingKey(Call, frozen=True):
    seconds: ClassVar[float] = 120.0


class MakeTransportKey(Call, frozen=True):
    """Answers the modulus. Slow hardware takes half a minute for it."""

    seconds: ClassVar[float] = 120.0


class WrapMaskingKey(Call, frozen=True):
    """Logs in as the officer and as the user again, who must read the labels of all keys anew."""

    seconds: ClassVar[float] = 300.0

    modulus: bytes


class TakeMaskingKey(Call, frozen=True):
    wrapped: bytes


class MakeKey(Call, frozen=True):
    pass


class TakeKey(Call, frozen=True):
    name: bytes
    wrapped: bytes


class DeleteKey(Call, frozen=True):
    name: bytes


class ListKeys(Call, frozen=True):
    """Tries each key, since a process that was killed while it made one may have left half of it."""

    seconds: ClassVar[float] = 300.0


class Wipe(Call, frozen=True):
    """Initialises the token again, with the same label and PINs."""

    seconds: ClassVar[float] = 120.0


class DeleteOwnKeys(Call, frozen=True):
    """Destroys the masking key and all tenant keys of this node, and nothing else in the token."""

    seconds: ClassVar[float] = 3_600.0


AnyCall: TypeAlias = (
    MakeToken
    | FindToken
    | CheckPins
    | DeleteOwnKeys
    | Open
    | UseKeys
    | RandomBytes
    | HasMaskingKey
    | MakeMaskingKey
    | MakeTransportKey
    | WrapMaskingKey
    | TakeMaskingKey
    | MakeKey
    | TakeKey
    | DeleteKey
    | ListKeys
    | Wipe
)


class Batch(Struct, frozen=True, array_like=True):
    """One frame to a process."""

    calls: list[AnyCall]
    seconds: float
    """The process ends itself after so long. The node does it too, but may be gone by then."""
    forget: list[bytes] = []
    """Keys that were deleted or made since the last batch: handles to older ones of these names don't count."""


_encoder: Final = msgspec.msgpack.Encoder()
_batches: Final[msgspec.msgpack.Decoder[Batch]] = msgspec.msgpack.Decoder(Batch)
_answers: Final[msgspec.msgpack.Decoder[list[Answer]]] = msgspec.msgpack.Decoder(list[Answer])


def encode(message: Batch | list[Answer]) -> bytes:
    return _encoder.encode(message)


def decode_batch(body: bytes) -> Batch:
    return _batches.decode(body)


def decode_answers(body: bytes) -> list[Answer]:
    return _answers.decode(body)
