"""Runs pytest with the project's settings on a small tree of tests."""

import os
import re
import shutil
import subprocess
import sys

from tests.support.paths import TESTS

ROOT = TESTS.parent


class Project:
    """A checkout with the project's pytest settings, and only the tests that are added to it."""

    def __init__(self, root):
        self.root = root
        (root / "tests").mkdir()
        for name in ("pyproject.toml", "tests/conftest.py"):
            shutil.copy(ROOT / name, root / name)
        (root / "tests/support").symlink_to(TESTS / "support")
        self.add("tests/gate.toml", "budget_seconds = 0")

    def add(self, name, source):
        (self.root / name).parent.mkdir(exist_ok=True)
        (self.root / name).write_text(source)

    def pytest(self, *options, status=0):
        return self.run("pytest", "-rA", *options, status=status)

    def run(self, module, *words, status=0):
        command = [sys.executable, "-m", module, *words]
        done = subprocess.run(
            command, cwd=self.root, env={"PATH": os.environ["PATH"]}, capture_output=True, text=True, check=False
        )
        assert done.returncode == status, done.stdout + done.stderr
        return done.stdout

    def passed(self, *options):
        return set(re.findall(r"^PASSED \S+::test_(\S+)", self.pytest(*options), re.MULTILINE))

    def failed(self, *options):
        return set(re.findall(r"^(?:FAILED|ERROR) \S+test_(\w+)", self.pytest(*options, status=1), re.MULTILINE))
