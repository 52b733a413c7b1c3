"""Reads tests/gate.toml, the list of the slow tests that each change must pass."""

import tomllib
from collections import Counter
from functools import cache
from pathlib import Path


class Gate:
    """An entry names a file, a test function or one of its cases, as pytest does, but without `tests/`."""

    def __init__(self, tests: Path) -> None:
        content = tomllib.loads((tests / "gate.toml").read_text(encoding="utf-8"))
        self.budget_seconds: int = content.pop("budget_seconds")
        self.entries: list[tuple[str, float]] = [entry for table in content.values() for entry in table.items()]
        """Each has its recorded duration in seconds."""
        self.file_seconds: Counter[Path] = Counter()
        for name, seconds in self.entries:
            self.file_seconds[tests / name.partition("::")[0]] += seconds
        self._names = {name for name, _ in self.entries}

    def entry_of(self, test_id: str) -> str | None:
        """Returns the entry that includes the test, if one does."""
        case = test_id.removeprefix("tests/")
        return next(
            (one for one in (case, case.partition("[")[0], case.partition("::")[0]) if one in self._names), None
        )


@cache
def read_gate(root: Path) -> Gate:
    return Gate(root / "tests")
