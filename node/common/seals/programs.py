"""Runs the programs behind `command`, `pkcs11` and `kms` seals.

A PKCS #11 module and the clients of key services run in a helper process. So they can't crash the node or stay in its
memory, and one mechanism enforces every timeout. Secrets travel through pipes, never in arguments or the environment.
All functions block.
"""

import base64
import errno
import hashlib
import os
import re
import selectors
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from enum import IntEnum
from pathlib import Path
from typing import IO, Final, override

import msgspec
import trio
from msgspec import Struct

from keycluster.child import child_command
from keycluster.node.common.seals.sealing import SealError, SealUnavailable
from keycluster.node.common.settings.seals import CREDENTIALS_VARIABLE, SealConfig, SealKind

SECRET_BYTES_MIN: Final = 32
SECRET_BYTES_MAX: Final = 4_096
RESPONSE_BYTES_MAX: Final = 16_384
"""Limits a helper's response. AWS's ciphertexts have at most 6,144 bytes."""
REASON_CHARACTERS_MAX: Final = 300
KILLED_WITHIN_S: Final = 2.0
"""Time to wait for a killed process to exit. One that hangs in a kernel driver doesn't exit even on SIGKILL."""
POLL_S: Final = 0.05

COMMAND_VARIABLES: Final = ("PATH", CREDENTIALS_VARIABLE)
HELPER_VARIABLES: Final = ("PATH", "PYTHONPATH", "PYTHONHOME", "LD_LIBRARY_PATH")
"""The only environment variables that these programs inherit. Others may hold secrets, such as a bucket's credentials.
"""
HELPERS: Final = {
    SealKind.PKCS11: "keycluster.node.common.seals.pkcs11_helper",
    SealKind.KMS: "keycluster.cli.common.seal_kms_helper",
}

_LIKE_A_SECRET: Final = re.compile(rf"[A-Za-z0-9+/=_-]{{{SECRET_BYTES_MIN},}}")
_LIKE_A_MESSAGE: Final = re.compile(
    rb"\S[ \t]+\S"  # Words.
    rb'|\A[\[{\s]+".*[\]}]\Z|\A<.*</.*>\Z|\A<.*/>\Z|https?://'  # JSON, XML, or a redirect's target.
    rb"|[Ee]rror|ERROR|(?i:exception|denied|invalid|failed|failure|forbidden|expired|unauth|unavailable|not.?found)",
    re.DOTALL,
)
_NO_WORDS: Final = re.compile(rb"-----(?:BEGIN|END) [A-Z ]+-----|\b[0-9a-fA-F]{2,}[ \t]+")
"""Spaces that encodings of secrets have: in PEM's armour, and in the output of `od` or `sha256sum`."""
_ERRNO_NAMES: Final = "|".join(name for name in errno.errorcode.values() if len(name) >= len("ENOENT"))
_ERROR_CODE: Final = re.compile(rf"\b(?:CKR_[A-Z_]{{8,}}|ENOTFOUND|EAI_AGAIN|{_ERRNO_NAMES})\b".encode())
_REPEATED: Final = re.compile(rb"(.{1,7}?)\1{2,}", re.DOTALL)
_HASHES_OF_NOTHING: Final = tuple(
    hashlib.new(name, nothing, usedforsecurity=False).digest()
    for name in ("md5", "sha1", "sha224", "sha256", "sha384", "sha512", "sha3_256", "sha3_512", "blake2b")
    for nothing in (b"", b"\n", b"null", b"null\n")
)
"""The output of a pipeline that hashes the result of a failed program."""
_PLAIN_TEXT: Final = re.compile(rb"[ -~\s]{24,}")
"""Random bytes match less than once in 10⁹ times."""
_TEXT_SHARE: Final = 0.9
"""Output is text if this share of it is printable ASCII. Of 32 random bytes that is true once in 10⁹ times."""


class HelperRequest(Struct, frozen=True, kw_only=True):
    """Asks a helper to encrypt or decrypt `content` with the seal's key."""

    encrypts: bool
    content: bytes
    key: str
    seconds: int
    is_enrolled_alias: bool = False
    """Whether `key` is the alias under which `content` was encrypted. It may name another key by now."""
    asks_sealed_by: bool = False
    addresses: bytes = b""
    """The `addresses` of the last response."""
    is_pin_in_doubt: bool = False
    """Whether an attempt with this PIN has timed out, so that the token may have rejected it."""
    module: str = ""
    token: str = ""
    pin_file: str = ""
    endpoints: str = ""
    region: str = ""
    url: str = ""
    context: dict[str, str] = {}
    variables: dict[str, str] = {}
    """Environment variables for boto3, which may include credentials."""

    @override
    def __repr__(self) -> str:
        return f"HelperRequest(encrypts={self.encrypts}, key={self.key!r})"


