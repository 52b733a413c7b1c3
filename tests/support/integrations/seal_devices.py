"""A Tang server and a software TPM on loopback, and the recipes of docs/operate/seals.md."""

import os
import socket
import subprocess
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from tests.support.paths import TESTS
from tests.support.ports import free_port
from tests.support.programs import program
from tests.support.site.page import blocks
from tests.support.waiting import wait_for

PAGE = (TESTS.parent / "docs/operate/seals.md").read_text()


class Server:
    """A process that listens on a loopback port, and keeps its state in a directory."""

    def __init__(self, folder: Path, port: int, command: list[str]) -> None:
        self.folder, self.port, self._command = folder, port, command
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        self._process = subprocess.Popen(self._command, stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        wait_for(self._listens)

    def _listens(self) -> bool:
        with suppress(OSError), socket.create_connection(("127.0.0.1", self.port), timeout=5):
            return True
        return False

    def stop(self) -> None:
        if self._process is not None:
            self._process.terminate()
            self._process.wait(30)
            self._process = None


def tang(folder: Path) -> Server:
    folder.mkdir()
    subprocess.run(["/usr/libexec/tangd-keygen", str(folder)], check=True, timeout=60, stderr=subprocess.DEVNULL)
    port = free_port()
    listen = f"TCP-LISTEN:{port},bind=127.0.0.1,reuseaddr,fork"
    return Server(folder, port, [program("socat"), listen, f"EXEC:/usr/libexec/tangd {folder}"])


def software_tpm(folder: Path) -> Server:
    folder.mkdir()
    port = free_port(2)
    command = [program("swtpm"), "socket", "--tpm2", "--tpmstate", f"dir={folder}"]
    command += ["--server", f"type=tcp,bindaddr=127.0.0.1,port={port}", "--flags", "not-need-init,startup-clear"]
    return Server(folder, port, [*command, "--ctrl", f"type=tcp,bindaddr=127.0.0.1,port={port + 1}"])


def follow_recipe(heading: str, folder: Path, places: Mapping[str, str], **variables: str) -> str:
    """Runs a recipe's commands for the node in `folder`, and returns its table. `places` maps texts to replacements."""

    def here(text: str) -> str:
        for old, new in {"/etc/keycluster": str(folder), **places}.items():
            text = text.replace(old, new)
        assert not any(place in text for place in ("/dev/tpm", "example.net", "/mnt/"))
        return text

    [script], [table] = blocks("sh", PAGE)[heading], blocks("toml", PAGE)[heading]
    path = os.pathsep.join([str(Path(sys.executable).parent), "/usr/bin", "/bin"])
    done = subprocess.run(
        ["bash", "-eo", "pipefail", "-c", here(script)],
        input=b"user-pin\n",
        capture_output=True,
        env={"PATH": path, "HOME": str(folder), **variables},
        timeout=120,
        check=False,
    )
    assert done.returncode == 0, done.stderr.decode()
    return here(table)
