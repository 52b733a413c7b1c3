"""Decrypts a message incrementally, without I/O. A frame's plaintext is released only after its tag is verified.

Start with a `HeaderReader`, because the header contains the encrypted data key. Its `unlock` returns a `BodyReader`.
"""

from collections.abc import Mapping
from enum import Enum, auto
from types import MappingProxyType
from typing import BinaryIO

from cryptography.exceptions import InvalidTag

from keycluster.client.envelope.format import (
    FRAME_BYTES_MAX_DEFAULT,
    FRAMES_MAX,
    LAST_FRAME,
    NONCE_BYTES,
    PUBLIC_KEY_NAME,
    TAG_BYTES,
    ContentType,
    Header,
    Incomplete,
    Suite,
    decode_header,
    encode_context,
    frame_aad,
    last_frame_aad,
    single_aad,
)
from keycluster.client.envelope.keys import SIGNATURE_BYTES_MAX, MessageKeys, Verifier
from keycluster.client.errors import EnvelopeError

NOTHING_UNWRITTEN: Mapping[str, str] = MappingProxyType({})
HEADER_PORTION_BYTES = 16 * 1024  # More than most headers have.


class HeaderReader:
    """Parses a header. Call `feed` until it returns one, decrypt a data key, then `unlock`. Raises `EnvelopeError`."""

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._needed = 1  # Bytes to have in the buffer before it is worth parsing again.
        self._body_bytes = 0
        self._header: Header | None = None

    def feed(self, content: bytes) -> Header | None:
        """Adds input. Returns the header once it is complete; it is unauthenticated until `unlock`."""
        self._buffer += content
        if self._header is None and len(self._buffer) >= self._needed:
            self._header = self._parse()
        return self._header

    def _parse(self) -> Header | None:
        try:
            header, self._body_bytes = decode_header(bytes(self._buffer))
        except Incomplete as incomplete:
            self._needed = incomplete.needed
            return None
        self._needed = self._body_bytes + TAG_BYTES
        if len(self._buffer) < self._needed:
            return None
        if (PUBLIC_KEY_NAME in header.context) != (header.suite is Suite.SIGNED):
            raise EnvelopeError(f"{PUBLIC_KEY_NAME} must be in the context of signed messages, and only there")
        return header

    def finish(self) -> None:
        """Marks the end of the input. Raises `EnvelopeError` if the header is incomplete."""
        if self._header is None:
            raise EnvelopeError("the message ends too early")

    def unlock(
        self,
        data_key: bytes,
        *,
        frame_bytes_max: int = FRAME_BYTES_MAX_DEFAULT,
        unwritten: Mapping[str, str] = NOTHING_UNWRITTEN,
    ) -> BodyReader:
        """Verifies the key commitment and the header, and returns a reader for the bytes after the header.

        `frame_bytes_max`: the longest frame, or unframed message, to accept. It bounds memory use.
        `unwritten`: encryption context pairs that the message was encrypted with but doesn't store (AWS: "required").
        """
        header = self._header
        if header is None:
            raise EnvelopeError("the message's header is incomplete")
        body, tag = bytes(self._buffer[: self._body_bytes]), bytes(self._buffer[self._body_bytes : self._needed])
        keys = MessageKeys(data_key=data_key, suite=header.suite, message_id=header.message_id)
        keys.verify(commitment=header.commitment, body=body + encode_context(unwritten), tag=tag)
        if header.frame_bytes > frame_bytes_max:
            raise EnvelopeError(f"the message has frames of {header.frame_bytes} bytes; {frame_bytes_max} are allowed")
        verifier = None
        if header.suite is Suite.SIGNED:
            verifier = Verifier(header.context[PUBLIC_KEY_NAME])
            verifier.update(body + tag)
        return BodyReader(
            header, keys, verifier, first=bytes(self._buffer[self._needed :]), frame_bytes_max=frame_bytes_max
        )


def is_message(file: BinaryIO) -> bool:
    """Whether the file is empty or begins with a message's header. Nothing is authenticated."""
    reader, is_empty = HeaderReader(), True
    try:
        while portion := file.read(HEADER_PORTION_BYTES):
            is_empty = False
            if reader.feed(portion) is not None:
                return True
    except EnvelopeError:
        return False
    return is_empty


class _ReadPhase(Enum):
    BODY = auto()
    FOOTER = auto()
    DONE = auto()


