"""Recovery shares are accepted as printed, saved or pasted, and a bad share never spoils the next."""

import os
import pty
import subprocess
import sys
from argparse import Namespace
from dataclasses import dataclass
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keycluster.cli.common.output import CommandFailed
from keycluster.cli.common.recovery_shares import ask_for_recovery_key, new_recovery_key
from keycluster.cli.common.share_input import ShareSplitter
from keycluster.cluster.crypto.recovery_key_id import recovery_key_id
from keycluster.node.common.system.environment import RealEntropy
from keycluster.node.kms.upkeep.identity.recovery_shares import WORDS, is_share, words_in

ASK = """
import os, sys
from keycluster.cli.common.recovery_shares import ask_for_recovery_key
ask_for_recovery_key([], sys.argv[1])
print("opened", b"" if os.isatty(0) else os.read(0, 99))
"""


@dataclass(frozen=True)
class Key:
    id: str
    shares: list[str]


def new_key(directory: Path) -> Key:
    made = new_recovery_key(Namespace(shares=(2, 3), shares_to=directory, custodians=[]), "on-prem-1", RealEntropy())
    made.hand_out()
    return Key(recovery_key_id(made.key.public_key), [path.read_text() for path in sorted(directory.iterdir())])


@pytest.fixture(scope="module")
def key(tmp_path_factory: pytest.TempPathFactory) -> Key:
    return new_key(tmp_path_factory.mktemp("key") / "shares")


def words_of(share: str) -> list[str]:
    return words_in(share.partition("\n\n")[2])


def open_by_files(key: Key, directory: Path, *contents: bytes | str) -> None:
    files = [directory / f"{number}.txt" for number in range(len(contents))]
    for file, content in zip(files, contents, strict=True):
        file.write_bytes(content.encode() if isinstance(content, str) else content)
    assert recovery_key_id(ask_for_recovery_key(files, key.id).key_pair.public) == key.id


FORMS = {
    "as written": str.encode,
    "Notepad": lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
    "PowerShell": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "big-endian": lambda text: text.encode("utf-16-be"),
    "no empty line": lambda text: text.replace("\n\n", "\n").encode(),
    "double-spaced": lambda text: text.replace("\n", "\n\n").encode(),
    "one line": lambda text: (" ".join(text.split()) + "\n").encode(),
    "wrapped heading": lambda text: text.replace("its backups", "its\nbackups").encode(),
    "quoted in a mail": lambda text: ("Hi Bob,\n> " + text.rstrip().replace("\n", "\n> ") + "\n").encode(),
    "own note in cp1252": lambda text: ("Jürgen's share\n\n" + text.partition("\n\n")[2]).encode("cp1252"),
    "a word per line": lambda text: "".join(f"{word[:4].upper()}\n" for word in words_of(text)).encode(),
}


@pytest.mark.parametrize("form", FORMS)
def test_share_files_in_any_form(key: Key, form: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    open_by_files(key, tmp_path, *map(FORMS[form], key.shares[:2]))
    assert capsys.readouterr() == ("", "")


@pytest.mark.parametrize("forms", [("Notepad", "PowerShell"), ("PowerShell", "big-endian")])
def test_standard_input_is_not_read_beyond_the_shares(key: Key, forms: tuple[str, str]) -> None:
    """The next line is the passphrase of the seal."""
    given = FORMS[forms[0]](key.shares[0]) + FORMS[forms[1]](key.shares[1]) + b"passphrase\n"
    done = subprocess.run([sys.executable, "-c", ASK, key.id], input=given, capture_output=True, check=True)
    assert done.stdout == b"opened b'passphrase\\n'\n"


def test_bad_shares_are_named_and_the_good_ones_open(
    key: Key, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """That holds even if the first share is a valid one for another recovery key."""
    other, short = new_key(tmp_path / "other"), " ".join(words_of(key.shares[2])[1:])
    open_by_files(key, tmp_path, other.shares[0], short, b"", key.shares[0], key.shares[0], key.shares[1])
    said = capsys.readouterr().err
    assert "1.txt: a share has 33 words, and this has 32" in said
    assert "2.txt: there is no share in it" in said
    assert "4.txt: this share was already entered" in said
    open_by_files(key, tmp_path, "".join(other.shares[:2] + key.shares[1:]))
    with pytest.raises(CommandFailed, match=f"shares of recovery key {other.id}, and the backup needs"):
        open_by_files(key, tmp_path, *other.shares[:2])


def test_joined_files_without_a_final_newline(key: Key, tmp_path: Path) -> None:
    open_by_files(key, tmp_path, key.shares[0].rstrip() + key.shares[1])


def test_no_error_quotes_a_passphrase(key: Key, tmp_path: Path) -> None:
    """With too few shares on standard input, the passphrase is read as if it were one."""
    with pytest.raises(CommandFailed, match=r"^2 shares are needed, and there are 1$"):
        open_by_files(key, tmp_path, key.shares[0] + "hunter2-Tr0ub4dor\n")


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(st.data())
def test_a_share_is_found_after_any_damaged_one(key: Key, data: st.DataObject) -> None:
    """Words are lost, added or mistyped, the lines have any length, and nothing separates the two shares."""
    damaged, good = words_of(key.shares[0]), words_of(key.shares[1])
    start = data.draw(st.integers(0, WORDS))
    end = data.draw(st.integers(start, WORDS))
    damaged[start:end] = data.draw(st.lists(st.sampled_from(["acid", "academic", "typo"]), max_size=12))
    width = data.draw(st.integers(1, WORDS))
    lines = [" ".join(words[at : at + width]) for words in (damaged, good) for at in range(0, len(words), width)]
    found = list(ShareSplitter().split(lines))
    assert found[-1] == " ".join(good)
    assert is_share(found[-1])


def test_pasting_at_a_terminal(key: Key) -> None:
    """A share that lacks a word is refused, and the two that are pasted after it open the backup."""
    terminal, inner = pty.openpty()
    with subprocess.Popen(
        [sys.executable, "-c", ASK, key.id], stdin=inner, stdout=subprocess.PIPE, stderr=subprocess.PIPE
    ) as process:
        short = key.shares[0].rsplit(maxsplit=1)[0] + "\n"
        os.write(terminal, (short + key.shares[1] + key.shares[2]).encode() + b"\x04")
        printed, said = process.communicate(timeout=60)
    os.close(inner)
    os.close(terminal)
    assert printed.startswith(b"opened")
    assert said.count(b"type the share again") == 1
    assert b"this has 32" in said


def test_shares_are_written_all_or_none(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A disk that fills up leaves no part of a set, and no directory that would block the next attempt."""
    link = os.link

    def third_fails(source: str, name: str, **options: object) -> None:
        if name == "share-3.txt":
            raise OSError(28, "No space left on device")
        link(source, name, **options)

    monkeypatch.setattr(os, "link", third_fails)
    with pytest.raises(OSError, match="No space"):
        new_key(tmp_path / "shares")
    assert list(tmp_path.iterdir()) == []
