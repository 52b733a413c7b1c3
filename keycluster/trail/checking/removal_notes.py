"""Reads a trail's removal notes, and separates the signed ones from those that anyone could have written."""

from base64 import b64decode
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Final

import msgspec
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPublicKey
from msgspec import Struct

from keycluster.node.kms.audit.digests.content import TIME_FORMAT
from keycluster.node.kms.audit.removals import MINUTE_FORMAT, NOTES_BYTES_MAX, REMOVED, Removal, string_to_sign
from keycluster.trail.checking.digest_files import is_signature
from keycluster.trail.reading.sources import FileTooLarge, Source, Span

EARLIEST: Final = datetime.min.replace(tzinfo=UTC)
ALL_ACCOUNTS: Final = ""
_MINUTE: Final = timedelta(minutes=1)


class _Claim(Struct, frozen=True):
    last: str


@dataclass(frozen=True, slots=True)
class Note:
    """One unverified line of a file of removal notes."""

    file: str
    until: datetime
    """The line claims that files older than this were removed."""
    line: bytes

    @property
    def region(self) -> str:
        """The region in the file's name, which no signature covers."""
        return self.file.rpartition("/")[2].partition("_")[0]


@dataclass(slots=True)
class Removals:
    """The result of verifying a trail's removal notes."""

    signed: dict[tuple[str, str], datetime] = field(default_factory=dict)
    """The time before which retention has removed files, by region and account (or `ALL_ACCOUNTS`)."""
    unsigned: dict[str, Note] = field(default_factory=dict)
    """Per region, the note without a valid signature that claims the latest files were removed. Omitted if a signed
    note covers those files."""
    fingerprints: set[str] = field(default_factory=set)

    def signed_until(self, region: str, account: str) -> datetime:
        return max(self.signed.get((region, whose), EARLIEST) for whose in (account, ALL_ACCOUNTS))

    def claimed_until(self, region: str) -> datetime:
        note = self.unsigned.get(region)
        return EARLIEST if note is None else note.until


def notes_in(source: Source) -> Iterator[Note]:
    """Yields the notes in which retention lists the files that it deleted. Skips unreadable lines. Raises OSError."""
    for name in source.names([Span(f"{REMOVED}/")]):
        if not name.endswith(".jsonl"):
            continue
        try:
            lines = source.read(name, NOTES_BYTES_MAX).splitlines()
        except FileTooLarge:
            continue
        for line in lines:
            with suppress(msgspec.DecodeError, ValueError, OverflowError, RecursionError):
                yield Note(name, _time(msgspec.json.decode(line, type=_Claim).last, MINUTE_FORMAT) + _MINUTE, line)


def check_notes(notes: Iterable[Note], keys: Mapping[str, RSAPublicKey]) -> Removals:
    removals, unsigned = Removals(), list[Note]()
    for note in notes:
        removal = _verified(note, keys)
        if removal is None:
            unsigned.append(note)
            continue
        # A planted file with a future date must not trick a node into excusing files that don't exist yet.
        until = min(note.until, _time(removal.time, TIME_FORMAT).replace(second=0) + _MINUTE)
        whose = removal.region, removal.account
        removals.signed[whose] = max(until, removals.signed.get(whose, until))
        removals.fingerprints.add(removal.key)
    for note in unsigned:
        if note.until > max(removals.signed_until(note.region, ALL_ACCOUNTS), removals.claimed_until(note.region)):
            removals.unsigned[note.region] = note
    return removals


def _verified(note: Note, keys: Mapping[str, RSAPublicKey]) -> Removal | None:
    try:
        removal = msgspec.json.decode(note.line, type=Removal)
        signature = b64decode(removal.signature, validate=True)
        _time(removal.time, TIME_FORMAT)
    except msgspec.DecodeError, ValueError:
        return None
    key = keys.get(removal.key)
    return removal if key is not None and is_signature(signature, string_to_sign(removal), key) else None


def _time(text: str, pattern: str) -> datetime:
    return datetime.strptime(text, pattern).replace(tzinfo=UTC)
