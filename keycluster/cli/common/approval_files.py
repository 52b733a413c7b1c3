"""The files through which a command asks officers for approval, and the wait for their signatures."""

import email
import re
import sys
from base64 import b64decode, b64encode
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import anyio
import msgpack
import msgspec

from keycluster.cli.common.file_kinds import FileKind
from keycluster.cli.common.files import write_file
from keycluster.cli.common.output import CommandFailed, printable, when
from keycluster.cli.common.secret_delivery import is_stop_requested
from keycluster.cli.common.text_files import read_bytes
from keycluster.cluster.crypto.approvals import ApprovalFailed, check_approval, quorums_of, request_id, shortfall
from keycluster.cluster.wire.approvals import Approval, ApprovalRequest
from keycluster.host.text import read_text

POLL_S: Final = 0.2
FILE_BYTES_MAX: Final = 1 << 20
REQUEST_SUFFIX: Final = ".request"
APPROVAL_SUFFIX: Final = ".approval"
_NOUNS: Final = {ApprovalRequest: "approval request", Approval: "approval"}
_LAYOUT: Final = re.compile(r"[\s>`\u00ad\u200b]+")
"""Characters that e-mail and chat programs add or remove when they wrap, quote or fence a text."""
_NOT_BASE64: Final = re.compile(r"[^A-Za-z0-9+/]")


def expiry_of(request: ApprovalRequest) -> int:
    return min(challenge.expires_s for challenge in request.challenges)


def request_lines(request: ApprovalRequest) -> list[str]:
    """Describes a request as the members did in their challenges."""
    commands = dict.fromkeys(challenge.command for challenge in request.challenges)
    return [
        printable(f"request {request_id(request)} of {request.cluster_id}, valid until {when(expiry_of(request))}:"),
        # Further lines are indented more, so that none can pass for another command.
        *("  " + "\n    ".join(map(printable, command.split("\n"))) for command in commands),
    ]


def write_signed_file[F: (ApprovalRequest, Approval)](path: Path, content: F) -> None:
    """Writes a request or an approval as text that survives e-mail and chat. Raises CommandFailed or OSError."""
    text = f"{_heading(type(content))}\n{b64encode(msgspec.msgpack.encode(content)).decode()}\n"
    write_file(path, text.encode(), replaces=FileKind.EMPTY, is_public=True)


def read_signed_file[F: (ApprovalRequest, Approval)](path: Path, kind: type[F]) -> F:
    """Finds a request or an approval in a file, which may be a whole pasted message. Raises CommandFailed."""
    noun = _NOUNS[kind]
    text = read_text(read_bytes(path, f"an {noun}", bytes_max=FILE_BYTES_MAX), lenient=True)
    _, *bodies = _LAYOUT.sub("", text + _mail_text(text)).split(_LAYOUT.sub("", _heading(kind)))
    if not bodies:
        raise CommandFailed(f"{path} is not an {noun}")
    intact = []
    for body in bodies:  # A subject or a shortened quote may repeat the heading.
        with suppress(ValueError, RecursionError, msgspec.MsgspecError, msgpack.UnpackException):
            intact.append(msgspec.msgpack.decode(_leading_value(body), type=kind))
    if not intact:
        raise CommandFailed(f"{path} is truncated or damaged")
    first, *others = intact
    if any(other != first for other in others):
        raise CommandFailed(f"{path} has more than one {noun}: save each in its own file")
    return first


def _mail_text(text: str) -> str:
    """Decodes the parts of a saved e-mail. Each follows a full stop, so that it can't continue another's Base64."""
    try:
        parts = [part.get_payload(decode=True) for part in email.message_from_bytes(text.encode()).walk()]
    except ValueError, RecursionError:
        return ""
    return "".join(f".{read_text(part, lenient=True)}" for part in parts if isinstance(part, bytes))


def _heading[F: (ApprovalRequest, Approval)](kind: type[F]) -> str:
    return f"keycluster {_NOUNS[kind]} 1"


