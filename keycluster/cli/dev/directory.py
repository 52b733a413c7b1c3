"""The files that `keycluster dev` writes into its folder, and whether one that is there already is its own.

A user may name any folder. Nothing in it is replaced or removed before that is known.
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
from keycluster.cluster.text import read_text
from keycluster.node.data_directory import holds_node
from keycluster.node.identity.pki import AuthorityName, authority_name
from keycluster.node.system.environment import RealDisk

ENDPOINTS: Final = "endpoints.json"
CA_FILE: Final = "ca.pem"
LOCK: Final = "lock"
LOG: Final = "dev.log"
OBJECTS: Final = "objects"


class _Credentials(msgspec.Struct):
    """The field of an endpoints file by which `dev` knows its own."""

    access_key_id: str


@contextmanager
def locked(folder: Path) -> Iterator[None]:
    """Locks the folder for this process. The lock ends with the process, even if that is killed."""
    descriptor = os.open(folder / LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield
    except BlockingIOError:
        raise CommandFailed(f"{folder} is in use by another `keycluster dev`") from None
    finally:
        os.close(descriptor)


def check_new(folder: Path) -> None:
    """Raises CommandFailed if the folder has no settings of `dev`, and something that `dev` would write over."""
    if (folder / FILE_NAME).exists() or not folder.is_dir():
        return
    disk = RealDisk()
    if any(holds_node(data, disk) for data in folder.glob("*/*/data")):
        raise CommandFailed(
            f"{folder} has nodes, but its {FILE_NAME} is gone, which had their ports and their access key",
            hint="put it back, or choose another folder",
        )
    for name in (ENDPOINTS, CA_FILE, LOG):
        if os.path.lexists(folder / name):
            _refuse(folder / name)


def check_own(folder: Path, settings: DevSettings) -> None:
    """Raises CommandFailed if a file was put where `dev` has its own."""
    endpoints, ca_file = folder / ENDPOINTS, folder / CA_FILE
    if endpoints.exists() and not _has_access_key(endpoints, settings):
        _refuse(endpoints)
    if ca_file.exists() and not _has_authorities(ca_file, settings):
        _refuse(ca_file)


def remove_endpoints(folder: Path, settings: DevSettings) -> None:
    """Removes the endpoints file, unless it is another one by now."""
    if _has_access_key(folder / ENDPOINTS, settings):
        (folder / ENDPOINTS).unlink(missing_ok=True)


def _refuse(path: Path) -> None:
    raise CommandFailed(f"{path} is not from `keycluster dev`", hint="move it, or choose another folder")


def _has_access_key(endpoints: Path, settings: DevSettings) -> bool:
    try:
        found = msgspec.json.decode(read_text(endpoints.read_bytes()), type=_Credentials)
    except (OSError, msgspec.MsgspecError, ValueError):
        return False
    return found.access_key_id == settings.access_key_id


def _has_authorities(ca_file: Path, settings: DevSettings) -> bool:
    """Whether the file has certificates of the folder's regions alone. They may be older than the regions are now."""
    try:
        certificates = x509.load_pem_x509_certificates(read_text(ca_file.read_bytes()).encode())
    except (OSError, ValueError):
        return False
    own = {authority_name(AuthorityName.CLIENT, region) for region in settings.regions}
    names = {
        str(attribute.value)
        for certificate in certificates
        for attribute in certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    }
    return names <= own
