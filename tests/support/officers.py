"""Officers of a region's quorum, with fixed keys."""

import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import msgspec
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from keycluster.cli.common.approval_files import read_signed_file, write_signed_file
from keycluster.cli.common.output import CommandFailed
from keycluster.cluster.crypto.approvals import public_der, sign_approval
from keycluster.cluster.wire.approvals import ApprovalRequest, Approver, Quorum
from tests.support.waiting import wait_for

KEYS = {name: ec.derive_private_key(number, ec.SECP256R1()) for number, name in enumerate("abcd", start=1)}


def quorum_of(threshold=2, names="abc"):
    return Quorum(threshold, tuple(Approver(name, public_der(KEYS[name].public_key())) for name in names))


def quorum_fields(threshold=2, names="abc"):
    """Returns a SetQuorum request."""
    officers = [{"Name": one.name, "PublicKey": one.public_key} for one in quorum_of(threshold, names).officers]
    return {"Threshold": threshold, "Officers": officers}


def signatures(request, names):
    """Returns these officers' public keys and signatures. The request may be encoded."""
    if isinstance(request, bytes):
        request = msgspec.msgpack.decode(request, type=ApprovalRequest)
    approvals = (sign_approval(request, KEYS[name]) for name in names)
    return tuple((one.public_key, one.signature) for one in approvals)


def signature_fields(request, names):
    return [{"PublicKey": key, "Signature": signature} for key, signature in signatures(request, names)]


def officer_options(folder, names="abc"):
    """Writes the public keys, and returns the options for a quorum of two."""
    for name in names:
        (folder / f"{name}.pub").write_bytes(
            KEYS[name].public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
        )
    return ["--threshold=2", *(f"--officer={name}={folder / name}.pub" for name in names)]


def run_approved(folder, *words, names="ab"):
    """Runs a command that must ask for one approval, and must succeed with it. Returns its output and the request."""
    inbox = folder / "approvals"
    command = [sys.executable, "-m", "keycluster", *words, "--approvals", inbox]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True, cwd=folder) as process:
        try:
            wait_for(lambda: process.poll() is not None or [*inbox.glob("*.request")])
            [path] = inbox.glob("*.request")
            request = read_signed_file(path, ApprovalRequest)
            for name in names:
                write_signed_file(inbox / f"{name}.approval", sign_approval(request, KEYS[name]))
            output, _ = process.communicate(timeout=60)
        finally:
            process.kill()
    assert process.returncode == 0
    return output, request.challenges[0].command


@contextmanager
def officers_at_work(inbox):
    """Approves every request. Yields their descriptions."""
    approved, is_over = {}, threading.Event()

    def watch():
        while not is_over.wait(0.05):
            for path in set(inbox.glob("*.request")) - approved.keys():
                with suppress(CommandFailed):  # The command has ended.
                    request = read_signed_file(path, ApprovalRequest)
                    approved[path] = request.challenges[0].command
                    for name in "ab":
                        write_signed_file(inbox / f"{path.stem}-{name}.approval", sign_approval(request, KEYS[name]))

    with ThreadPoolExecutor(1) as thread:
        watching = thread.submit(watch)
        try:
            yield approved.values()
        finally:
            is_over.set()
            watching.result()
