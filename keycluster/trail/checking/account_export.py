"""An account's export: a directory with its audit trail, and the region's signed statement about the account.

The statement has the trail's head and the hash of `SHA256SUMS`, which lists every other file. So the export can't be
changed unnoticed, not even in the newest files, which no digest names yet. The region doesn't see that list: only the
digests prove that a file is the one that a node wrote.
"""

import hashlib
import re
from collections.abc import Callable, Container, Iterator, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import msgspec
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPublicKey
from msgspec import Struct

from keycluster.cluster.wire.admin import STATEMENT_FORMAT, AccountStatement, AuditHead
from keycluster.node.common.object_stores.directory_store import METADATA_SUFFIX, encode_metadata
from keycluster.node.kms.audit.digests.content import TIME_FORMAT
from keycluster.node.kms.audit.removals import Removal
from keycluster.trail.checking.digest_chain import DIGEST
from keycluster.trail.checking.digest_files import FILE_BYTES_MAX, hash_of, is_signature
from keycluster.trail.checking.files import TrailFiles
from keycluster.trail.checking.head import HEAD_BYTES_MAX, NotedDigest, TrailHead
from keycluster.trail.checking.report import Finding, Report
from keycluster.trail.checking.trail import check_trail
from keycluster.trail.reading.events import Time
from keycluster.trail.reading.sources import DirectorySource, FileTooLarge

STATEMENT: Final = "statement.json"
SIGNATURE: Final = "statement.sig"
SUMS: Final = "SHA256SUMS"
NOTES: Final = "notes.json"
HEAD: Final = "head.json"
PUBLIC_KEY: Final = "public-key.pem"


class ExportNotes(Struct, frozen=True):
    """The exporting operator's knowledge of the trail, mostly from the region's own, which names other accounts."""

    since: Time | None = None
    """Older files may have expired."""
    restores: tuple[Time, ...] = ()
    """The confirmed restores, at which the chain of digests may fork."""
    omissions: tuple[str, ...] = ()


def head_of(region: str, public_key: str, newest: AuditHead | None) -> TrailHead:
    if newest is None:
        return TrailHead(region, public_key, ())
    end = datetime.fromtimestamp(newest.ended, UTC).strftime(TIME_FORMAT)
    noted = NotedDigest(newest.account, newest.name, end, newest.sha256.hex(), newest.signature.hex())
    return TrailHead(region, public_key, (noted,))


def trail_contents(
    files: TrailFiles, region: str, account: str, *, skip: Container[str]
) -> Iterator[tuple[str, bytes]]:
    """Yields the account's files in this region, except for those to `skip`, and its removal notes. Raises OSError."""
    # Anybody who can write to a bucket can name an object so that it would land outside the export.
    own = re.compile(rf"AWSLogs/{account}/[\w-]+/{re.escape(region)}(/[\w-]+)+\.json\.gz", re.ASCII)
    names = [name for name in files.names if own.fullmatch(name) and name not in skip]
    files.expect(names)
    for name in names:
        try:
            yield name, files.read(name, bytes_max=FILE_BYTES_MAX)
        except FileNotFoundError:  # It has just expired. The check of the export tells whether that is excused.
            continue
        if DIGEST.fullmatch(name) and (metadata := files.metadata(name)):  # A bucket keeps it in the object.
            yield name + METADATA_SUFFIX, encode_metadata(metadata)
    lines = {note.line for note in files.notes if note.region == region and _covers(note.line, account)}
    if lines:
        yield f"removed/{region}_export.jsonl", b"".join(line + b"\n" for line in sorted(lines))


def _covers(removal_note: bytes, account: str) -> bool:
    try:
        return msgspec.json.decode(removal_note, type=Removal).account in ("", account)
    except msgspec.DecodeError, UnicodeDecodeError:
        return False


def encode_sums(hashes: Mapping[str, str]) -> bytes:
    """Encodes the hashes in the format of `sha256sum`."""
    return "".join(f"{hashes[name]}  {name}\n" for name in sorted(hashes)).encode()


def check_export(
    folder: Path, keys: Mapping[str, RSAPublicKey], progress: Callable[[int, int], object]
) -> tuple[AccountStatement | None, ExportNotes, Report]:
    """Returns no statement unless one of these keys has signed it. Raises OSError."""
    source = DirectorySource(folder)

    def read(name: str) -> bytes:
        try:
            return source.read(name, HEAD_BYTES_MAX) if (folder / name).is_file() else b""
        except FileTooLarge:
            return b""

    text, signature, sums = map(read, (STATEMENT, SIGNATURE, SUMS))
    statement = _signed_statement(text, signature, keys)
    if statement is None:
        absent = f"or {SIGNATURE} is missing, so this isn't a complete export"
        problem = "isn't signed by this key" if text and signature else absent
        return None, ExportNotes(), Report([Finding(STATEMENT, problem)])
    if hash_of(sums) != statement.files_sha256:
        return statement, ExportNotes(), Report([Finding(SUMS, "is missing, or isn't the list that was signed")])
    if findings := list(_differences(folder, sums)):
        return statement, ExportNotes(), Report(findings)
    try:
        notes = msgspec.json.decode(read(NOTES), type=ExportNotes)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return statement, ExportNotes(), Report([Finding(NOTES, "can't be read")])
    report = check_trail(
        TrailFiles([source]),
        keys=keys,
        head=head_of(statement.region, "", statement.head),
        since=notes.since,
        progress=progress,
        now=datetime.fromtimestamp(statement.time, UTC),
        restores=[(statement.region, time) for time in notes.restores],
    )
    report.fingerprints.update(keys)  # The statement may be the only signed file.
    report.findings += (Finding(NOTES, omission, is_damage=False) for omission in notes.omissions)
    return statement, notes, report


def _signed_statement(text: bytes, signature: bytes, keys: Mapping[str, RSAPublicKey]) -> AccountStatement | None:
    if not any(is_signature(signature, text, key) for key in keys.values()):
        return None
    try:
        statement = msgspec.json.decode(text, type=AccountStatement)
    except msgspec.DecodeError:  # The key also signs digests and removal notes.
        return None
    return statement if statement.format == STATEMENT_FORMAT else None


def _differences(folder: Path, sums: bytes) -> Iterator[Finding]:
    """Opens only files that are in the directory, whatever the list names."""
    listed = {line[66:]: line[:64] for line in sums.decode(errors="replace").splitlines()}
    entries = (path for path in folder.rglob("*") if path.is_symlink() or not path.is_dir())
    present = {path.relative_to(folder).as_posix() for path in entries} - {STATEMENT, SIGNATURE, SUMS}
    for name in sorted(listed.keys() | present):
        if name not in listed:
            yield Finding(name, "was added to the export")
        elif name not in present or not (folder / name).is_file():
            yield Finding(name, "is missing from the export")
        else:
            with (folder / name).open("rb") as file:
                if hashlib.file_digest(file, "sha256").hexdigest() != listed[name]:
                    yield Finding(name, "was changed after the export")