class Outcome(IntEnum):
    DONE = 0
    UNAVAILABLE = 1
    FAILED = 2
    PIN_REJECTED = 3


class HelperResponse(Struct, frozen=True, kw_only=True):
    outcome: Outcome = Outcome.DONE
    content: bytes = b""
    reason: str = ""
    sealed_by: tuple[tuple[str, ...], ...] = ()
    """If requested from a Keycluster region: the `sealing_regions` of each of its nodes."""
    addresses: bytes = b""
    """The IP addresses of the key service's hosts, as a JSON object. Empty if it has no host names."""

    @override
    def __repr__(self) -> str:
        return f"HelperResponse({self.outcome.name})"


class PinRejected(SealUnavailable):
    """The token counted a failed login, so the same PIN must not be tried again."""


_ERRORS: Final = {Outcome.UNAVAILABLE: SealUnavailable, Outcome.FAILED: SealError, Outcome.PIN_REJECTED: PinRejected}


@dataclass(frozen=True, slots=True, repr=False)
class _Result:
    status: int
    output: bytes
    errors: bytes
    """The end of the program's standard error."""


def command_secret(seal: SealConfig) -> bytes:
    """Runs a `command` seal's program, and returns its output without trailing line breaks. Raises `SealError`."""
    program = seal.command[0]
    result = _run(seal.command, seal, label=program, inherited=COMMAND_VARIABLES, output_max=SECRET_BYTES_MAX)
    if result.status:
        # Once the program has printed anything it may know the secret, and might repeat it in its messages.
        raise SealUnavailable(f"{program} {_ending(result.status)}{'' if result.output else _last_line(result.errors)}")
    if not result.output.strip():
        # A shell pipeline whose first program failed exits with 0.
        raise SealUnavailable(f"{program} printed nothing{_last_line(result.errors)}")
    if len(result.output) < SECRET_BYTES_MIN:
        raise SealError(f"{program} printed too little: the secret needs at least {SECRET_BYTES_MIN} bytes")
    return result.output.rstrip(b"\r\n")


def is_message(output: bytes) -> bool:
    """Whether a program's output is a message, a document or a constant, even in hex or Base64, and so no secret."""
    compact, decoded = b"".join(output.split()), []
    with suppress(ValueError):
        decoded.append(bytes.fromhex(compact.decode()))
    with suppress(ValueError):
        decoded.append(base64.b64decode(compact + b"=" * (-len(compact) % 4), b"-_", validate=True))
    texts = (output, *filter(_PLAIN_TEXT.fullmatch, decoded))
    return any(map(_is_constant, (output, compact, *decoded))) or any(map(_is_text, texts))


def _is_constant(output: bytes) -> bool:
    is_hash = any(digest in output or digest.hex().encode() in output.lower() for digest in _HASHES_OF_NOTHING)
    return is_hash or bool(_REPEATED.fullmatch(output) or _ERROR_CODE.search(output))


def _is_text(output: bytes) -> bool:
    with suppress(UnicodeDecodeError):
        if not output.decode().isascii():
            return True
    printable = sum(0x20 <= byte < 0x7F or byte in b"\t\r\n\x1b" for byte in output)
    return printable >= _TEXT_SHARE * len(output) and bool(_LIKE_A_MESSAGE.search(_NO_WORDS.sub(b"", output).strip()))


def call_helper(seal: SealConfig, request: HelperRequest) -> HelperResponse:
    """Runs the helper of a `pkcs11` or `kms` seal, and returns its successful response. Raises `SealError`."""
    label = "the PKCS #11 module" if seal.kind is SealKind.PKCS11 else "the call to the key service"
    result = _run(
        child_command(HELPERS[seal.kind]),
        seal,
        label=label,
        inherited=HELPER_VARIABLES,
        output_max=RESPONSE_BYTES_MAX,
        given=msgspec.msgpack.encode(request),
    )
    try:
        response = msgspec.msgpack.decode(result.output, type=HelperResponse)
    except msgspec.MsgspecError:
        raise SealUnavailable(f"{label} {_ending(result.status)}{_last_line(result.errors)}") from None
    if response.outcome is not Outcome.DONE:
        raise _ERRORS[response.outcome](" ".join(response.reason.split()))
    return response


def serve_helper(handle: Callable[[HelperRequest], HelperResponse]) -> None:
    """Handles the request on standard input, and exits. This is the main function of a helper process."""
    responses = os.fdopen(os.dup(sys.stdout.fileno()), "wb")
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())  # Some modules print to standard output.
    request = msgspec.msgpack.decode(sys.stdin.buffer.read(), type=HelperRequest)
    signal.alarm(request.seconds + 1)  # Kills a hung helper even if the node has been killed.
    try:
        response = handle(request)
    except SealError as error:
        outcome = next(outcome for outcome, kind in _ERRORS.items() if type(error) is kind)
        response = HelperResponse(outcome=outcome, reason=str(error))
    responses.write(msgspec.msgpack.encode(response))
    responses.flush()
    os._exit(0)  # Skips the module's exit handlers, which crash in some modules.


