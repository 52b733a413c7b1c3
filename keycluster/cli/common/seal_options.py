"""Turns `--seal` options into [[seal]] tables, and generates the secrets of Tang seals."""

import base64
import json
import re
import shutil
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

from keycluster.cli.common.installation import SYSTEM_PATH
from keycluster.cli.common.output import CommandFailed, printable
from keycluster.cli.common.text_files import read_bytes
from keycluster.cluster.environment import Entropy
from keycluster.node.common.settings.toml_file import CONFIG_BYTES_MAX, ConfigError, read_toml

FORMS: Final = "tang:URL, key-file[:PATH], passphrase, or file:TOML"
PIPE_NAME: Final = "passphrase"
CLEVIS_S_MAX: Final = 30.0
SECRET_BYTES: Final = 32


@dataclass(frozen=True, slots=True)
class TangServer:
    url: str
    thumbprint: str
    """Empty to trust the server's key on first use."""

    @property
    def file_name(self) -> str:
        """The file with the secret. It names the server, so that no other server's file is mistaken for it."""
        return f"tang-{re.sub(r'[^A-Za-z0-9.]+', '-', self.url.partition('://')[2]).strip('-')}.jwe"

    def new_secret(self, entropy: Entropy) -> bytes:
        """Returns a random secret, encrypted so that only this server opens it. Raises CommandFailed."""
        clevis = shutil.which("clevis", path=SYSTEM_PATH)
        if clevis is None:
            raise CommandFailed("a Tang seal needs the program `clevis`", hint="on Debian: apt install clevis")
        pin = {"url": self.url} | ({"thp": self.thumbprint} if self.thumbprint else {})
        # With -y, Clevis ignores the thumbprint.
        command = [clevis, "encrypt", "tang", json.dumps(pin), *([] if self.thumbprint else ["-y"])]
        secret = base64.b64encode(entropy.random_bytes(SECRET_BYTES)) + b"\n"
        try:
            # The node's user can inspect this process, so it gets neither the operator's variables nor the terminal.
            done = subprocess.run(
                command,
                input=secret,
                capture_output=True,
                timeout=CLEVIS_S_MAX,
                check=False,
                cwd="/",
                env={"PATH": SYSTEM_PATH},
                start_new_session=True,
            )
        except subprocess.TimeoutExpired:
            raise CommandFailed(f"Tang at {self.url} didn't respond within {CLEVIS_S_MAX:.0f} s") from None
        if done.returncode or not done.stdout:
            why = done.stderr.decode(errors="replace").strip().rpartition("\n")[2] or "clevis gave no reason"
            raise CommandFailed(f"Tang at {self.url} can't seal this node: {printable(why[:200])}")
        return done.stdout


@dataclass(slots=True)
class Seals:
    """A new node's seals, and the files that they need in the configuration's directory."""

    tables: list[dict[str, Any]] = field(default_factory=list)
    tang_servers: dict[str, TangServer] = field(default_factory=dict)
    """The key is the seal's name."""
    has_pipe: bool = False


def read_seals(specifications: Sequence[str]) -> Seals:
    """Parses `--seal` options. Raises ValueError, or CommandFailed for an unreadable file."""
    seals = Seals()
    for text in specifications:
        kind, _, argument = text.partition(":")
        taken = {str(table.get("name", table.get("kind"))) for table in seals.tables}
        name = next(name for number in range(1, len(taken) + 2) if (name := _numbered(kind, number)) not in taken)
        if kind == "tang":
            server = seals.tang_servers[name] = _tang_server(argument)
            command = ["sh", "-c", f"clevis decrypt < {server.file_name}"]
            seals.tables.append({"name": name, "kind": "command", "command": command})
        elif kind == "key-file":
            path = str(Path(argument).absolute()) if argument else "seal.key"
            seals.tables.append(({} if name == kind else {"name": name}) | {"kind": kind, "path": path})
        elif text == "passphrase":
            seals.tables.append({"kind": kind, "path": PIPE_NAME})
            seals.has_pipe = True
        elif kind == "file" and argument:
            seals.tables += _tables_in(Path(argument))
        else:
            raise ValueError(f"{kind[:20]!r} is not a seal: write {FORMS}")
    if len(set(specifications)) < len(specifications):
        raise ValueError("a seal is given twice")
    return seals


def _numbered(kind: str, number: int) -> str:
    return kind if number == 1 else f"{kind}-{number}"


def _tang_server(argument: str) -> TangServer:
    url, _, thumbprint = argument.partition("#")
    parts = urlsplit(url)
    if parts.scheme not in ("http", "https") or not parts.hostname or parts.username is not None:
        raise ValueError("write a Tang server as tang:http://HOST[:PORT], optionally followed by #THUMBPRINT")
    return TangServer(url.rstrip("/"), thumbprint)


def _tables_in(path: Path) -> list[dict[str, Any]]:
    try:
        table = read_toml(read_bytes(path, "[[seal]] tables", bytes_max=CONFIG_BYTES_MAX))
    except ConfigError as error:
        raise ValueError(f"{path}: {error}") from None
    found = table.get("seal")
    tables: list[Any] = found if isinstance(found, list) else [found]
    if table.keys() != {"seal"} or not tables or not all(isinstance(one, dict) for one in tables):
        raise ValueError(f"{path} must have [[seal]] tables and nothing else")
    for one in tables:
        # A missing key file is generated, so a path that was meant relative to this file would go unnoticed.
        if one.get("kind") == "key-file" and isinstance(key := one.get("path"), str) and not Path(key).is_absolute():
            raise ValueError(f"{path}: give the key file {key} an absolute path")
    return tables
