"""Records the data that a release stores, so that later releases can be tested against it:

    python -m tests.stored.record

It runs the released version (`tests/support/released.py`) as users do: `init`, `node`, `token`, `join`. The scripts
`fill*.py` use the region through the release's own client. Then the nodes are stopped, and their data is packed
with their configurations and seals, which protect only this test data (`tests/support/stored/stored_region.py`).

Commit the new files. A recording is never regenerated, because it represents the data that users have. Existing files
are not overwritten.
"""

import json
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import trio

from keycluster import KeyClient
from tests.support.released import released_python
from tests.support.stored.features import UNDELIVERED_CONTEXT
from tests.support.stored.stored_region import (
    ACCESS,
    BACKUP,
    CA_FILE,
    CONFIG,
    CRYPTO_USER,
    CUSTODY,
    ENDPOINTS,
    FEATURES,
    HEAD,
    HSM,
    KEYCLUSTER,
    LINKED,
    MANIFEST,
    OFFICER,
    OFFICERS,
    PASSPHRASE,
    SHARES,
    TRAIL,
    StoredRegion,
    pack,
)

FOLDER = Path(__file__).parent
RELEASE = "0.3.0"
REGION = "on-prem-1"
ACCOUNT = "111122223333"
PEER, NATIVE, AWS, LINK, KMIP = range(17_801, 17_806)
HSMS = {"hsm-a": "127.41.9.11", "hsm-b": "127.41.9.12"}
DIGEST_S = 3
KEY_FILE_SEAL = 'kind = "key-file"\npath = "seal.key"'
PASSPHRASE_SEAL = 'kind = "passphrase"'
COMMAND_SEAL = 'kind = "command"\ncommand = ["echo", "0Dq3Zb8kq1mUuYl5o2xWc7Hn4tJfR9aEsVgK6pLiBdM="]'


@dataclass(frozen=True, slots=True)
class Machine:
    """A planned node, with its own loopback address."""

    name: str
    az: str
    host: str
    role: str = "voter"
    seals: tuple[str, ...] = (KEY_FILE_SEAL,)
    region: str = REGION

    @property
    def endpoint(self) -> dict[str, str]:
        """Returns its entry for the endpoints file."""
        addresses = {"native": f"{self.host}:{NATIVE}", "aws": f"http://{self.host}:{AWS}"}
        return {"id": self.name, "az": self.az, "role": self.role} | addresses

    def configure(self, folder: Path) -> None:
        """Writes the configuration. Its paths are relative to the file, so the directory can be moved."""
        own = folder / self.name
        own.mkdir(parents=True)
        table = "[seal]" if len(self.seals) == 1 else "[[seal]]"
        seals = "".join(f"{table}\n{seal}\n\n" for seal in self.seals)
        if PASSPHRASE_SEAL in self.seals:
            (own / PASSPHRASE).write_text("correct horse battery staple\n")
        (own / CONFIG).write_text(
            f'region = "{self.region}"\nnode = "{self.name}"\naz = "{self.az}"\nrole = "{self.role}"\n'
            f'data = "data"\n\n{seals}[peer]\nlisten = "{self.host}:{PEER}"\n\n'
            f'[native]\nlisten = "{self.host}:{NATIVE}"\n\n[aws]\nlisten = "{self.host}:{AWS}"\n\n'
            f'[audit]\nobjects = "../{TRAIL}"\nkeep_days = 36500\ndeliver_seconds = 1\ndigest_seconds = {DIGEST_S}\n'
        )