def program_environment(seal: SealConfig, inherited: Sequence[str]) -> Mapping[str, str]:
    return {name: os.environ[name] for name in inherited if name in os.environ} | dict(seal.variables)


def _run(
    command: Sequence[str],
    seal: SealConfig,
    *,
    label: str,
    inherited: Sequence[str],
    output_max: int,
    given: bytes = b"",
) -> _Result:
    """Runs a program within the seal's timeout. Its whole process group is killed on return, whatever the cause."""
    with _deferred_signals() as signals, _started(command, seal, inherited) as process:
        try:
            output, errors = _communicate(process, given, signals, seconds=seal.timeout_seconds, output_max=output_max)
        except TimeoutError as error:
            raise SealUnavailable(f"{label} didn't finish within {seal.timeout_seconds} s") from error
        except InterruptedError:
            raise SealUnavailable(f"{label} was interrupted") from None
    if len(output) > output_max:
        raise SealError(f"{label} printed more than {output_max} bytes")
    return _Result(process.returncode, output, errors)


@contextmanager
def _deferred_signals() -> Iterator[Sequence[int]]:
    """Collects SIGTERM and SIGINT, and delivers them on exit.

    A handler that raises inside `Popen` would lose the id of a program that already runs, which then outlives the node.
    """
    received: list[int] = []
    is_main = threading.current_thread() is threading.main_thread()  # Handlers run in no other thread.
    numbers = [one for one in (signal.SIGTERM, signal.SIGINT) if is_main and signal.getsignal(one) != signal.SIG_IGN]
    previous = {number: signal.signal(number, lambda number, _: received.append(number)) for number in numbers}
    try:
        yield received
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)
        for deferred in received:
            signal.raise_signal(deferred)


@contextmanager
def _started(command: Sequence[str], seal: SealConfig, inherited: Sequence[str]) -> Iterator[subprocess.Popen[bytes]]:
    try:
        process = subprocess.Popen(  # noqa: S603
            command,
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            cwd=seal.directory,
            env=program_environment(seal, inherited),
            start_new_session=True,
        )
    except OSError as error:
        kind = SealError if isinstance(error, FileNotFoundError | PermissionError) else SealUnavailable
        raise kind(f"{Path(error.filename or command[0])} can't be run: {error.strerror}") from None
    try:
        yield process
    finally:
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(process.pid, signal.SIGKILL)
        with suppress(subprocess.TimeoutExpired):
            process.wait(KILLED_WITHIN_S)
        for pipe in filter(None, (process.stdin, process.stdout, process.stderr)):
            pipe.close()


def _communicate(
    process: subprocess.Popen[bytes], given: bytes, signals: Sequence[int], *, seconds: float, output_max: int
) -> tuple[bytes, bytes]:
    """Returns standard output and the end of standard error, once the program has exited or printed too much.

    Doesn't wait for the pipes to close, because a daemon that the program started may keep them open.
    """
    stdin, stdout, stderr = process.stdin, process.stdout, process.stderr
    assert stdin is not None
    assert stdout is not None
    assert stderr is not None
    deadline = time.monotonic() + seconds
    received: dict[IO[bytes], bytes] = {stdout: b"", stderr: b""}
    with suppress(BrokenPipeError), stdin:
        stdin.write(given)  # A request is smaller than a pipe's buffer.
    with selectors.PollSelector() as selector:
        for pipe in received:
            selector.register(pipe, selectors.EVENT_READ, pipe)
        while len(received[stdout]) <= output_max:
            # WNOWAIT keeps the process id reserved until its group has been killed.
            has_exited = os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None
            ready = selector.select(0 if has_exited else POLL_S)
            if has_exited and not ready:
                break
            with suppress(RuntimeError):  # Raised outside trio's worker threads.
                trio.from_thread.check_cancelled()
            if signals:
                raise InterruptedError
            if time.monotonic() > deadline:
                raise TimeoutError
            for key, _ in ready:
                if content := os.read(key.fd, output_max + 1):
                    received[key.data] = (received[key.data] + content)[-2 * output_max :]
                else:
                    selector.unregister(key.data)
    return received[stdout], received[stderr]


def _ending(status: int) -> str:
    return f"exited with status {status}" if status >= 0 else f"was killed by signal {-status}"


def _last_line(errors: bytes) -> str:
    """Returns ": " and a program's last message, without anything that looks like a secret, or ""."""
    line = errors.decode(errors="replace").strip().rpartition("\n")[2]
    if not line or not line.isprintable() or "\N{REPLACEMENT CHARACTER}" in line:
        return ""
    return f": {_LIKE_A_SECRET.sub('[hidden]', line)[:REASON_CHARACTERS_MAX]}"
