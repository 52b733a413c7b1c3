"""Builds and runs deploy/Containerfile with buildah in chroot isolation, which needs no container engine or registry.

Debian systems from debootstrap stand in for the two official images, under their names. The build's has a copy of this
Python. Everything runs in a private mount namespace, with its own image store. It needs root.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

import psutil

from tests.support.paths import TESTS
from tests.support.programs import program

BUILD_IMAGE = "docker.io/library/python:3.15-trixie"
BASE_IMAGE = "docker.io/library/debian:trixie-slim"
IMAGE = "localhost/keycluster"
STEP_S_MAX = 2_400
STOP_S_MAX = 60


def _isolated(*command: str | Path) -> list[str]:
    return [program("unshare"), "--mount", "--propagation", "private", *map(str, command)]


def _run(command: Sequence[str]) -> str:
    done = subprocess.run(
        command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=STEP_S_MAX, check=False
    )
    assert done.returncode == 0, done.stdout[-3_000:] + done.stderr[-3_000:]
    return done.stdout.strip()


class ImageStore:
    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def command(self, *words: str | Path) -> list[str]:
        store = ("--root", self._directory / "images", "--runroot", self._directory / "run", "--storage-driver", "vfs")
        return _isolated(program("buildah"), *store, *words)

    def buildah(self, *words: str | Path) -> str:
        return _run(self.command(*words))

    def build(self) -> None:
        if BUILD_IMAGE not in self.buildah("images", "--format", "{{.Name}}:{{.Tag}}").split():
            self._create_base_images()
        options = ("--format", "docker", "--isolation", "chroot", "--pull-never", "--tag", IMAGE)
        self.buildah("build", *options, "--file", TESTS.parent / "deploy/Containerfile", TESTS.parent)

    def _create_base_images(self) -> None:
        root = self._directory / "debian"
        mirror = os.environ.get("DEBIAN_MIRROR", "").split()
        _run(_isolated(program("debootstrap"), "--variant=minbase", "trixie", root, *mirror))
        self._commit(root, BASE_IMAGE, {})
        # Debian's Python brings the C libraries that the copy may need.
        install = "apt-get update && apt-get install --yes --no-install-recommends make python3 ca-certificates"
        _run(_isolated(program("chroot"), root, "sh", "-c", install))
        copy = root / Path(sys.base_prefix).relative_to("/")
        assert sys.base_prefix != "/usr", "these tests need a Python with its own prefix, such as /usr/local"
        shutil.copytree(sys.base_prefix, copy, symlinks=True, dirs_exist_ok=True)
        # The build stage reaches the package indexes in the same way as this machine.
        names = "PIP_INDEX_URL", "PIP_DEFAULT_TIMEOUT", "CONDA_FORGE_URL"
        settings = {name: os.environ[name] for name in names if name in os.environ}
        settings["PATH"] = f"{sys.base_prefix}/bin:/usr/sbin:/usr/bin:/sbin:/bin"
        if "PIP_CERT" in os.environ:
            shutil.copy(os.environ["PIP_CERT"], root / "pip-ca.pem")
            settings["PIP_CERT"] = settings["SSL_CERT_FILE"] = "/pip-ca.pem"
        self._commit(root, BUILD_IMAGE, settings)

    def _commit(self, root: Path, name: str, variables: Mapping[str, str]) -> None:
        container = self.buildah("from", "scratch")
        self.buildah("copy", container, root, "/")
        variables = {"PATH": "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", **variables}
        self.buildah("config", *(f"--env={name}={value}" for name, value in variables.items()), container)
        self.buildah("commit", "--rm", container, name)


class Container:
    """A container of the built image, with directories of the test as its volumes."""

    def __init__(self, store: ImageStore, directory: Path) -> None:
        self.config = json.loads(store.buildah("inspect", "--type", "image", IMAGE))["Docker"]["config"]
        self.variables: dict[str, str] = {}
        self.volumes = {volume: directory / volume.split("/")[1] for volume in self.config["Volumes"]}
        self.log = directory / "container.log"
        for volume in self.volumes.values():
            volume.mkdir(mode=0o700)
            os.chown(volume, 780, 780)
        self._store = store
        self._name = store.buildah("from", "--pull-never", IMAGE)
        # If a declared volume and a --volume option have the same path, each `buildah run` picks one at random.
        store.buildah("config", *(f"--volume={volume}-" for volume in self.volumes), self._name)

    def _command(self, words: Sequence[str]) -> list[str]:
        volumes = (f"--volume={outside}:{inside}" for inside, outside in self.volumes.items())
        variables = (f"--env={name}={value}" for name, value in self.variables.items())
        return self._store.command("run", "--isolation", "chroot", *volumes, *variables, self._name, "--", *words)

    def run(self, *words: str) -> str:
        return _run(self._command(words))

    def is_healthy(self) -> bool:
        """Runs the image's health check, as a container engine would."""
        kind, script = self.config["Healthcheck"]["Test"]
        assert kind == "CMD-SHELL"
        done = subprocess.run(self._command(["/bin/sh", "-c", script]), capture_output=True, timeout=60, check=False)
        return done.returncode == 0

    @contextmanager
    def started(self, *arguments: str) -> Iterator[psutil.Popen]:
        """Runs the image's entry point, by default with its own command. Stops it by SIGTERM, and expects status 0."""
        command = self._command([*self.config["Entrypoint"], *(arguments or self.config["Cmd"])])
        with self.log.open("w") as log:
            process = psutil.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        try:
            yield process
        finally:
            for main in entry_points(process)[:1]:
                main.send_signal(signal.SIGTERM)
            try:
                process.wait(STOP_S_MAX)
            except psutil.TimeoutExpired:
                for started in (*process.children(recursive=True), process):
                    started.kill()
                raise
        assert process.returncode == 0, self.log.read_text()

    def remove(self) -> None:
        self._store.buildah("rm", self._name)


def entry_points(buildah: psutil.Popen) -> list[psutil.Process]:
    """Returns the container's processes that run the image's Python, parents first."""
    children = buildah.children(recursive=True) if buildah.poll() is None else []
    return [child for child in children if "".join(child.cmdline()[:1]).startswith("/opt/keycluster/")]
