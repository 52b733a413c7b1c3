"""Recognises Keycluster's own files by their content, so that no command replaces one by mistake."""

import re
from contextlib import suppress
from enum import Enum
from pathlib import Path
from typing import BinaryIO, Final

lazy from cryptography import x509

from keycluster.host.files import read_file
from keycluster.host.text import read_text
lazy from keycluster.client.envelope.decryptor import is_message

TEXT_BYTES_MAX: Final = 1 << 20
"""The size limit for a file to be recognised as one of Keycluster's text files."""
KEY_FILE_BYTES: Final = 32
CONFIG_DIRECTORY: Final = Path("/etc/keycluster")
BACKUP_MAGIC: Final = b"KCBACK\x00"
HSM_BACKUP_MAGIC: Final = b"KCHSMB\x00"
SEALED_MAGIC: Final = b"KCSEAL\x00"
DATA_ENTRIES: Final = {
    "node.sealed": {"audit", "facts", "lock", "log", "objects", "servers.lock", "state", "token"},
    "officer.sealed": {"ca.pem", "journal.jsonl", "members.json"},
}
"""The file that marks a node's or an HSM officer's directory, and the entries beside it that belong to it."""
_SHARE_HEADING: Final = re.compile(r"share \d+ of \d+ of recovery key ")
_VARIABLES: Final = re.compile(
    r"AWS_ACCESS_KEY_ID=.*\nAWS_SECRET_ACCESS_KEY=.*\n(AWS_SESSION_TOKEN=.*\n)?AWS_REGION=.*\nAWS_DEFAULT_REGION=.*\n"
    r"AWS_ENDPOINT_URL="
)
_SEAL_TABLE: Final = re.compile(r"^[ \t]*(\[?\[seal\]|seal[ \t]*[=.])", re.MULTILINE)
_DATA_SETTING: Final = re.compile(r"^[ \t]*data[ \t]*=", re.MULTILINE)
_AUTHORITY_NAME: Final = re.compile(r"CN=keycluster \S+ client CA")


class FileKind(Enum):
    """The kind of a file. Each value is its name in messages."""

    EMPTY = "an empty file"
    BACKUP = "a backup"
    HSM_BACKUP = "a backup of an HSM cluster"
    ENCRYPTED = "an encrypted file"
    ENDPOINTS = "an endpoints file with an access key"
    VARIABLES = "an environment file with an access key"
    AUTHORITY = "the certificate of a region's CA"
    SHARE = "a share of a recovery key"
    CONFIG = "a node's configuration"
    SEAL_KEY = "the key file of a node's seal"
    NODE_DATA = "part of a node's data or of an HSM officer's keys"
    UNREADABLE = "a file that you may not read"
    OTHER = "a file that Keycluster doesn't recognise"


IRREPLACEABLE: Final = frozenset(
    {FileKind.ENDPOINTS, FileKind.VARIABLES, FileKind.SHARE, FileKind.SEAL_KEY, FileKind.NODE_DATA}
)
"""The kinds of file that may hold the only copy of a secret."""


def kind_of(path: Path) -> FileKind:
    """The kind of an existing regular file. Raises OSError."""
    if _is_in_data_directory(path):
        return FileKind.NODE_DATA
    try:
        with path.open("rb") as file:
            kind = kind_of_content(file)
    except PermissionError:
        return FileKind.UNREADABLE
    if kind is FileKind.OTHER and path.stat().st_size == KEY_FILE_BYTES and _is_named_as_seal(path):
        return FileKind.SEAL_KEY
    return kind


def kind_of_content(file: BinaryIO) -> FileKind:
    """The kind of a seekable file, as far as its content shows it. Raises OSError."""
    start = file.read(TEXT_BYTES_MAX + 1)
    if not start:
        return FileKind.EMPTY
    if start.startswith((BACKUP_MAGIC, HSM_BACKUP_MAGIC)):
        return FileKind.BACKUP if start.startswith(BACKUP_MAGIC) else FileKind.HSM_BACKUP
    if start.startswith(SEALED_MAGIC):
        return FileKind.NODE_DATA
    file.seek(0)
    if is_message(file):
        return FileKind.ENCRYPTED
    if len(start) <= TEXT_BYTES_MAX:
        with suppress(ValueError):
            return _kind_of_text(read_text(start))
    return FileKind.OTHER


def _kind_of_text(text: str) -> FileKind:
    # Not parsed: a file with a typing mistake is as valuable as one without.
    if text.lstrip().startswith("{") and '"regions"' in text and '"secret_access_key"' in text:
        return FileKind.ENDPOINTS
    if _SHARE_HEADING.match(text.lstrip()):
        return FileKind.SHARE
    if _VARIABLES.match(text):
        return FileKind.VARIABLES
    if _SEAL_TABLE.search(text) and _DATA_SETTING.search(text):
        return FileKind.CONFIG
    if text.startswith("-----BEGIN CERTIFICATE-----") and _is_authority(text):
        return FileKind.AUTHORITY
    return FileKind.OTHER


def _is_authority(pem: str) -> bool:
    try:
        subject = x509.load_pem_x509_certificate(pem.encode()).subject.rfc4514_string()
    except ValueError, x509.InvalidVersion:
        return False
    return _AUTHORITY_NAME.search(subject) is not None


def _is_in_data_directory(path: Path) -> bool:
    path = path.absolute()
    return any(
        entry.name in names and (entry.parent / marker).exists()
        for entry in (path, *path.parents)
        for marker, names in DATA_ENTRIES.items()
    )


def _is_named_as_seal(path: Path) -> bool:
    """Whether a node configuration names this file, which suggests that it is the node's seal key file.

    A key file is 32 random bytes, so it can't be recognised by its content. Configurations are searched next to the
    file, in the working directory and in /etc/keycluster.
    """
    named = re.compile(rf"""["'/]{re.escape(path.name)}["']""")
    for config in (file for place in (path.parent, Path(), CONFIG_DIRECTORY) for file in place.glob("*.toml")):
        with suppress(OSError, ValueError):
            if config.is_file():
                text = read_text(read_file(config, TEXT_BYTES_MAX))
                if _kind_of_text(text) is FileKind.CONFIG and named.search(text):
                    return True
    return False
