"""An HSM cluster of real processes, each of which may run a different release."""

import json
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from tests.support.node.hsm.kmip.kmip_cluster import Files
from tests.support.node.hsm.node_processes import CONFIG
from tests.support.ports import free_address
from tests.support.processes import ServerProcess, start_node
from tests.support.waiting import wait_for

NEW = Path(sys.executable)


class MixedCluster:
    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.folder, self._stack = folder, stack
        self.ports: dict[str, int] = {}
        self.running: dict[str, ServerProcess] = {}
        (folder / "passphrase").write_text("a long passphrase\n")
        for name in "abc":
            kmip = free_address()
            self.ports[name] = int(kmip.rpartition(":")[2])
            config = CONFIG.format(name=name, address=free_address())
            (folder / f"{name}.toml").write_text(f'{config}[kmip]\nlisten = "{kmip}"\nadvertised = "{kmip}"\n')

    def officer(self, python: Path, *words: str):
        """The command's result or error, as JSON."""
        options = ["--tenant", "tenant", "--passphrase-file", "passphrase", "--json"]
        command = [python, "-m", "keycluster", "hsm", *words, *options]
        done = subprocess.run(command, cwd=self.folder, capture_output=True, text=True, check=False)
        return json.loads(done.stdout or done.stderr)

    def certify(self, python: Path, name: str, out: str) -> Files:
        made = self.officer(python, "kmip-cert", "issue", name, "--out", str(self.folder / out))
        return Files(made["Certificate"], made["Key"], made["Ca"])

    def stop(self, name: str) -> None:
        assert self.running.pop(name).stop() == 0
        assert b"Traceback" not in (self.folder / f"{name}.out").read_bytes()

    def start(self, python: Path, name: str) -> None:
        if name in self.running:
            self.stop(name)
        log, program = self.folder / f"{name}.out", (python, "-m", "keycluster")
        log.unlink(missing_ok=True)
        process = start_node(
            f"{name}.toml", "--log-level", "debug", is_hsm=True, log=log, program=program, cwd=self.folder
        )
        self.running[name] = self._stack.enter_context(process)
        process.wait_for_line("is up")

    def until_all_serve(self) -> None:
        def serve() -> bool:
            members = self.officer(NEW, "status")["Members"]
            return all(not each["Trouble"] and len(each["Reaches"]) == len(members) - 1 for each in members)

        wait_for(serve)
