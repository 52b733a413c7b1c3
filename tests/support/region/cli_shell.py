"""Runs CLI commands inside the test's process, in a separate working directory."""

import json
import shlex
from pathlib import Path
from typing import Any

import pytest

from keycluster.cli.main import main
from tests.support.region.dev_region import DevRegion


class CommandLine:
    """Runs commands given as one string, without the leading `keycluster`."""

    def __init__(
        self, region: DevRegion, directory: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
    ) -> None:
        self._capfd = capfd
        monkeypatch.chdir(directory)
        monkeypatch.setenv("KEYCLUSTER_ENDPOINTS", str(region.endpoints_file))
        # These would lock the memory and redirect the logging of all tests.
        monkeypatch.setattr("keycluster.cli.common.node_setup.harden", lambda: None)
        monkeypatch.setattr("keycluster.cli.region.operator_recovery.set_up_logging", lambda *_, **__: None)

    def run(self, line: str) -> tuple[int, str, str]:
        """Returns the exit status, standard output and standard error."""
        status = main(shlex.split(line))
        return status, *self._capfd.readouterr()

    def ok(self, line: str) -> str:
        status, printed, said = self.run(line)
        assert status == 0, f"{line}: {said}"
        return printed.strip()

    def json(self, line: str) -> Any:
        return json.loads(self.ok(f"{line} --json"))

    def fails(self, line: str) -> str:
        status, _, said = self.run(line)
        assert status != 0, line
        return said
