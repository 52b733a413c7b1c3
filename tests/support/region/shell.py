"""Runs `keycluster` commands against a development region."""

from pathlib import Path

import pytest

from keycluster.cli.main import main


class Shell:
    """Runs commands inside this process, as `keycluster …` would."""

    def __init__(self, capfd: pytest.CaptureFixture[str]) -> None:
        self._capfd = capfd

    def fails(self, *words: str | Path) -> str:
        """Runs a command that must fail. Returns its error line, after which only a hint may be printed."""
        status = main([str(word) for word in words])
        printed, complaints = self._capfd.readouterr()
        assert (status, printed) == (1, "")
        lines = complaints.splitlines()
        assert len(lines) == 1 or (len(lines) == 2 and lines[1].startswith("  hint: "))
        return lines[0]

    def says(self, *words: str | Path) -> str:
        """Runs a command that must succeed, and returns its output."""
        status = main([str(word) for word in words])
        printed, complaints = self._capfd.readouterr()
        assert status == 0, complaints
        return printed.strip()
