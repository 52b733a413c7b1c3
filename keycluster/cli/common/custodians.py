"""Encrypts recovery shares to their custodians' public keys, with the programs that the custodians decrypt them with.

So every kind of key that `age` or GnuPG supports works, including those on smart cards.
"""

import shutil
import subprocess
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from keycluster.cli.common.output import CommandFailed, printable
from keycluster.cli.common.text_files import ascii_content, read_bytes

KEY_BYTES_MAX: Final = 4 << 20
"""An OpenPGP key with photos and many signatures can be large."""
PROGRAM_S_MAX: Final = 60.0
_OPENPGP_KEY: Final = "-----BEGIN PGP PUBLIC KEY BLOCK-----"
_PUBLIC_KEY_PACKETS: Final = (b"\x98", b"\x99", b"\x9a", b"\xc6")
"""The first byte of a binary OpenPGP public key (RFC 9580, 4.2)."""
_ENCRYPTED: Final = ("-----BEGIN AGE ENCRYPTED FILE-----", "-----BEGIN PGP MESSAGE-----")


@dataclass(frozen=True, slots=True)
class Custodian:
    path: Path
    public_key: bytes
    is_openpgp: bool

    @property
    def suffix(self) -> str:
        """The extension of a file that is encrypted to this custodian."""
        return "asc" if self.is_openpgp else "age"

    def encrypt(self, text: str) -> bytes:
        """Returns the text encrypted and ASCII-armoured. Raises CommandFailed."""
        name = "gpg" if self.is_openpgp else "age"
        program = shutil.which(name)
        if program is None:
            raise CommandFailed(f"the key in {self.path} needs the program `{name}`, which isn't installed")
        with tempfile.TemporaryDirectory() as directory:
            key = Path(directory, "key")
            key.write_bytes(self.public_key)
            # GnuPG gets an empty home, because the user's configuration may add recipients.
            gpg = ("--homedir", directory, "--batch", "--no-autostart", "--encrypt", "--recipient-file")
            command = [program, "--armor", *(gpg if self.is_openpgp else ("--recipients-file",)), str(key)]
            try:
                done = subprocess.run(
                    command, input=text.encode(), capture_output=True, timeout=PROGRAM_S_MAX, check=False
                )
            except (OSError, subprocess.TimeoutExpired) as error:
                raise CommandFailed(f"`{name}` failed for {self.path}: {type(error).__name__}") from None
        if done.returncode or not is_encrypted(done.stdout.decode(errors="replace")):
            lines = done.stderr.decode(errors="replace").replace(str(key), str(self.path)).splitlines()
            reason = next((line for line in lines if "created" not in line), "it gave no reason")
            raise CommandFailed(f"`{name}` can't encrypt to the key in {self.path}: {printable(reason[:200])}")
        return done.stdout


def read_custodians(paths: Sequence[Path]) -> list[Custodian]:
    """Reads one public key file for each share. Raises CommandFailed."""
    custodians = [_read(path) for path in paths]
    for number, custodian in enumerate(custodians):
        if same := [each.path for each in custodians[:number] if each.public_key == custodian.public_key]:
            raise CommandFailed(f"{same[0]} and {custodian.path} have the same key, but each share needs its own")
    return custodians


def is_encrypted(text: str) -> bool:
    return text.lstrip().startswith(_ENCRYPTED)


def _read(path: Path) -> Custodian:
    content = read_bytes(path, "a public key", bytes_max=KEY_BYTES_MAX)
    if content.startswith(_PUBLIC_KEY_PACKETS):
        return Custodian(path, content, is_openpgp=True)
    text = "\n".join(ascii_content(content).strip().splitlines()) + "\n"
    if "PRIVATE KEY" in text or "AGE-SECRET-KEY-" in text:
        raise CommandFailed(f"{path} has a private key", hint="a custodian hands in only the public key")
    is_openpgp = _OPENPGP_KEY in text
    if not is_openpgp and not any(line.startswith(("age1", "ssh-")) for line in text.splitlines()):
        raise CommandFailed(f"{path} has no age, SSH or OpenPGP public key")
    return Custodian(path, text.encode(), is_openpgp)
