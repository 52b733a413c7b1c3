"""Records the data that a release stores, so that later releases can be tested against it:

    python -m tests.stored.record

It runs the released version (`tests/support/released.py`) as users do: `init`, `node`, `token`, `join`. `fill.py` and
`fill_features.py` use the region through the release's own client. Then the nodes are stopped, and their data is packed
with their configurations and seals, which protect only this test data (`tests/support/stored/stored_region.py`).

Commit the new files. A recording is never regenerated, because it represents the data that users have. Existing files
are not overwritten.
"""

import json
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import trio

from keycluster import KeyClient, errors
from tests.support.released import released_python
from tests.support.stored.features import UNDELIVERED_CONTEXT, UNRENDERABLE_KEY_ID
from tests.support.stored.stored_region import (
    BACKUP,
    CA_FILE,
    CONFIG,
    ENDPOINTS,
    FEATURES,
    HEAD,
    HSM,
    KEYCLUSTER,
    MANIFEST,
    OFFICER,
    PASSPHRASE,
    SHARES,
    TRAIL,
    StoredRegion,
    pack,
)

FOLDER = Path(__file__).parent
RELEASE = "0.2.0"
REGION = "on-prem-1"
ACCOUNT = "111122223333"
PEER, NATIVE, AWS, LINK, KMIP = range(17_801, 17_806)
HSMS = {"hsm-a": "127.41.8.11", "hsm-b": "127.41.8.12"}
DIGEST_S = 3


@dataclass(frozen=True, slots=True)
class Machine:
    """A planned node, with its own loopback address."""

    name: str
    az: str
    host: str
    role: str = "voter"
    passphrase: str | None = None  # Its seal, unless it uses a key file.

    @property
    def endpoint(self) -> dict[str, str]:
        """Returns its entry for the endpoints file."""
        addresses = {"native": f"{self.host}:{NATIVE}", "aws": f"http://{self.host}:{AWS}"}
        return {"id": self.name, "az": self.az, "role": self.role} | addresses

    def configure(self, folder: Path) -> None:
        """Writes the configuration. Its paths are relative to the file, so the directory can be moved."""
        own = folder / self.name
        own.mkdir()
        seal = 'kind = "key-file"\npath = "seal.key"' if self.passphrase is None else 'kind = "passphrase"'
        if self.passphrase is not None:
            (own / PASSPHRASE).write_text(f"{self.passphrase}\n")
        (own / CONFIG).write_text(
            f'region = "{REGION}"\nnode = "{self.name}"\naz = "{self.az}"\nrole = "{self.role}"\ndata = "data"\n\n'
            f'[seal]\n{seal}\n\n[peer]\nlisten = "{self.host}:{PEER}"\n\n'
            f'[native]\nlisten = "{self.host}:{NATIVE}"\n\n[aws]\nlisten = "{self.host}:{AWS}"\n\n'
            f'[audit]\nobjects = "../{TRAIL}"\nkeep_days = 36500\ndeliver_seconds = 1\ndigest_seconds = {DIGEST_S}\n'
        )


THREE = (
    Machine("a1", "room-a", "127.41.8.1"),
    Machine("b1", "room-b", "127.41.8.2"),
    Machine("c1", "room-c", "127.41.8.3", passphrase="correct horse battery staple"),
)
REMOVED = Machine("d1", "room-c", "127.41.8.4", role="learner")
"""Joins the three-node region and leaves again. Its row stays permanently."""


