"""The operator's own certificate for the AWS API: loads its PEM files, and reloads them when they change.

Renewal tools write two files, and not always atomically. So a new pair replaces the one in use only if it is complete,
valid now, and works in a TLS handshake. Only the member process reads the files. It passes the result to the other
request servers, so that one that restarts during a failed renewal also presents the old certificate.
"""

import os
import re
import ssl
import stat
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import structlog
import trio
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, load_pem_private_key

from keycluster.cluster.environment import Clock, TlsIdentity
from keycluster.cluster.types import SECOND
from keycluster.host.files import read_stream
from keycluster.host.text import read_text
from keycluster.node.common.concurrency.actors import next_look
from keycluster.node.common.settings.listeners import CertificatePaths
from keycluster.node.common.system.tls_contexts import check_identity

POLL_S: Final = 2.0
"""Polling also notices swapped symbolic links, which certbot and Kubernetes use, and works on any file system."""
FILE_BYTES_MAX: Final = 65_536
"""A chain of four RSA certificates takes about 8 kB."""

log = structlog.get_logger(__name__)


class CertificateUnusable(Exception):
    """The files can't be used. The message names the file and the cause, and never quotes the content."""


@dataclass(frozen=True, slots=True)
class _Certificate:
    identity: TlsIdentity
    valid_from: datetime
    valid_until: datetime


class CertificateFiles:
    """Holds the last usable certificate from the files. The constructor blocks to load it, and `run` reloads it."""

    def __init__(self, paths: CertificatePaths | None, clock: Clock) -> None:
        """Without `paths` there is never a certificate or a warning."""
        self.problem = ""
        """The reason why the files' current content is not in use, or "" if it is."""
        self._paths = paths
        self._clock = clock
        self._in_use: _Certificate | None = None
        self._parsed: tuple[tuple[bytes, bytes], _Certificate] | None = None
        if paths is not None:
            self._adopt(self._load(paths))

    def identity(self) -> TlsIdentity | None:
        return None if self._in_use is None else self._in_use.identity

    @property
    def is_missing(self) -> bool:
        """Whether a certificate is configured, but none has been usable since the node started."""
        return self._paths is not None and self._in_use is None

    def seconds_left(self) -> float | None:
        return None if self._in_use is None else (self._in_use.valid_until - self._now()).total_seconds()

    def warning(self) -> str | None:
        if not self.problem:
            return None
        if self._in_use is None:
            return f"the AWS API has no usable certificate: {self.problem}"
        expiry = f"{self._in_use.valid_until:%F %T} UTC"
        return f"the AWS API keeps its last usable certificate, valid until {expiry}: {self.problem}"

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        while True:
            await trio.sleep_until(next_look(POLL_S))
            await self.reload()

    async def reload(self) -> None:
        if self._paths is not None:
            # The files may be on a network file system that hangs, which must not keep the node from stopping.
            self._adopt(await trio.to_thread.run_sync(self._load, self._paths, abandon_on_cancel=True))

    def _load(self, paths: CertificatePaths) -> _Certificate | str:
        """Returns the files' certificate, or the reason why there is none. Blocking."""
        try:
            content = _read(paths.certificate), _read(paths.private_key)
            if self._parsed is None or self._parsed[0] != content:
                self._parsed = content, _parse(paths, *content)
        except CertificateUnusable as error:
            return str(error)
        return self._parsed[1]

    def _adopt(self, loaded: _Certificate | str) -> None:
        if isinstance(loaded, str):
            self.problem = loaded
        elif self._now() > loaded.valid_until:
            self.problem = f"the certificate in the file expired at {loaded.valid_until:%F %T} UTC"
        elif self._now() < loaded.valid_from:
            self.problem = f"the certificate in the file is not valid before {loaded.valid_from:%F %T} UTC"
        else:
            if self._in_use not in (None, loaded):
                log.info("the AWS API has a new certificate", valid_until=loaded.valid_until.isoformat())
            self.problem, self._in_use = "", loaded

    def _now(self) -> datetime:
        return datetime.fromtimestamp(self._clock.wall() / SECOND, UTC)


def _read(path: Path) -> bytes:
    try:
        # Without O_NONBLOCK, opening a named pipe would wait for a writer.
        with open(path, "rb", opener=lambda name, flags: os.open(name, flags | os.O_NONBLOCK)) as file:
            if not stat.S_ISREG(os.fstat(file.fileno()).st_mode):
                raise CertificateUnusable(f"{path} is not a regular file")
            return read_text(read_stream(file, FILE_BYTES_MAX), lenient=True).encode()
    except OSError as error:
        raise CertificateUnusable(f"{path}: {error.strerror}") from None


def _parse(paths: CertificatePaths, chain_pem: bytes, key_pem: bytes) -> _Certificate:
    own, *chain = _parse_chain(paths.certificate, chain_pem)
    identity = TlsIdentity(
        certificate=own.public_bytes(Encoding.DER),
        private_key=_parse_key(paths.private_key, key_pem),
        chain=tuple(issuer.public_bytes(Encoding.DER) for issuer in chain),
    )
    try:
        check_identity(identity)
    except ssl.SSLError as error:
        if error.reason in ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED"):
            message = f"{paths.private_key} is not the key of the first certificate in {paths.certificate}"
        else:
            message = f"TLS can't use {paths.certificate} with {paths.private_key}: {error.reason or error}"
        raise CertificateUnusable(message) from None
    except OSError as error:  # Out of file descriptors.
        raise CertificateUnusable(f"{paths.certificate} can't be loaded: {error.strerror}") from None
    return _Certificate(identity, own.not_valid_before_utc, own.not_valid_after_utc)


def _parse_chain(path: Path, pem: bytes) -> list[x509.Certificate]:
    try:
        certificates = x509.load_pem_x509_certificates(pem)
    except ValueError, x509.InvalidVersion:
        raise CertificateUnusable(f"{path} is incomplete, or has no certificate in PEM format") from None
    # The parser skips a last block that is cut off, and clients would then miss an intermediate certificate.
    if re.search(rb"^-", re.split(rb"-----END [A-Z0-9 ]+-----", pem)[-1], re.MULTILINE):
        raise CertificateUnusable(f"{path} is incomplete")
    return certificates


def _parse_key(path: Path, pem: bytes) -> bytes:
    try:
        # Validating a large RSA key would hold the GIL for longer than an election timeout. The handshake tests it.
        key = load_pem_private_key(pem, None, unsafe_skip_rsa_key_validation=True)
    except TypeError:
        raise CertificateUnusable(f"{path} is encrypted: the node needs the key without a passphrase") from None
    except ValueError, UnsupportedAlgorithm:
        raise CertificateUnusable(f"{path} is incomplete, or has no supported private key in PEM format") from None
    return key.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption())
