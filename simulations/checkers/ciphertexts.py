"""Checks that each ciphertext always decrypts to its plaintext, only with its own encryption context and key, and that
nothing else decrypts.

`currency.py` checks whether the key was usable at the time of the request.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from keycluster.simulations.checkers.history import Call, History, OutcomeKind
from keycluster.simulations.checkers.references import name_of
from keycluster.simulations.runs import Failure

CHECKER: Final = "ciphertexts"

INVALID_CIPHERTEXT: Final = "InvalidCiphertextException"
DATA_KEY_BYTES: Final = {"AES_256": 32, "AES_128": 16}

# The positions of the blob fields that must never repeat (docs/internals/formats.md, "Blob").
_RANDOM_PARTS: Final = {"salt": slice(35, 51), "nonce": slice(51, 63)}
_RANDOM_PARTS_OF_HSMS: Final = {"nonce of an HSM": slice(37, 49)}
_OF_HSMS: Final = b"\x01\x02"
"""The prefix of blobs encrypted under keys in custom key stores."""
_RANDOM_BYTES_MIN: Final = 16
"""Shorter random values may collide by chance."""


@dataclass(slots=True)
class _Content:
    """The plaintext behind a blob. A re-encrypted blob shares this object with its source."""

    plaintext: bytes | None
    """The plaintext, or None for a data key that no client has seen yet."""


@dataclass(frozen=True, slots=True)
class IssuedBlob:
    """A ciphertext blob that was returned to a client."""

    blob: bytes
    key: str
    context: Mapping[str, str]
    content: _Content
    call: Call


def check_ciphertexts(history: History) -> list[Failure]:
    """Checks calls in response order, so that a blob is known before any request can contain it."""
    checker = _Ciphertexts()
    for call in sorted(history.calls, key=lambda call: call.ended):
        for complaint in checker.judge(call):
            checker.failures.append(Failure(CHECKER, f"{call.describe()}: {complaint}", call.returned_ns))
    return checker.failures


class _Ciphertexts:
    def __init__(self) -> None:
        self.failures: list[Failure] = []
        self._known: dict[bytes, IssuedBlob] = {}
        self._random: dict[tuple[str, bytes], Call] = {}

    def judge(self, call: Call) -> Iterable[str]:
        """Yields the problems with a response, and remembers the blob that it contains."""
        source = self._known.get(call.arguments.get("CiphertextBlob", b""))
        match call.operation, call.kind:
            case "Encrypt", OutcomeKind.OK:
                yield from self._given(call, _Content(call.arguments["Plaintext"]))
            case "GenerateDataKey", OutcomeKind.OK:
                yield from self._judge_size(call, call.value["Plaintext"])
                yield from self._fresh(call, "data key", call.value["Plaintext"])
                yield from self._given(call, _Content(call.value["Plaintext"]))
            case "GenerateDataKeyWithoutPlaintext", OutcomeKind.OK:
                yield from self._given(call, _Content(None))
            case "GenerateRandom", OutcomeKind.OK:
                yield from self._fresh(call, "random bytes", call.value["Plaintext"])
            case "ReEncrypt", OutcomeKind.OK:
                yield from self._judge_opened(call, source, "SourceKeyId", "SourceEncryptionContext")
                content = _Content(None) if source is None else source.content
                yield from self._given(call, content, "DestinationEncryptionContext")
            case "Decrypt", OutcomeKind.OK:
                yield from self._judge_opened(call, source, "KeyId", "EncryptionContext")
                yield from self._judge_plaintext(call, source)
            case "Decrypt" | "ReEncrypt", OutcomeKind.REFUSED if call.code == INVALID_CIPHERTEXT:
                yield from self._judge_unopened(call, source)

    def _given(self, call: Call, content: _Content, context: str = "EncryptionContext") -> Iterable[str]:
        blob = call.value["CiphertextBlob"]
        earlier = self._known.get(blob)
        if earlier is not None:
            yield f"the same ciphertext as #{earlier.call.number}"
        for part, where in (_RANDOM_PARTS_OF_HSMS if blob.startswith(_OF_HSMS) else _RANDOM_PARTS).items():
            yield from self._fresh(call, part, blob[where], bytes_min=1)
        key = name_of(call.value["KeyId"])
        self._known[blob] = IssuedBlob(blob, key, _context(call, context), content, call)

    def _fresh(self, call: Call, what: str, random: bytes, *, bytes_min: int = _RANDOM_BYTES_MIN) -> Iterable[str]:
        """Yields a problem if `random`, a value that must be unique, already appeared in another response."""
        if len(random) < bytes_min:
            return
        earlier = self._random.setdefault((what, random), call)
        if earlier is not call:
            yield f"the same {what} as #{earlier.number}"

    @staticmethod
    def _judge_size(call: Call, data_key: bytes) -> Iterable[str]:
        spec = call.arguments.get("KeySpec")
        size = DATA_KEY_BYTES[spec] if spec else call.arguments.get("NumberOfBytes")
        if len(data_key) != size:
            yield f"a data key of {len(data_key)} bytes, not {size}"

    @staticmethod
    def _judge_opened(call: Call, source: IssuedBlob | None, key: str, context: str) -> Iterable[str]:
        if source is None:
            yield "opened what nobody was given"
        elif source.context != _context(call, context):
            yield f"opened with another context than #{source.call.number} was made with"
        elif name_of(call.value[key]) != source.key:
            yield f"opened under {name_of(call.value[key])} what #{source.call.number} made under {source.key}"

    @staticmethod
    def _judge_plaintext(call: Call, source: IssuedBlob | None) -> Iterable[str]:
        if source is None:
            return
        content = source.content
        if content.plaintext is None:
            content.plaintext = call.value["Plaintext"]
        elif content.plaintext != call.value["Plaintext"]:
            yield f"another plaintext than #{source.call.number} was made from"

    @staticmethod
    def _judge_unopened(call: Call, source: IssuedBlob | None) -> Iterable[str]:
        context = "EncryptionContext" if call.operation == "Decrypt" else "SourceEncryptionContext"
        if source is not None and source.context == _context(call, context):
            yield f"didn't open what #{source.call.number} made"


def _context(call: Call, member: str) -> Mapping[str, str]:
    """Returns the call's encryption context. A missing context equals an empty one."""
    context: Mapping[str, str] | Any = call.arguments.get(member)
    return context or {}
