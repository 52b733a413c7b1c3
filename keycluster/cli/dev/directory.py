"""The files in a `keycluster dev` directory, and checks that existing ones were written by `dev`.

A user may name any directory, so no file in it is replaced or removed before it has passed these checks.
"""

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import msgspec
from cryptography import x509
from cryptography.x509.oid import NameOID

from keycluster.cli.common.output import CommandFailed
from keycluster.cli.dev.settings import FILE_NAME, DevSettings
from keycluster.host.files import read_file
from keycluster.host.json_text import parse_json
from keycluster.host.text import read_text
from keycluster.node.common.identity.pki import AuthorityName, authority_name
from keycluster.node.common.system.environment import RealDisk
from keycluster.node.kms.upkeep.data_directory import holds_node

ENDPOINTS: Final = "endpoints.json"
CA_FILE: Final = "ca.pem"
LOCK: Final = "lock"
LOG: Final = "dev.log"
OBJECTS: Final = "objects"


class _Credentials(msgspec.Struct):
    """The field by which `dev` recognises its own endpoints file."""

    access_key_id: str


@contextmanager
def locked(folder: Path) -> Iterator[None]:
    """Locks the directory. The lock is released when the process exits, even if it is killed."""
    descriptor = os.open(folder / LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield
    except BlockingIOError:
        raise CommandFailed(f"{folder} is in use by another `keycluster dev`") from None
    finally:
        os.close(descriptor)


def check_new(folder: Path) -> None:
    """Raises CommandFailed if the directory has no `dev` settings, but has files that `dev` would overwrite."""
    if (folder / FILE_NAME).exists() or not folder.is_dir():
        return
    disk = RealDisk()
    if any(holds_node(data, disk) for data in folder.glob("*/*/data")):
        raise CommandFailed(
            f"{folder} has nodes, but its {FILE_NAME}, with their ports and access key, is missing",
            hint="put it back, or choose another directory",
        )
    for name in (ENDPOINTS, CA_FILE, LOG):
        if os.path.lexists(folder / name):
            _refuse(folder / name)


def check_own(folder: Path, settings: DevSettings) -> None:
    """Raises CommandFailed if the endpoints file or the CA file wasn't written by `dev`."""
    endpoints, ca_file = folder / ENDPOINTS, folder / CA_FILE
    if endpoints.exists() and not _has_access_key(endpoints, settings):
        _refuse(endpoints)
    if ca_file.exists() and not _has_authorities(ca_file, settings):
        _refuse(ca_file)


def remove_endpoints(folder: Path, settings: DevSettings) -> None:
    """Removes the endpoints file, unless the user has replaced it."""
    if _has_access_key(folder / ENDPOINTS, settings):
        (folder / ENDPOINTS).unlink(missing_ok=True)


def _refuse(path: Path) -> None:
    raise CommandFailed(f"{path} is not from `keycluster dev`", hint="move it, or choose another directory")


def _has_access_key(endpoints: Path, settings: DevSettings) -> bool:
    try:
        found = parse_json(read_file(endpoints), _Credentials)
    except OSError, ValueError:
        return False
    return found.access_key_id == settings.access_key_id


def _has_authorities(ca_file: Path, settings: DevSettings) -> bool:
    """Whether each certificate in the file has the subject of one of this directory's client CAs, even an old one."""
    try:
        certificates = x509.load_pem_x509_certificates(read_text(read_file(ca_file)).encode())
    except OSError, ValueError:
        return False
    own = {authority_name(AuthorityName.CLIENT, region) for region in settings.regions}
    names = {
        str(attribute.value)
        for certificate in certificates
        for attribute in certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    }
    return names <= own
