"""Records the results of the pytest runs of `.ci/run`, and concludes it.

As a pytest plugin, `--results FILE` appends each test's duration and outcome to the file, and leaves the judgement of a
few failures to the conclusion. `python -m tests.support.results FILE` is the conclusion. It runs each failed test once
more, alone, and prints the slowest files and the tests that passed only then.
"""

import json
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

REPEATS_MAX = 5
"""More failures in one run have a cause other than a race, and repeating them one by one would only delay the news."""
SLOWEST_FILES = 10


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.getgroup("keycluster").addoption(
        "--results", type=Path, metavar="FILE", help="record results, and leave failures to tests.support.results"
    )


def pytest_configure(config: pytest.Config) -> None:
    if config.option.results and not hasattr(config, "workerinput"):
        config.pluginmanager.register(Recorder(config.option.results))


class Recorder:
    def __init__(self, path: Path) -> None:
        self._path = path
        self._seconds: Counter[str] = Counter()
        self._failed: set[str] = set()
        self._is_collected = True

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        self._is_collected &= not report.failed

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._seconds[report.nodeid] += report.duration
        if report.failed:
            self._failed.add(report.nodeid)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        with self._path.open("a") as file:
            for test, seconds in self._seconds.items():
                print(
                    json.dumps({"test": test, "seconds": round(seconds, 3), "failed": test in self._failed}), file=file
                )
        # No repetition makes up for a file that can't be imported, or for tests that never ran.
        is_whole = self._is_collected and len(self._seconds) == session.testscollected
        if session.exitstatus == pytest.ExitCode.TESTS_FAILED and is_whole and 0 < len(self._failed) <= REPEATS_MAX:
            session.exitstatus = pytest.ExitCode.OK


def passes_alone(test: str) -> bool:
    # A worker has the first run's string hashes (seeding.py). Without one, a property test could get other examples.
    command = [sys.executable, "-m", "pytest", "--no-skips", "--numprocesses", "1", test]
    return subprocess.run(command, check=False).returncode == pytest.ExitCode.OK


def conclude(path: Path) -> int:
    results = [json.loads(line) for line in path.read_text().splitlines()]
    repeated = {one["test"]: passes_alone(one["test"]) for one in results if one["failed"]}
    file_seconds: Counter[str] = Counter()
    for one in results:
        file_seconds[one["test"].partition("::")[0]] += one["seconds"]
    print(f"\nThe slowest files ({path} has each test):")
    for file, seconds in file_seconds.most_common(SLOWEST_FILES):
        print(f"{seconds:7.1f} s  {file}")
    failures = list(repeated.values()).count(False)
    print(f"{len(results)} tests ran, {len(repeated)} of them twice, and {failures} failed both times.")
    for test, has_passed in repeated.items():
        print(f"PASSED ONLY ALONE, a bug in the product or in the test: {test}" if has_passed else f"FAILED: {test}")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(conclude(Path(sys.argv[1])))
