"""Requests and approvals are read from pasted messages."""

import textwrap
from email.message import EmailMessage

import pytest

from keycluster.cli.common.approval_files import read_signed_file, write_signed_file
from keycluster.cli.common.output import CommandFailed
from keycluster.cluster.wire.approvals import Approval, ApprovalRequest, Challenge
from tests.support.officers import quorum_of

REQUEST = ApprovalRequest("region a", (Challenge("a", bytes(16), "a command", 1, (quorum_of(),)),))
APPROVALS = [Approval(b"key", bytes(32), b"\xff" * length) for length in (70, 71, 72)]  # Each kind of Base64 padding.
MESSAGES = {
    "letter": lambda text: f"Hello,\n\n{text}\nThanks\nA\n",
    "fenced": lambda text: f"```text\n{text}```",
    "joined": lambda text: " ".join(f"Voilà: {text} ok".split()),
    "quoted": lambda text: textwrap.indent(textwrap.fill(text, 15), "> > ").replace("\n", "\r\n"),
    "repeated": lambda text: f"{text}\nYou wrote:\n{textwrap.indent(text, '> ')}",
    "subject": lambda text: f"Subject: {text.splitlines()[0]}\n\n{text}",
    "shortened quote": lambda text: f"{text}\n> {text[:60]}...",
    "non-breaking": lambda text: text.replace(" ", "\N{NO-BREAK SPACE}"),
}


@pytest.fixture
def path(tmp_path):
    return tmp_path / "message"


def text_of(content, path):
    path.unlink(missing_ok=True)
    write_signed_file(path, content)
    return path.read_text()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
@pytest.mark.parametrize("form", MESSAGES)
def test_a_pasted_file_is_read(path, form, encoding):
    for content in (REQUEST, *APPROVALS):
        path.write_text(MESSAGES[form](text_of(content, path)), encoding=encoding)
        assert read_signed_file(path, type(content)) == content


def test_a_reply_may_quote_the_request(path):
    path.write_text(text_of(APPROVALS[0], path) + MESSAGES["quoted"](text_of(REQUEST, path)))
    assert (read_signed_file(path, Approval), read_signed_file(path, ApprovalRequest)) == (APPROVALS[0], REQUEST)


def test_two_approvals_in_one_file_are_refused(path):
    path.write_text(text_of(APPROVALS[0], path) + text_of(APPROVALS[1], path))
    with pytest.raises(CommandFailed, match="more than one approval"):
        read_signed_file(path, Approval)


@pytest.mark.parametrize("approval", APPROVALS)
def test_every_truncation_is_refused(path, approval):
    text = text_of(approval, path).rstrip("=\n")
    for length in range(len(text)):
        path.write_text(text[:length])
        with pytest.raises(CommandFailed, match="not an approval" if length < text.index("\n") else "truncated"):
            read_signed_file(path, Approval)


@pytest.mark.parametrize("encoding", ["quoted-printable", "base64", "8bit"])
def test_a_saved_mail_is_read(path, encoding):
    for content in (REQUEST, *APPROVALS):
        mail = EmailMessage()
        mail.set_content(MESSAGES["non-breaking"](text_of(content, path)), cte=encoding)
        mail.add_alternative("<p>Hello</p>", subtype="html")
        path.write_bytes(mail.as_bytes())
        assert read_signed_file(path, type(content)) == content
