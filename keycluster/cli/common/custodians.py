"""Encrypts recovery shares to their custodians' public keys, with the programs that the custodians decrypt them with.

So every kind of key that `age` or GnuPG supports works, including those on smart cards.

No key may open two shares. So a file has exactly one key, and keys are compared by their material: one key has many
encodings, and even its OpenPGP fingerprint changes with its creation time.
"""

import base64
import hashlib
import re
import shutil
import subprocess
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPublicKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_ssh_public_key

from keycluster.cli.common.output import CommandFailed, printable
from keycluster.cli.common.text_files import read_bytes
from keycluster.host.text import read_text

KEY_BYTES_MAX: Final = 4 << 20
"""An OpenPGP key with photos and many signatures can be large."""
PROGRAM_S_MAX: Final = 60.0
NAME_CHARACTERS_MAX: Final = 100
"""A long user id or comment must not push the fingerprints off the screen."""
LISTED_KEYS_MAX: Final = 3
_OPENPGP_KEY: Final = "-----BEGIN PGP PUBLIC KEY BLOCK-----"
_PUBLIC_KEY_PACKETS: Final = (b"\x98", b"\x99", b"\x9a", b"\xc6")
"""The first byte of a binary OpenPGP public key (RFC 9580, 4.2)."""
_ENCRYPTED: Final = ("-----BEGIN AGE ENCRYPTED FILE-----", "-----BEGIN PGP MESSAGE-----")
_BECH32: Final = "qpzry9x8gf2tvdw0s3jn54khce6mua7l"
_BECH32_TO_BASE32: Final = str.maketrans(_BECH32, "ABCDEFGHIJKLMNOPQRSTUVWXYZ234567")
_CURVE25519_PRIME: Final = 2**255 - 19
_OPENPGP_RSA: Final = ("1", "2", "3")
"""Algorithm ids (RFC 9580, 9.1)."""


@dataclass(frozen=True, slots=True)
class Custodian:
    path: Path
    public_key: bytes
    is_openpgp: bool
    fingerprint: str
    """As `gpg` or `ssh-keygen` shows it, after the key's type. An age key is its own fingerprint."""
    name: str
    """The OpenPGP user id or the SSH comment. Untrusted: the key's owner chose it."""
    material: frozenset[str]
    """Identifies the key and each subkey. RSA and Curve25519 keys have the same entry in every format."""

    @property
    def suffix(self) -> str:
        """The extension of a file that is encrypted to this custodian."""
        return "asc" if self.is_openpgp else "age"

    @property
    def recipient(self) -> str:
        """The fingerprint and the name, in one line that is safe to print."""
        name = printable(self.name)
        if len(name) > NAME_CHARACTERS_MAX:
            name = f"{name[:NAME_CHARACTERS_MAX]}..."
        return f"{self.fingerprint} ({name})" if name else self.fingerprint

    def encrypt(self, text: str) -> bytes:
        """Returns the text encrypted and ASCII-armoured. Raises CommandFailed."""
        name, option = ("gpg", "--recipient-file") if self.is_openpgp else ("age", "--recipients-file")
        encrypted = _run(name, ("--armor", "--encrypt", option), self.path, self.public_key, stdin=text.encode())
        if not is_encrypted(encrypted.decode(errors="replace")):
            raise CommandFailed(f"`{name}` can't encrypt to the key in {self.path}: it gave no reason")
        return encrypted


def read_custodians(paths: Sequence[Path]) -> list[Custodian]:
    """Reads one public key file for each share. Raises CommandFailed."""
    custodians = [_read(path) for path in paths]
    for number, custodian in enumerate(custodians):
        if same := next((each for each in custodians[:number] if each.material & custodian.material), None):
            message = f"{same.path} and {custodian.path} have the same key, but each share needs its own"
            if same.fingerprint == custodian.fingerprint:
                raise CommandFailed(message, hint=f"both have {same.recipient}")
            raise CommandFailed(message, hint="they share a subkey, or one key was converted from the other")
    return custodians


def is_encrypted(text: str) -> bool:
    return text.lstrip().startswith(_ENCRYPTED)


