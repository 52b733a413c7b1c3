"""Nodes with chosen seals, each a real process with a monitoring port."""

import re
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.ports import free_address
from tests.support.region.hosts import WAIT_S_MAX, Hosts


class SealedHosts(Hosts):
    def prepare(self, name: str, *, region: str = "on-prem-1") -> Path:
        """Configures a node with a key file, and returns its directory."""
        self.configure(name, az=name)
        file = self.folder / name / "node.toml"
        file.write_text(file.read_text().replace("on-prem-1", region) + f'[metrics]\nlisten = "{free_address()}"\n')
        return file.parent

    def set_seals(self, name: str, tables: str) -> None:
        """Replaces the key file in a new configuration."""
        file = self.folder / name / "node.toml"
        file.write_text(file.read_text().replace('[seal]\nkind = "key-file"\npath = "seal.key"\n', tables))

    def add_seals(self, name: str, tables: str, *words: str, status: int = 0, given: bytes = b"") -> str:
        (self.folder / "add.toml").write_text(tables)
        return self.run("seal", "change", *self.config(name), "--add", "add.toml", *words, status=status, given=given)

    def probe(self, name: str, path: str) -> str:
        """Returns the status and body of a response from the monitoring port, or "" if the port is closed."""
        [address] = re.findall(r'\[metrics\]\nlisten = "(.*)"', (self.folder / name / "node.toml").read_text())
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            with opener.open(f"http://{address}{path}", timeout=10) as response:
                return f"{response.status} {response.read().decode()}"
        except urllib.error.HTTPError as error:
            with error:
                return f"{error.status} {error.read().decode()}"
        except OSError:
            return ""

    def until_ready_says(self, name: str, text: str = "200 ready") -> str:
        deadline = time.monotonic() + WAIT_S_MAX
        while text not in (response := self.probe(name, "/ready")):
            assert time.monotonic() < deadline, (response, self.log(name))
            time.sleep(0.05)
        return response


@contextmanager
def sealed_hosts(folder: Path) -> Iterator[SealedHosts]:
    folder.mkdir(exist_ok=True)
    hosts = SealedHosts(folder)
    try:
        yield hosts
    finally:
        hosts.end()