THREE = (
    Machine("a1", "room-a", "127.41.9.1"),
    Machine("b1", "room-b", "127.41.9.2"),
    Machine("c1", "room-c", "127.41.9.3", seals=(PASSPHRASE_SEAL,)),
)
REMOVED = Machine("d1", "room-c", "127.41.9.4", role="learner")
"""Joins the three-node region and leaves again. Its row stays permanently."""
REMOTE = Machine("e1", "room-e", "127.41.9.5", seals=(KEY_FILE_SEAL, COMMAND_SEAL, PASSPHRASE_SEAL), region="on-prem-2")
"""The only node of the linked region."""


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

    def fill_access(self) -> None:
        files = (self.folder / ENDPOINTS, self.folder / LINKED / ENDPOINTS)
        (self.folder / ACCESS).write_text(self.run(FOLDER / "fill_access.py", *files))

    def fill_hsm_cluster(self) -> None:
        """Creates a crypto user's key, turns quorum approval on, and backs up the cluster."""
        hsm = (*KEYCLUSTER, "hsm")
        (self.folder / CUSTODY).mkdir()
        self.run(*hsm, "enable-applications", *OFFICER)
        self.run(*hsm, "user", "create", "ca", "--password-file", "hsm/passphrase", *OFFICER)
        self.run(*hsm, "user", "credentials", "ca", "--out", f"{CUSTODY}/ca.toml", *OFFICER)
        self.run(*hsm, "key", "generate", "root", "--type", "p-256", *CRYPTO_USER)
        (self.folder / CUSTODY / "root.pub").write_text(self.run(*hsm, "key", "public-key", "root", *CRYPTO_USER))
        self.run(*hsm, "backup", "new-key", "--shares", "2/3", "--shares-to", f"{CUSTODY}/{SHARES}", *OFFICER)
        for name in OFFICERS:
            self.run(*hsm, "quorum", "new-key", f"{CUSTODY}/{name}.key", "--passphrase-file", "hsm/passphrase")
        officers = (f"--officer={name}={CUSTODY}/{name}.key.pub" for name in OFFICERS)
        self.run_approved("quorum", "set", "--threshold", "2", *officers)
        self.run_approved("backup", "create", f"{CUSTODY}/hsm.backup")

    def back_up(self) -> None:
        self.run(*KEYCLUSTER, "recovery-key", "create", *self._access, "--shares", "2/3", "--shares-to", SHARES)
        self.run(*KEYCLUSTER, "backup", *self._access, BACKUP)

    def note_head(self) -> None:
        """Saves the trail's head, and checks that the release itself verifies the trail."""
        time.sleep(4 * DIGEST_S)
        (self.folder / HEAD).write_text(self.run(*KEYCLUSTER, "audit", "head", *self._access))
        self.run(*KEYCLUSTER, "audit", "verify", TRAIL, "--head", HEAD)

    async def leave_records_in_spool(self, machine: Machine) -> None:
        """Kills the node before it has delivered the record of its last call."""
        async with KeyClient(self.endpoints(machine.name)) as client:
            await client.at(machine.name).encrypt(
                key_id="alias/orders", plaintext=b"x", encryption_context=UNDELIVERED_CONTEXT
            )
            self.end(machine.name)

    def tidy(self) -> None:
        """Removes the logs, and the endpoints file's path into this directory."""
        self._change_endpoints({"ca_file": CA_FILE})
        for log in self.folder.glob("*/*.log"):
            log.unlink()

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
        region, linked = Recording(Path(folder)), Recording(Path(folder) / LINKED)
        try:
            region.found(THREE[0])
            for machine in (*THREE[1:], REMOVED):
                region.admit(machine)
            region.remove(REMOVED)
            region.lead(THREE[-1])
            region.found_hsm_cluster()
            region.fill_features()
            region.fill_hsm_cluster()
            linked.found(REMOTE)
            region.fill_access()
            linked.stop()
            region.fill([REMOVED])
            region.back_up()
            region.note_head()
            trio.run(region.leave_records_in_spool, THREE[0])
            region.stop()
        finally:
            region.end()
            linked.end()
        region.tidy()
        linked.tidy()
        names = [MANIFEST, FEATURES, ACCESS, ENDPOINTS, CA_FILE, TRAIL, HEAD, BACKUP, SHARES, HSM, CUSTODY, LINKED]
        pack(region.folder, [*names, *(machine.name for machine in THREE)], archive)
    print(f"{archive.name}: {archive.stat().st_size} bytes")


if __name__ == "__main__":
    record()
