"""The repository's own workflows pass actionlint, and the release's checks refuse a wrong tag or a differing build."""

import hashlib
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.programs import program
from tests.support.workflows import WORKFLOWS, script_of


def run_release_step(job, step, directory, **variables):
    """Runs a step with the shell options that GitHub uses for `shell: bash`."""
    command = ["bash", "-eo", "pipefail", "-c", script_of("release.yml", job, step)]
    variables["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    return subprocess.run(command, cwd=directory, env=variables, capture_output=True, text=True, check=False)


def checksums(files):
    return "".join(f"{hashlib.sha256(files[name].encode()).hexdigest()}  {name}\n" for name in sorted(files))


def add_build(directory, name, files):
    build = directory / "builds" / name
    build.mkdir(parents=True)
    for file, content in (files | {"SHA256SUMS": checksums(files)}).items():
        (build / file).write_text(content)


def test_actionlint_and_shellcheck_accept_all_workflows():
    command = [program("actionlint"), "-shellcheck", program("shellcheck"), *WORKFLOWS.iterdir()]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize(
    ("tag", "status", "output"), [("v1.2.3", 0, "version=1.2.3\n"), ("v1.2.30", 1, ""), ("v1.2", 1, "")]
)
def test_only_the_tag_of_the_projects_version_is_released(tmp_path, tag, status, output):
    (tmp_path / "pyproject.toml").write_text('[project]\nversion = "1.2.3"\n')
    (tmp_path / "output").touch()
    done = run_release_step("version", "version", tmp_path, GITHUB_REF_NAME=tag, GITHUB_OUTPUT="output")
    assert (done.returncode, (tmp_path / "output").read_text()) == (status, output)


def test_the_merged_builds_have_one_checksum_for_each_file(tmp_path):
    amd64, arm64 = {"any.whl": "same", "amd64.deb": "a"}, {"any.whl": "same", "arm64.deb": "b"}
    add_build(tmp_path, "amd64", amd64)
    add_build(tmp_path, "arm64", arm64)
    assert run_release_step("draft", "merge", tmp_path).returncode == 0
    merged = {path.name: path.read_text() for path in (tmp_path / "release").iterdir()}
    assert merged == amd64 | arm64 | {"SHA256SUMS": checksums(amd64 | arm64)}


def test_a_file_that_differs_between_the_architectures_stops_the_release(tmp_path):
    add_build(tmp_path, "amd64", {"any.whl": "one"})
    add_build(tmp_path, "arm64", {"any.whl": "other"})
    done = run_release_step("draft", "merge", tmp_path)
    assert done.returncode == 1
    assert "any.whl differs between the architectures" in done.stdout


def test_a_damaged_file_stops_the_release(tmp_path):
    add_build(tmp_path, "amd64", {"amd64.deb": "whole"})
    (tmp_path / "builds/amd64/amd64.deb").write_text("who")
    done = run_release_step("draft", "merge", tmp_path)
    assert done.returncode == 1
    assert "amd64.deb: FAILED" in done.stdout
