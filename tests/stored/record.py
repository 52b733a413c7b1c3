"""Records what a release stores, for the releases after it:

    python -m tests.stored.record

It runs the released version (`tests/released.py`) as its users do: `init`, `node`, `token`, `join`. `fill.py` uses the
region by the release's own client. Then the nodes are stopped, and what they stored is packed, with their
configurations and seals, which protect nothing but this test data (`stored_region.py`).

Commit the new files. A recording is never made anew: what a release stored is what its users have, so a file that is
there is not written over.
"""

import json
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import trio

from tests.released import released_python
from tests.stored.stored_region import (
    CA_FILE,
    CONFIG,
    ENDPOINTS,
    KEYCLUSTER,
    LOG,
    MANIFEST,
    PASSPHRASE,
    StoredRegion,
    pack,
)

FOLDER = Path(__file__).parent
RELEASE = "0.1.0"
REGION = "on-prem-1"
ACCOUNT = "111122223333"
PEER, NATIVE, AWS = 17_801, 17_802, 17_803


@dataclass(frozen=True, slots=True)
class Machine:
    """A node to be, at a loopback address of its own."""

    name: str
    az: str
    host: str
    role: str = "voter"
    passphrase: str | None = None  # Its seal, if that is no key file.

    @property
    def endpoint(self) -> dict[str, str]:
        """Its line in the endpoints file."""
        addresses = {"native": f"{self.host}:{NATIVE}", "aws": f"http://{self.host}:{AWS}"}
        return {"id": self.name, "az": self.az, "role": self.role} | addresses

    def configure(self, folder: Path) -> None:
        """Relative paths begin at the file's folder, so the folder can be moved."""
        own = folder / self.name
        own.mkdir()
        seal = 'kind = "key-file"\npath = "seal.key"' if self.passphrase is None else 'kind = "passphrase"'
        if self.passphrase is not None:
            (own / PASSPHRASE).write_text(f"{self.passphrase}\n")
        (own / CONFIG).write_text(
            f'region = "{REGION}"\nnode = "{self.name}"\naz = "{self.az}"\nrole = "{self.role}"\ndata = "data"\n\n'
            f'[seal]\n{seal}\n\n[peer]\nlisten = "{self.host}:{PEER}"\n\n'
            f'[native]\nlisten = "{self.host}:{NATIVE}"\n\n[aws]\nlisten = "{self.host}:{AWS}"\n'
        )


ONE = Machine("a1", "room-a", "127.41.7.10")
THREE = (
    Machine("a1", "room-a", "127.41.7.1"),
    Machine("b1", "room-b", "127.41.7.2"),
    Machine("c1", "room-c", "127.41.7.3", passphrase="correct horse battery staple"),
)
REMOVED = Machine("d1", "room-c", "127.41.7.4", role="learner")
"""Joins the region of three and leaves it again: its row stays for ever."""


class Recording(StoredRegion):
    """A region that the released version makes in `folder`."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder, released_python(RELEASE))
        self._access = ("--endpoints", folder / ENDPOINTS)

    def found(self, machine: Machine) -> None:
        machine.configure(self.folder)
        config = ("--config", self.config(machine.name))
        self.run(*KEYCLUSTER, "init", *config, "--account", ACCOUNT, *self._access, for_node=machine.name)
        self.start(machine.name)
        trio.run(self.serve)

    def admit(self, machine: Machine) -> None:
        """`token`, `join` and `node`, and the new node's line in the endpoints file."""
        machine.configure(self.folder)
        token = self.folder / "token"
        token.write_text(self.run(*KEYCLUSTER, "token", *self._access, "--az", machine.az, "--role", machine.role))
        config = ("--config", self.config(machine.name))
        self.run(*KEYCLUSTER, "join", *config, "--token-file", token, for_node=machine.name)
        self.start(machine.name)
        self._list([*self._listed(), machine.endpoint])
        trio.run(self.serve)

    def remove(self, machine: Machine) -> None:
        """Returns once the node is out of the region."""
        self.run(*KEYCLUSTER, "remove", *self._access, machine.name)
        self.end(machine.name)
        self._list([node for node in self._listed() if node["id"] != machine.name])

    def lead(self, machine: Machine) -> None:
        """Another leader, so that the log has several terms."""
        self.run(*KEYCLUSTER, "transfer", *self._access, machine.name)

    def fill(self, removed: Sequence[Machine]) -> None:
        """Stores what users store, and writes the manifest."""
        names = (machine.name for machine in removed)
        (self.folder / MANIFEST).write_text(self.run(FOLDER / "fill.py", self.folder / ENDPOINTS, *names))

    def pack(self, machines: Sequence[Machine], archive: Path) -> None:
        """What the stopped nodes stored, and what is needed to open it."""
        self._change_endpoints({"ca_file": CA_FILE})  # Its path was that of this folder.
        for machine in machines:
            (self.folder / machine.name / LOG).unlink()
        pack(self.folder, [MANIFEST, ENDPOINTS, CA_FILE, *(machine.name for machine in machines)], archive)

    def _listed(self) -> list[dict[str, str]]:
        nodes: list[dict[str, str]] = json.loads((self.folder / ENDPOINTS).read_text())["regions"][REGION]["nodes"]
        return nodes

    def _list(self, nodes: list[dict[str, str]]) -> None:
        self._change_endpoints({"regions": {REGION: {"nodes": nodes}}})

    def _change_endpoints(self, changes: dict[str, Any]) -> None:
        path = self.folder / ENDPOINTS
        path.write_text(json.dumps(json.loads(path.read_text()) | changes, indent=2))


def record(name: str, machines: Sequence[Machine], removed: Sequence[Machine] = ()) -> None:
    archive = FOLDER / f"{name}-{RELEASE}.tar.xz"
    if archive.exists():
        print(f"{archive.name} is there and stays as it is")
        return
    with tempfile.TemporaryDirectory() as folder:
        region = Recording(Path(folder))
        try:
            region.found(machines[0])
            for machine in (*machines[1:], *removed):
                region.admit(machine)
            for machine in removed:
                region.remove(machine)
            if len(machines) > 1:
                region.lead(machines[-1])
            region.fill(removed)
            region.stop()
        finally:
            region.end()
        region.pack(machines, archive)
        keys = len(region.manifest.keys)
    print(f"{archive.name}: {keys} keys, {archive.stat().st_size} bytes")


if __name__ == "__main__":
    record("one-node", [ONE])
    record("three-nodes", THREE, removed=[REMOVED])