class BodyReader:
    """Decrypts a message body. The last frame of a signed message, or all of an unframed one, is held back until the
    signature is verified.

    Not thread-safe, and unusable after an `EnvelopeError`.
    """

    def __init__(
        self, header: Header, keys: MessageKeys, verifier: Verifier | None, *, first: bytes, frame_bytes_max: int
    ) -> None:
        self._header = header
        self._aead = keys.aead
        self._verifier = verifier
        self._single_bytes_max = frame_bytes_max
        self._buffer = bytearray(first)
        self._at = 0  # Where in the buffer the unread bytes begin.
        self._needed = 0  # Bytes to have in the buffer before it is worth looking again.
        self._state = _ReadPhase.BODY
        self._unsigned: list[bytes] = []
        """Holds the last frame until the signature is verified."""
        self._sequence = 0
        self._read_part = self._read_frame if header.content_type is ContentType.FRAMED else self._read_single

    def feed(self, content: bytes) -> bytes:
        """Adds input and returns the plaintext of all complete frames. Pass no bytes to process the input that
        arrived with the header."""
        self._buffer += content
        if len(self._buffer) < self._needed:
            return b""
        plaintext: list[bytes] = []
        view = memoryview(self._buffer.take_bytes())  # Immutable, as the verifier may still read it later.
        while self._state is _ReadPhase.BODY and (part := self._read_part(view)) is not None:
            (self._unsigned if self._awaits_signature else plaintext).append(part)
        if self._verifier is not None:
            self._verifier.update(view[: self._at])
        if self._state is _ReadPhase.FOOTER:
            self._read_footer(view)
        self._buffer += view[self._at :]
        self._needed = max(self._needed - self._at, 0)
        self._at = 0
        if self._state is _ReadPhase.DONE:
            if self._buffer:
                raise EnvelopeError("there is data after the end of the message")
            plaintext += self._unsigned
            self._unsigned = []
        return b"".join(plaintext)

    @property
    def _awaits_signature(self) -> bool:
        return self._state is _ReadPhase.FOOTER

    def finish(self) -> None:
        """Marks the end of the input. Raises `EnvelopeError` if the message or its signature is incomplete."""
        if self._state is not _ReadPhase.DONE:
            raise EnvelopeError("the message ends too early")

    def _has(self, view: memoryview, count: int) -> bool:
        """Whether the buffer has `count` more unread bytes. If not, `feed` waits for them before parsing again."""
        self._needed = self._at + count
        return len(view) >= self._needed

    def _read_frame(self, view: memoryview) -> bytes | None:
        if not self._has(view, 4):
            return None
        if view[self._at : self._at + 4] == LAST_FRAME:
            return self._read_last_frame(view)
        count = self._header.frame_bytes
        if not self._has(view, 4 + NONCE_BYTES + count + TAG_BYTES):
            return None
        sequence = self._next_sequence(view, self._at)
        aad = frame_aad(self._header.message_id, sequence, count)
        plaintext = self._open(view, self._at + 4, self._at + 4 + NONCE_BYTES, aad)
        self._at = self._needed
        return plaintext

    def _read_last_frame(self, view: memoryview) -> bytes | None:
        fixed = 4 + 4 + NONCE_BYTES + 4  # Marker ‖ sequence number ‖ nonce ‖ length.
        if not self._has(view, fixed):
            return None
        content = self._at + fixed
        count = int.from_bytes(view[content - 4 : content], "big")
        if count > self._header.frame_bytes:
            raise EnvelopeError(f"the last frame has {count} bytes, the others {self._header.frame_bytes}")
        if not self._has(view, fixed + count + TAG_BYTES):
            return None
        sequence = self._next_sequence(view, self._at + 4)
        aad = last_frame_aad(self._header.message_id, sequence, count)
        plaintext = self._open(view, self._at + 8, content, aad)
        self._end_body()
        return plaintext

    def _read_single(self, view: memoryview) -> bytes | None:
        fixed = NONCE_BYTES + 8  # Nonce ‖ length.
        if not self._has(view, fixed):
            return None
        content = self._at + fixed
        count = int.from_bytes(view[content - 8 : content], "big")
        if count > self._single_bytes_max:
            raise EnvelopeError(f"the message is one block of {count} bytes; {self._single_bytes_max} are allowed")
        if not self._has(view, fixed + count + TAG_BYTES):
            return None
        plaintext = self._open(view, self._at, content, single_aad(self._header.message_id, count))
        self._end_body()
        return plaintext

    def _end_body(self) -> None:
        self._at = self._needed
        self._state = _ReadPhase.DONE if self._verifier is None else _ReadPhase.FOOTER

    def _next_sequence(self, view: memoryview, at: int) -> int:
        """Raises unless frames come in order with none missing: otherwise valid frames could be swapped or dropped."""
        self._sequence += 1
        if int.from_bytes(view[at : at + 4], "big") != self._sequence or self._sequence > FRAMES_MAX:
            raise EnvelopeError("the message's frames are out of order")
        return self._sequence

    def _open(self, view: memoryview, nonce: int, content: int, aad: bytes) -> bytes:
        """Decrypts from offset `content` to the end of the tag, which the last `_has` call determined."""
        try:
            return self._aead.decrypt(view[nonce : nonce + NONCE_BYTES], view[content : self._needed], aad)
        except InvalidTag:
            raise EnvelopeError("the message doesn't verify") from None

    def _read_footer(self, view: memoryview) -> None:
        if self._verifier is None or not self._has(view, 2):
            return
        count = int.from_bytes(view[self._at : self._at + 2], "big")
        if count > SIGNATURE_BYTES_MAX:
            raise EnvelopeError(f"the signature has {count} bytes; {SIGNATURE_BYTES_MAX} is the limit")
        if not self._has(view, 2 + count):
            return
        self._verifier.verify(bytes(view[self._at + 2 : self._needed]))
        self._at = self._needed
        self._state = _ReadPhase.DONE
