"""The copies that keep SoftHSM's tokens whole."""

from pathlib import Path

from keycluster.node.common.pkcs11.softhsm import variables
from keycluster.node.common.pkcs11.token_files import COPY, TOKEN_FILE, TokenFiles


def new_file(folder: Path, label: str) -> Path:
    """A token's file, as far as it matters here."""
    file = folder / "tokens" / label / TOKEN_FILE
    file.parent.mkdir(parents=True)
    file.write_bytes(b"flags" + label.encode().ljust(32) + b"serial")
    return file


def test_only_the_token_itself_is_mended_and_forgotten(tmp_path: Path) -> None:
    """Other tokens in the directory belong to other programs, even one whose label has the same suffix."""
    ours, theirs = new_file(tmp_path, "keycluster"), new_file(tmp_path, "my keycluster")
    whole = ours.read_bytes()
    files = TokenFiles("keycluster", variables(tmp_path))
    with files.turn():
        ours.write_bytes(b"")  # The process is killed while it logs in.
    theirs.write_bytes(b"")
    with files.turn():
        assert ours.read_bytes() == whole
        assert theirs.read_bytes() == b""
    theirs.with_name(COPY).write_bytes(b"flags" + b"my keycluster".ljust(32))
    files.forget()
    assert not ours.with_name(COPY).exists()
    assert theirs.with_name(COPY).exists()


def test_other_modules_have_no_such_files() -> None:
    with TokenFiles("keycluster", {}).turn():
        pass
