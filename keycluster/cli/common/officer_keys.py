"""Generates and reads the keys of a quorum's officers, and signs requests with them."""

import argparse
import re
import sys
from pathlib import Path
from typing import Final

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    PublicFormat,
    load_der_private_key,
    load_pem_private_key,
    load_pem_public_key,
)
from msgspec.structs import replace

from keycluster.cli.common.approval_files import (
    APPROVAL_SUFFIX,
    expiry_of,
    read_signed_file,
    request_lines,
    write_signed_file,
)
from keycluster.cli.common.confirmation import confirm, has_terminal
from keycluster.cli.common.file_kinds import SEALED_MAGIC, FileKind
from keycluster.cli.common.files import written
from keycluster.cli.common.output import CommandFailed, Output, failing_on, printable, when
from keycluster.cli.common.secret_input import read_secret
from keycluster.cli.common.text_files import read_bytes
from keycluster.cluster.crypto.approvals import (
    ApprovalFailed,
    check_quorum,
    fingerprint,
    officer_name,
    public_der,
    request_id,
    sign_approval,
)
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire.approvals import (
    APPROVAL_S_DEFAULT,
    APPROVAL_S_MAX,
    APPROVAL_S_MIN,
    OFFICER_NAME_PATTERN,
    OFFICERS_MAX,
    ApprovalRequest,
    Approver,
    Quorum,
)
from keycluster.host.text import read_text
from keycluster.node.common.identity.pki import new_private_key
from keycluster.node.common.seals.sealing import (
    SealError,
    new_passphrase_seal,
    open_bytes,
    passphrase_seal_for,
    seal_bytes,
)
from keycluster.node.common.system.environment import RealClock, RealEntropy
from keycluster.reports.kept_settings import kept

KEY_QUESTION: Final = "Passphrase of your officer's key"

"""Officers can hardly receive, read and sign a request in less time."""


def new_key(options: argparse.Namespace, output: Output) -> None:
    public_path, entropy = Path(f"{options.out}.pub"), RealEntropy()
    with (
        written(options.out, replaces=FileKind.EMPTY) as private_file,
        written(public_path, replaces=FileKind.EMPTY, is_public=True) as public_file,
    ):
        passphrase = read_secret(options.passphrase_file, KEY_QUESTION, confirm=True).encode()
        private_key = new_private_key(entropy)
        with failing_on(SealError):
            private_file.write(
                seal_bytes(private_key, new_passphrase_seal(passphrase, entropy=entropy), entropy=entropy)
            )
        public_key = load_der_private_key(private_key, None).public_key()
        public_file.write(public_key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo))
    mark = fingerprint(public_key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo))
    output.result(
        {"PrivateKey": str(options.out), "PublicKey": str(public_path), "Fingerprint": mark},
        lines=[f"keep {options.out} to yourself, and hand in {public_path}", f"its fingerprint is {mark}"],
    )


def read_quorum(options: argparse.Namespace, *, has_unattended_backups: bool = False) -> Quorum:
    """Returns the quorum that --threshold, --officer and --valid-for describe. Raises CommandFailed."""
    valid_s = APPROVAL_S_DEFAULT if options.valid_for is None else options.valid_for
    if not APPROVAL_S_MIN <= valid_s <= APPROVAL_S_MAX:
        raise CommandFailed(f"--valid-for must be {APPROVAL_S_MIN} to {APPROVAL_S_MAX:,} seconds", status=2)
    if len(options.officer) > OFFICERS_MAX:
        raise CommandFailed(f"a quorum has at most {OFFICERS_MAX} officers", status=2)
    quorum = Quorum(options.threshold, tuple(map(_approver, options.officer)), valid_s, has_unattended_backups)
    try:
        check_quorum(quorum)
    except ApprovalFailed as error:
        raise CommandFailed(str(error), status=2) from None
    return quorum


def with_kept_validity(quorum: Quorum, options: argparse.Namespace, *, threshold: int, valid_s: int) -> Quorum:
    """Applies an omitted --valid-for. `threshold` and `valid_s` are those of the current quorum, if any."""
    stored = valid_s if threshold else None
    return replace(quorum, valid_s=kept("--valid-for", options.valid_for, stored=stored, default=quorum.valid_s))


def approve(options: argparse.Namespace, output: Output) -> None:
    request = read_signed_file(options.request, ApprovalRequest)
    if RealClock().wall() // SECOND > expiry_of(request):
        raise CommandFailed(f"the request expired at {when(expiry_of(request))}", hint="have the command run again")
    print(*request_lines(request), sep="\n", file=sys.stderr)
    if not options.yes:
        require_confirmation("Approve this?", otherwise="nothing was approved")
    key = _private_key(options.key, options.passphrase_file)
    with failing_on(ApprovalFailed):
        name = officer_name(public_der(key.public_key()), request)
    path = options.out or options.request.with_name(f"{request_id(request)}-{name}{APPROVAL_SUFFIX}")
    write_signed_file(path, sign_approval(request, key))
    output.result(
        {"Request": request_id(request), "Officer": name, "File": str(path)},
        lines=[printable(f"{path} is {name}'s approval: it must be in the waiting command's --approvals directory")],
    )


def require_confirmation(question: str, *, otherwise: str) -> None:
    """Raises CommandFailed with the text `otherwise`, unless the user answers yes at a terminal."""
    if not has_terminal():
        raise CommandFailed(f"{otherwise}: confirm at a terminal, or give --yes", status=2)
    if not confirm(question):
        raise CommandFailed(otherwise)


def _approver(argument: str) -> Approver:
    name, _, file = argument.partition("=")
    if not file or not re.match(OFFICER_NAME_PATTERN, name):
        hint = "a name has up to 40 letters, digits, `.`, `_`, `@` and `-`"
        raise CommandFailed(f"--officer takes NAME=FILE, not {argument!r}", hint=hint, status=2)
    try:
        key = load_pem_public_key(read_text(read_bytes(Path(file), "an officer's public key"), lenient=True).encode())
    except ValueError, UnsupportedAlgorithm:
        key = None
    if not isinstance(key, ec.EllipticCurvePublicKey) or not isinstance(key.curve, ec.SECP256R1):
        raise CommandFailed(f"{file} is not a P-256 public key in PEM", hint="`quorum new-key` writes FILE.pub")
    return Approver(name, public_der(key))


def _private_key(path: Path, passphrase_file: Path | None) -> ec.EllipticCurvePrivateKey:
    """Reads a key that `new-key` has sealed, or one in PEM."""
    content = read_bytes(path, "an officer's private key")
    is_sealed = content.startswith(SEALED_MAGIC)
    if not is_sealed:
        content = read_text(content, lenient=True).encode()
    is_encrypted = is_sealed or b"ENCRYPTED" in content
    passphrase = read_secret(passphrase_file, KEY_QUESTION).encode() if is_encrypted else b""
    try:
        if is_sealed:
            seal = passphrase_seal_for(content, passphrase)  # A pipe can't be read twice.
            key = load_der_private_key(open_bytes(content, seal), None)
        else:
            key = load_pem_private_key(content, passphrase or None)
    except SealError, ValueError, TypeError, UnsupportedAlgorithm:
        cause = "the passphrase doesn't open it" if is_encrypted else "it is not a private key"
        raise CommandFailed(f"{path}: {cause}") from None
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise CommandFailed(f"{path} is not a P-256 key")
    return key