def _read(path: Path) -> Custodian:
    content = read_bytes(path, "a public key", bytes_max=KEY_BYTES_MAX)
    keys = _openpgp_keys(path, content) if content.startswith(_PUBLIC_KEY_PACKETS) else _text_keys(path, content)
    if not keys:
        raise CommandFailed(f"{path} has no age, SSH or OpenPGP public key")
    if len(keys) > 1:
        # `gpg` would encrypt to the first key and `age` to all, and nothing proves that they are one person's.
        listed = ", ".join(key.recipient for key in keys[:LISTED_KEYS_MAX])
        more = ", ..." if len(keys) > LISTED_KEYS_MAX else ""
        how = ": `gpg --armor --export FINGERPRINT`" if keys[0].is_openpgp else ""
        raise CommandFailed(
            f"{path} has {len(keys)} public keys, but a share goes to only one: {listed}{more}",
            hint=f"ask the custodian for a file with a single key{how}",
        )
    return keys[0]


def _text_keys(path: Path, content: bytes) -> list[Custodian]:
    lines = read_text(content, lenient=True).splitlines()
    text = "\n".join(lines).strip() + "\n"
    if "PRIVATE KEY" in text or "AGE-SECRET-KEY-" in text:
        raise _private_key_error(path)
    keys: dict[str, Custodian] = {}
    unknown: list[int] = []
    in_armour = False
    for number, line in enumerate(map(str.strip, lines), start=1):
        if line.startswith(("-----BEGIN PGP", "-----END PGP")):
            in_armour = line.startswith("-----BEGIN")
        elif line and not in_armour and not line.startswith("#"):
            if key := _age_key(path, line) or _ssh_key(path, line):
                keys.setdefault(key.fingerprint, key)
            else:
                unknown.append(number)
    if _OPENPGP_KEY in text:
        # `gpg` skips everything around the armour. That is right for an email's text, but would hide a binary key.
        if re.search(r"[\x00-\x08]", text):
            raise CommandFailed(f"{path} has binary data next to its OpenPGP key, which may be another key")
        return [*_openpgp_keys(path, text.encode()), *keys.values()]
    if unknown and (keys or "ssh-" in text):
        raise CommandFailed(  # Without the line's content, which may be a secret.
            f"line {unknown[0]} of {path} is not an age or SSH public key",
            hint="`age` supports keys that begin with age1, ssh-ed25519 or ssh-rsa",
        )
    return list(keys.values())


def _age_key(path: Path, line: str) -> Custodian | None:
    key = line.lower()  # Bech32 ignores letter case. `age` verifies the checksum.
    if not re.fullmatch(r"age1[!-~]+", key):
        return None
    material = key  # Only a plugin can decode its own keys.
    if native := re.fullmatch(f"age1([{_BECH32}]{{52}})[{_BECH32}]{{6}}", key):
        material = _x25519_material(base64.b32decode(native[1].translate(_BECH32_TO_BASE32), padded=False))
    return Custodian(path, key.encode(), is_openpgp=False, fingerprint=key, name="", material=frozenset({material}))


def _ssh_key(path: Path, line: str) -> Custodian | None:
    kind, *fields = line.split(maxsplit=2)
    if kind not in ("ssh-ed25519", "ssh-rsa") or not fields:
        return None
    try:
        key = load_ssh_public_key(f"{kind} {fields[0]}".encode())
    except ValueError, UnsupportedAlgorithm:
        return None
    if isinstance(key, Ed25519PublicKey):
        material = _ed25519_material(key.public_bytes_raw())
    elif isinstance(key, RSAPublicKey):
        material = _rsa_material(key.public_numbers().n)
    else:
        return None
    # `age` gets this instead of the file, so that it can't find a key that wasn't compared.
    encoded = key.public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH)
    digest = hashlib.sha256(base64.b64decode(encoded.split()[1])).digest()
    fingerprint = f"{kind} SHA256:{base64.b64encode(digest, padded=False).decode()}"
    name = "".join(fields[1:])
    return Custodian(
        path, encoded, is_openpgp=False, fingerprint=fingerprint, name=name, material=frozenset({material})
    )