def _leading_value(text: str) -> bytes:
    """Returns the msgpack value whose Base64 begins the text.

    The value's own lengths tell it from a "Thanks" that follows. An end marker would lock out earlier releases.
    """
    digits = _NOT_BASE64.split(text, maxsplit=1)[0]
    content = b64decode(digits + "A" * (-len(digits) % 4))[: len(digits) * 3 // 4]  # The last group may be partial.
    unpacker = msgpack.Unpacker()
    unpacker.feed(content)
    unpacker.skip()
    return content[: unpacker.tell()]


async def collect_approvals(
    directory: Path | None, request: ApprovalRequest, *, noun: str = "hsm"
) -> Sequence[Approval]:
    """Writes the request to `directory`, and waits for enough approvals there.

    `noun` begins the `quorum approve` command that it prints. Raises `ApprovalFailed`, CommandFailed or OSError.
    """
    quorums = quorums_of(request)
    if directory is None:
        raise ApprovalFailed(f"this command needs approval by {shortfall(quorums, ())}: run it with --approvals DIR")
    path = directory / f"{request_id(request)}{REQUEST_SUFFIX}"
    inbox = _Inbox(directory, request)
    try:
        await anyio.to_thread.run_sync(inbox.post, path)
        _tell(
            *request_lines(request),
            f"waiting for approval by {shortfall(quorums, ())}. Each runs:",
            f"  keycluster {noun} quorum approve {printable(str(path))} --key-file KEY",
        )
        with anyio.move_on_after(min(challenge.quorums[0].valid_s for challenge in request.challenges)):
            while shortfall(quorums, await anyio.to_thread.run_sync(inbox.read)):
                await anyio.sleep(POLL_S)
                if is_stop_requested():
                    raise ApprovalFailed("interrupted while waiting for approval")
            return inbox.approvals
        raise ApprovalFailed(f"the request has expired without approval by {shortfall(quorums, inbox.approvals)}")
    finally:
        inbox.clear()


class _Inbox:
    """The files of one request in the approvals directory."""

    def __init__(self, directory: Path, request: ApprovalRequest) -> None:
        self._directory = directory
        self._request = request
        self._by_key: dict[bytes, Approval] = {}
        self._used: list[Path] = []
        self._reported: set[str] = set()

    @property
    def approvals(self) -> list[Approval]:
        return list(self._by_key.values())

    def post(self, path: Path) -> None:
        self._directory.mkdir(parents=True, exist_ok=True)
        write_signed_file(path, self._request)
        self._used.append(path)

    def read(self) -> list[Approval]:
        """Verifies the new files, and reports each skipped one once. Returns all valid approvals so far."""
        for path in sorted(set(self._directory.glob("*")) - set(self._used)):
            if APPROVAL_SUFFIX not in path.name.lower():  # An editor may have appended ".txt".
                if path.suffix != REQUEST_SUFFIX and not path.name.startswith("."):  # Hidden: still being written.
                    self._report(f"ignored: {path}: its name lacks {APPROVAL_SUFFIX}")
                continue
            try:
                approval = read_signed_file(path, Approval)
                name = check_approval(approval, self._request)
            except CommandFailed as failure:  # It may be incomplete while it is being copied, so it is read again.
                self._report(f"ignored: {failure.message}")
            except ApprovalFailed as error:
                self._report(f"ignored: {path}: {error}")
            else:
                is_repeated = approval.public_key in self._by_key
                self._report(f"ignored: {path}: {name} has approved already" if is_repeated else f"approved by {name}")
                self._by_key[approval.public_key] = approval
                self._used.append(path)
        return self.approvals

    def clear(self) -> None:
        """Deletes the request and its approvals, which can't be used again."""
        for path in self._used:
            with suppress(OSError):
                path.unlink()

    def _report(self, line: str) -> None:
        if line not in self._reported:
            self._reported.add(line)
            _tell(printable(line))


def _tell(*lines: str) -> None:
    print(*lines, sep="\n", file=sys.stderr, flush=True)