class Recording(StoredRegion):
    """A region that the released version creates in `folder`."""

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
        """Runs `token`, `join` and `node`, and adds the new node to the endpoints file."""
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
        time.sleep(2 * DIGEST_S)  # 0.2.0 loses the records that a removed node hasn't delivered.
        self.run(*KEYCLUSTER, "remove", *self._access, machine.name)
        self.end(machine.name)
        self._list([node for node in self._listed() if node["id"] != machine.name])

    def lead(self, machine: Machine) -> None:
        """Transfers leadership, so that the log has several terms."""
        self.run(*KEYCLUSTER, "transfer", *self._access, machine.name)

    def fill(self, removed: Sequence[Machine]) -> None:
        """Stores the user data, and writes the manifest."""
        names = (machine.name for machine in removed)
        (self.folder / MANIFEST).write_text(self.run(FOLDER / "fill.py", self.folder / ENDPOINTS, *names))

    def found_hsm_cluster(self) -> None:
        """Creates two members with software tokens, and a KMIP client's certificate."""
        folder = self.folder / HSM
        folder.mkdir()
        (folder / PASSPHRASE).write_text("the officer's passphrase\n")
        for number, (name, host) in enumerate(HSMS.items()):
            config = folder / f"{name}.toml"
            config.write_text(
                f'node = "{name}"\naz = "room-{name[-1]}"\ndata = "{name}"\n\n'
                f'[seal]\nkind = "key-file"\npath = "{name}.key"\n\n[token]\nkind = "software"\n\n'
                f'[link]\nlisten = "{host}:{LINK}"\n\n[kmip]\nlisten = "{host}:{KMIP}"\nadvertised = "{host}:{KMIP}"\n'
            )
            printed = self.run(*KEYCLUSTER, "hsm", "join" if number else "init", "--config", config, *OFFICER, "--json")
            if number == 0:
                (self.folder / "cluster.json").write_text(printed)
            self.start_hsm(config)
        self.run(*KEYCLUSTER, "hsm", "kmip-client", "payments/db1", *OFFICER, "--out", folder / "client")

    def fill_features(self) -> None:
        script = (FOLDER / "fill_features.py", self.folder / ENDPOINTS, "cluster.json", f"{HSMS['hsm-a']}:{KMIP}")
        (self.folder / FEATURES).write_text(self.run(*script))

    def back_up(self) -> None:
        self.run(*KEYCLUSTER, "recovery-key", "create", *self._access, "--shares", "2/3", "--shares-to", SHARES)
        self.run(*KEYCLUSTER, "backup", *self._access, BACKUP)

    def note_head(self) -> None:
        """Saves the trail's head, and checks that the release itself verifies the trail."""
        time.sleep(4 * DIGEST_S)
        (self.folder / HEAD).write_text(self.run(*KEYCLUSTER, "audit", "head", *self._access))
        self.run(*KEYCLUSTER, "audit", "verify", TRAIL, "--head", HEAD)

    async def leave_records_in_spool(self, machine: Machine) -> None:
        """0.2.0 can't render the first of these calls, and delivers nothing after it."""
        async with KeyClient(self.endpoints(machine.name)) as client:
            with suppress(errors.KmsError):
                await client.at(machine.name).describe_key(key_id=UNRENDERABLE_KEY_ID)
            await client.at(machine.name).encrypt(
                key_id="alias/orders", plaintext=b"x", encryption_context=UNDELIVERED_CONTEXT
            )

    def pack(self, machines: Sequence[Machine], archive: Path) -> None:
        """Packs the stopped nodes' data, and the files needed to open it."""
        self._change_endpoints({"ca_file": CA_FILE})  # Its path pointed into this directory.
        for log in self.folder.glob("*/*.log"):
            log.unlink()
        names = [MANIFEST, FEATURES, ENDPOINTS, CA_FILE, TRAIL, HEAD, BACKUP, SHARES, HSM]
        pack(self.folder, [*names, *(machine.name for machine in machines)], archive)

    def _listed(self) -> list[dict[str, str]]:
        nodes: list[dict[str, str]] = json.loads((self.folder / ENDPOINTS).read_text())["regions"][REGION]["nodes"]
        return nodes

    def _list(self, nodes: list[dict[str, str]]) -> None:
        self._change_endpoints({"regions": {REGION: {"nodes": nodes}}})

    def _change_endpoints(self, changes: dict[str, Any]) -> None:
        path = self.folder / ENDPOINTS
        path.write_text(json.dumps(json.loads(path.read_text()) | changes, indent=2))


def record() -> None:
    archive = FOLDER / f"three-nodes-{RELEASE}.tar.xz"
    if archive.exists():
        print(f"{archive.name} is there and stays as it is")
        return
    with tempfile.TemporaryDirectory() as folder:
        region = Recording(Path(folder))
        try:
            region.found(THREE[0])
            for machine in (*THREE[1:], REMOVED):
                region.admit(machine)
            region.remove(REMOVED)
            region.lead(THREE[-1])
            region.found_hsm_cluster()
            region.fill_features()
            region.fill([REMOVED])
            region.back_up()
            region.note_head()
            trio.run(region.leave_records_in_spool, THREE[0])
            region.stop()
        finally:
            region.end()
        region.pack(THREE, archive)
    print(f"{archive.name}: {archive.stat().st_size} bytes")


if __name__ == "__main__":
    record()