def _openpgp_keys(path: Path, content: bytes) -> list[Custodian]:
    """Returns each primary key in the file. GnuPG's doc/DETAILS describes the listing.

    Two exports of one key count as two, because `gpg` would use the first and miss a revocation in the second.
    """
    listing = _run("gpg", ("--with-colons", "--with-key-data", "--with-keygrip", "--show-keys"), path, content)
    keys: list[list[list[str]]] = []
    for line in listing.splitlines():  # As bytes: a user id may contain Unicode's line separators.
        record = line.decode(errors="replace").split(":")
        if record[0] in ("sec", "ssb"):
            raise _private_key_error(path)
        if record[0] == "pub":
            keys.append([])
        if keys:
            keys[-1].append(record)
    return [_openpgp_key(path, content, records) for records in keys]


def _openpgp_key(path: Path, content: bytes, records: list[list[str]]) -> Custodian:
    material: set[str] = set()
    algorithm = curve = ""
    for record in records:
        match record:
            case ["pub" | "sub", *_]:
                algorithm, curve = record[3], record[16]
            case ["fpr" | "grp", *_] if record[9]:  # A keygrip is a hash of the material alone, for any algorithm.
                material.add(record[9])
            case ["pkd", "0", _, modulus, *_] if algorithm in _OPENPGP_RSA:
                material.add(_rsa_material(int(modulus, 16)))
            case ["pkd", "1", _, point, *_] if curve in ("ed25519", "cv25519"):
                convert = _ed25519_material if curve == "ed25519" else _x25519_material
                material.add(convert(bytes.fromhex(point)[-32:]))
    fingerprint = next(f"OpenPGP {record[9]}" for record in records if record[0] == "fpr")
    user_id = next((record[9] for record in records if record[0] == "uid"), "")  # The primary one is listed first.
    name = re.sub(r"\\x([0-7][0-9a-f])", lambda escape: chr(int(escape[1], 16)), user_id)
    return Custodian(path, content, is_openpgp=True, fingerprint=fingerprint, name=name, material=frozenset(material))


def _rsa_material(modulus: int) -> str:
    return f"rsa {modulus:x}"


def _x25519_material(point: bytes) -> str:
    return f"x25519 {_coordinate(point):x}"


def _ed25519_material(point: bytes) -> str:
    """Maps the key to the X25519 key that has the same secret (RFC 7748, 4.1), as `ssh-to-age` does."""
    y, prime = _coordinate(point), _CURVE25519_PRIME
    u = (1 + y) * pow(1 - y, prime - 2, prime) % prime
    return _x25519_material(u.to_bytes(32, "little"))


def _coordinate(point: bytes) -> int:
    """Drops the top bit, which X25519 ignores and Ed25519 uses for a sign."""
    return int.from_bytes(point, "little") % (1 << 255) % _CURVE25519_PRIME


def _private_key_error(path: Path) -> CommandFailed:
    return CommandFailed(f"{path} has a private key", hint="a custodian hands in only the public key")


def _run(name: str, options: Sequence[str], path: Path, public_key: bytes, *, stdin: bytes = b"") -> bytes:
    """Runs `age` or `gpg` with a copy of the key as its last argument, and returns its output. Raises CommandFailed."""
    program = shutil.which(name)
    if program is None:
        raise CommandFailed(f"the key in {path} needs the program `{name}`, which isn't installed")
    with tempfile.TemporaryDirectory() as directory:
        key = Path(directory, "key")
        key.write_bytes(public_key)
        # GnuPG gets an empty home, because the user's configuration may add recipients.
        isolation = ("--homedir", directory, "--batch", "--no-autostart") if name == "gpg" else ()
        command = [program, *isolation, *options, str(key)]
        try:
            done = subprocess.run(command, input=stdin, capture_output=True, timeout=PROGRAM_S_MAX, check=False)
        except (OSError, subprocess.TimeoutExpired) as error:
            raise CommandFailed(f"`{name}` failed for {path}: {type(error).__name__}") from None
    if done.returncode or not done.stdout:
        lines = done.stderr.decode(errors="replace").replace(str(key), str(path)).splitlines()
        reason = next((line for line in lines if "created" not in line), "it gave no reason")
        raise CommandFailed(f"`{name}` can't encrypt to the key in {path}: {printable(reason[:200])}")
    return done.stdout
