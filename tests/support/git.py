"""Skips tests that need Git, so that the others can run from a source archive."""

import shutil

import pytest

from tests.support.paths import TESTS

needs_git = pytest.mark.skipif(shutil.which("git") is None, reason="needs git")


def require_git(*, history=False):
    if shutil.which("git") is None:
        pytest.skip("needs git")
    if history and not (TESTS.parent / ".git").exists():
        pytest.skip("needs a Git clone with its history")
