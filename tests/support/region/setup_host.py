"""Runs `keycluster setup --no-service` in a directory, with a loopback address of its own for the standard ports."""

import json
import os
import random
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from keycluster.cli.common.output import CommandFailed
from keycluster.cli.common.readiness import check_ready
from tests.support.paths import TESTS
from tests.support.processes import start_node

COMMAND_S_MAX = 90
AGE = Path(sys.prefix, "age/usr/bin")


class SetupHost:
    def __init__(self, directory: Path) -> None:
        directory.mkdir(parents=True)
        self.directory, self.config, self.endpoints = directory, directory / "etc/node.toml", directory / "region.json"
        self.address = "127." + ".".join(str(random.randint(1, 254)) for _ in range(3))
        self.place = ("--no-service", "--config", str(self.config), "--data", str(directory / "data"))
        self.options = (*self.place, "--host", self.address, "--listen", self.address, "--seal", "key-file")
        self.create = ("setup", *self.options, "--new-region", "on-prem-1", "--az", "a", "--node", "n", "--no-bucket")
        self.create += ("--public-address", "https://kms.example.net")
        self._custodians = directory.with_suffix(".custodians")
        self.join = ("setup", *self.options, "--join")
        stored = re.compile("(?i)AWS_|.*_PROXY|SSL_CERT_")  # `setup` stores these from its shell.
        inherited = {name: value for name, value in os.environ.items() if not stored.match(name)}
        self.variables = inherited | {"HOME": str(directory), "KEYCLUSTER_ENDPOINTS": str(self.endpoints)}
        self.variables["KEYCLUSTER_ACCEPT_RISKS"] = "seal-on-data-disk"

    def use_custodians(self) -> None:
        """Makes `create` encrypt the shares of a recovery key to three custodians, of whom two are needed."""
        self.variables["PATH"] += f":{AGE}"
        if shutil.which("age", path=self.variables["PATH"]) is None:
            pytest.skip("no age: run `make age`")
        self._custodians.mkdir()
        self.create += ("--shares", "2/3", "--shares-to", str(self.directory / "shares"))
        for number in (1, 2, 3):
            private, public = self._custodians / f"share-{number}.key", self._custodians / f"{number}.pub"
            self._age("age-keygen", "-o", private)
            public.write_text(self._age("age-keygen", "-y", private))
            self.create += ("--custodian", str(public))

    def shares(self) -> list[str]:
        """Returns the text of each share, as its custodian decrypts it."""
        files = sorted((self.directory / "shares").iterdir())
        return [self._age("age", "--decrypt", "--identity", self._custodians / f"{one.stem}.key", one) for one in files]

    def _age(self, *words: object) -> str:
        return subprocess.run(words, env=self.variables, capture_output=True, text=True, check=True, timeout=60).stdout

    def _run(self, *words: str, given: str) -> subprocess.CompletedProcess:
        return subprocess.run(
            [sys.executable, "-m", *words],
            input=given,
            capture_output=True,
            text=True,
            env=self.variables,
            cwd=TESTS.parent,
            timeout=COMMAND_S_MAX,
            check=False,
        )

    def run(self, *words: str, given: str = "", status: int = 0) -> str:
        """Returns the command's output, or its error output if it is expected to fail."""
        done = self._run("keycluster", *words, given=given)
        assert done.returncode == status, done.stderr
        return done.stderr if status else done.stdout

    def is_killed(self, point: int | str, *words: str, given: str = "") -> bool:
        """Runs a command up to a point of killed_command.py. Returns False if it succeeded without reaching that."""
        done = self._run("tests.support.region.killed_command", str(point), *words, given=given)
        assert done.returncode in (0, -signal.SIGKILL), done.stderr
        return done.returncode != 0

    def files(self) -> set[str]:
        return {str(path.relative_to(self.directory)) for path in self.directory.rglob("*")}

    @contextmanager
    def serving(self, variables: dict[str, str] | None = None) -> Iterator[None]:
        self.config.write_text(self.config.read_text() + "[serve]\nprocesses = 1\n")
        log = self.directory.with_suffix(".log")
        with start_node(self.config, log=log, env=variables or {}) as node:
            node.wait_until(self._is_ready)
            yield

    def _is_ready(self) -> bool:
        with suppress(CommandFailed):
            check_ready(f"https://{self.address}:7900")
            return True
        return False

    def check_region(self, shares: list[str]) -> None:
        """The running region accepts the saved access key, has its address, and has the recovery key of `shares`."""
        [key] = {re.findall(r"recovery key (\w+)", share)[0] for share in shares}
        assert len(shares) == 3
        assert key in self.run("recovery-key", "status")
        assert json.loads(self.run("region", "address", "show", "--json"))["Url"] == "https://kms.example.net"

    def token(self, az: str = "b") -> str:
        """Learners can stop without costing the region its quorum."""
        return self.run("node", "create-token", "--az", az, "--node-role", "learner")
