"""The officer's command line, against members in this process."""

import json
from pathlib import Path

import pytest

from keycluster.cli.main import main
from keycluster.node.hsm.tenant import KnownCluster, write_known, write_tenant
from tests.support.node.hsm.kmip.kmip_cluster import Files, KmipCluster, in_thread

PASSPHRASE = "correct horse battery"


class Desk:
    """Runs `keycluster hsm … --json` in a thread."""

    def __init__(self, cluster: KmipCluster, folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
        self.cluster, self.folder, self._capsys = cluster, folder, capsys
        hsm, environment = cluster.hsm, cluster.hsm.environment
        disk = environment.disk
        write_tenant(folder / "tenant", hsm.tenant, PASSPHRASE.encode(), disk=disk, entropy=environment.entropy)
        write_known(folder / "tenant", KnownCluster(hsm.cluster_id, tuple(hsm.members)), disk=disk)
        (folder / "passphrase").write_text(f"{PASSPHRASE}\r\n", encoding="utf-16", newline="")

    async def run(self, *words: str, status: int = 0):
        """The command's result, or its error message."""
        options = ["--tenant", str(self.folder / "tenant"), "--passphrase-file", str(self.folder / "passphrase")]
        self._capsys.readouterr()
        found = await in_thread(main, ["hsm", *words, *options, "--json"])
        out, self.stderr = self._capsys.readouterr()
        assert found == status, self.stderr
        if "{\n" in out:  # The members' log lines are there too.
            return json.JSONDecoder().raw_decode(out[out.index("{\n") :])[0]
        return json.loads(self.stderr.splitlines()[-1])["error"]

    async def certify(self, name: str, out: str) -> tuple[Files, str]:
        made = await self.run("kmip-cert", "issue", name, "--out", str(self.folder / out))
        return Files(made["Certificate"], made["Key"], made["Ca"]), made["Serial"]

    async def states(self) -> dict[str, str]:
        return {each["Serial"]: each["State"] for each in (await self.run("kmip-cert", "list"))["Certificates"]}
