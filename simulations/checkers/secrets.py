"""Checks that no plaintext key material is sent or stored, by searching chunked streams for many secrets in one pass.

Leaking half a secret counts as leaking it, so the search looks for each secret's first and last 16 bytes in every
likely encoding (*form*): raw, hexadecimal, Base64 at any alignment, and Python's repr.

The speed doesn't depend on the number of secrets. Wherever a 16-byte form occurs in a stream, it covers at least one
aligned 8-byte word. All 8-byte substrings of all forms go into one set, and each aligned word of the stream costs one
lookup in it. The full search for each form runs only after a hit.
"""

import base64
import sys
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPrivateKey
from cryptography.hazmat.primitives.serialization import load_der_private_key

from keycluster.simulations.runs import Failure

CHECKER: Final = "secrecy"

HALF_BYTES: Final = 16
"""The length of the prefix and suffix that are searched for. Leaking half a key counts as leaking the key."""
_WORD_BYTES: Final = 8
_FORM_BYTES_MIN: Final = 2 * _WORD_BYTES - 1


def forms(secret: bytes) -> list[bytes]:
    """Returns the encodings of a secret: raw, hex, Base64 in both alphabets at each alignment, and Python's repr."""
    found = [secret, secret.hex().encode(), secret.hex().upper().encode(), repr(secret)[2:-1].encode()]
    # repr escapes apostrophes only if there is also a double quote, which may be in the bytes around the secret.
    found.append(repr(b'"' + secret)[3:-1].encode())
    for before in range(3):
        whole = base64.b64encode(bytes(before) + secret + bytes(2))
        part = whole[-(-before * 8 // 6) : (before + len(secret)) * 8 // 6]
        found += [part, part.replace(b"+", b"-").replace(b"/", b"_")]
    return list(dict.fromkeys(found))


def scalar_of(private_key: bytes) -> bytes:
    """Returns a secret part of a PKCS #8 key. The start and end of the encoding are public or the same in all keys."""
    key: Any = load_der_private_key(private_key, None, unsafe_skip_rsa_key_validation=True)
    if isinstance(key, RSAPrivateKey):
        return key.private_numbers().p.to_bytes(key.key_size // 16)
    if isinstance(key, EllipticCurvePrivateKey):
        return key.private_numbers().private_value.to_bytes((key.key_size + 7) // 8)
    return bytes(key.private_bytes_raw())


@dataclass(frozen=True, slots=True)
class Leak:
    """A leaked secret and its location. Holds the secret's name, never its value."""

    secret: str
    place: str

    def failure(self) -> Failure:
        return Failure(CHECKER, f"{self.secret} stands in the clear in {self.place}")


class SecretSearch:
    """Searches for secrets in streams (`feed`) and in complete contents (`look_in`).

    A secret that is added later is searched for only in later data, since nothing can contain it before it is
    generated.
    """

    def __init__(self, secrets: Mapping[str, bytes] | None = None) -> None:
        self._forms: dict[bytes, str] = {}
        self._words: set[int] = set()
        self._longest = 0
        self._tails: dict[str, bytes] = {}
        self._found: dict[Leak, None] = {}
        for name, secret in (secrets or {}).items():
            self.add(name, secret)

    def add(self, name: str, secret: bytes) -> None:
        """Adds a secret to look for. Raises `ValueError` for one so short that it would be found by chance."""
        if len(secret) < HALF_BYTES:
            raise ValueError(f"{name} has {len(secret)} bytes; less than {HALF_BYTES} can't be told from chance")
        for half in (secret[:HALF_BYTES], secret[-HALF_BYTES:]):
            for form in forms(half):
                if form not in self._forms:
                    self._add_form(name, form)

    def _add_form(self, name: str, form: bytes) -> None:
        if len(form) < _FORM_BYTES_MIN:
            raise ValueError(f"a form of {len(form)} bytes needn't cover a whole word")
        self._forms[form] = name
        self._longest = max(self._longest, len(form))
        for start in range(len(form) - _WORD_BYTES + 1):
            self._words.add(int.from_bytes(form[start : start + _WORD_BYTES], sys.byteorder))

    def feed(self, stream: str, chunk: bytes) -> list[Leak]:
        """Appends a chunk to the stream named `stream`, and returns the new findings."""
        content = self._tails.get(stream, b"") + chunk
        self._tails[stream] = content[-(self._longest - 1) :] if self._longest > 1 else b""
        return self._note(stream, content)

    def end(self, stream: str) -> None:
        """Closes a stream. Later chunks under the same name start a new one."""
        self._tails.pop(stream, None)

    def look_in(self, place: str, content: bytes) -> list[Leak]:
        """Searches `content` as a whole rather than as a chunk of a stream, and returns the new findings."""
        return self._note(place, content)

    @property
    def found(self) -> list[Leak]:
        """All findings so far, in order."""
        return list(self._found)

    def _note(self, place: str, content: bytes) -> list[Leak]:
        new = []
        for name in self._names_in(content):
            found = Leak(name, place)
            if found not in self._found:
                self._found[found] = None
                new.append(found)
        return new

    def _names_in(self, content: bytes) -> Iterable[str]:
        whole = len(content) - len(content) % _WORD_BYTES
        if self._words.isdisjoint(memoryview(content[:whole]).cast("Q")):
            return ()
        return dict.fromkeys(name for form, name in self._forms.items() if form in content)
