"""Pytest fixtures that run a real region for an application's tests (docs/start/testing.md).

Enable them in the top-level conftest.py:

    pytest_plugins = ["keycluster.testing"]
"""

import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from os import PathLike, fspath, getpid
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import pytest

from keycluster.client.endpoints import Credentials, Endpoints, read_endpoints, read_json

__all__ = [
    "LocalRegion",
    "RegionFailed",
    "keycluster_env",
    "keycluster_kms",
    "keycluster_region",
    "keycluster_seed",
    "local_region",
]

START_S_MAX: Final = 120.0
STOP_S_MAX: Final = 20.0
POLL_S: Final = 0.01


class RegionFailed(Exception):
    """The region didn't start. The message has the output of `keycluster dev`."""


@dataclass(frozen=True, slots=True)
class LocalRegion:
    """A running `keycluster dev` region."""

    directory: Path
    """Contains endpoints.json, the nodes' logs and the audit trail."""
    url: str
    """The endpoint for AWS's SDKs."""
    account: str
    endpoints: Endpoints
    """The region's name and its root's credentials, in the form that `KeyClient` takes."""

    def client(self, service: str = "kms", *, credentials: Credentials | None = None, **options: Any) -> Any:
        """Returns a boto3 client for `kms`, `iam` or `sts`, by default as the root. `options` are passed to boto3."""
        try:
            import boto3  # noqa: PLC0415
        except ImportError:
            raise ImportError("this needs boto3: in Keycluster's source directory, run pip install '.[aws]'") from None
        credentials = credentials or self.endpoints.credentials
        settings = {
            "endpoint_url": self.url,
            "region_name": self.endpoints.region,
            "aws_access_key_id": credentials.access_key_id,
            "aws_secret_access_key": credentials.secret_access_key,
        }
        return boto3.Session().client(service, **(settings | options))

    def environment(self) -> dict[str, str]:
        """Returns the variables that point AWS's SDKs and Keycluster's CLI at the region, as the root."""
        return {
            **{f"AWS_ENDPOINT_URL_{service}": self.url for service in ("KMS", "IAM", "STS")},
            "AWS_REGION": self.endpoints.region,
            "AWS_DEFAULT_REGION": self.endpoints.region,
            "AWS_ACCESS_KEY_ID": self.endpoints.credentials.access_key_id,
            "AWS_SECRET_ACCESS_KEY": self.endpoints.credentials.secret_access_key,
            "KEYCLUSTER_ENDPOINTS": str(self.directory / "endpoints.json"),
        }


@contextmanager
def local_region(
    *, seed: str | PathLike[str] | None = None, nodes: int = 1, region: str = "us-east-1", account: str | None = None
) -> Iterator[LocalRegion]:
    """Runs a new region in a temporary directory. Raises RegionFailed.

    The region also stops if the calling thread exits or its process is killed.
    """
    with TemporaryDirectory(prefix="keycluster-test-") as temporary:
        directory, output = Path(temporary, "region"), Path(temporary, "output")
        command = [sys.executable, "-P", "-m", "keycluster", "dev", f"--dir={directory}", f"--parent={getpid()}"]
        command += [f"--nodes={nodes}", f"--regions={region}"]
        command += [] if seed is None else [f"--seed-file={fspath(seed)}"]
        command += [] if account is None else [f"--account={account}"]
        with output.open("wb") as file:
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=file, stderr=file)  # noqa: S603
        try:
            _wait_until_ready(process, directory / "endpoints.json", output)
            content, endpoints = read_json(directory), read_endpoints(directory)
            url = content["regions"][endpoints.region]["nodes"][0]["aws"]
            yield LocalRegion(directory, url, content["account"], endpoints)
        finally:
            _stop(process)


def _wait_until_ready(process: subprocess.Popen[bytes], endpoints: Path, output: Path) -> None:
    deadline = time.monotonic() + START_S_MAX
    while not endpoints.exists():
        if process.poll() is not None or time.monotonic() > deadline:
            raise RegionFailed(output.read_text(errors="replace").strip() or "the region didn't start in time")
        time.sleep(POLL_S)


def _stop(process: subprocess.Popen[bytes]) -> None:
    process.terminate()
    try:
        process.wait(STOP_S_MAX)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


@pytest.fixture(scope="session")
def keycluster_seed() -> str | PathLike[str] | None:
    """The path of the region's seed file. None by default: override this fixture to name one."""
    return None


@pytest.fixture(scope="session")
def keycluster_region(keycluster_seed: str | PathLike[str] | None) -> Iterator[LocalRegion]:
    """A ready region of one node, shared by all tests of the session."""
    with local_region(seed=keycluster_seed) as region:
        yield region


@pytest.fixture(scope="session")
def keycluster_kms(keycluster_region: LocalRegion) -> Iterator[Any]:
    """A boto3 KMS client for the session's region, as the root."""
    client = keycluster_region.client("kms")
    yield client
    client.close()


@pytest.fixture
def keycluster_env(keycluster_region: LocalRegion, monkeypatch: pytest.MonkeyPatch) -> LocalRegion:
    """Points AWS clients and programs that the test creates at the session's region, and returns the region."""
    for name in ("AWS_PROFILE", "AWS_SESSION_TOKEN", "AWS_SECURITY_TOKEN", "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS"):
        monkeypatch.delenv(name, raising=False)
    for name, value in keycluster_region.environment().items():
        monkeypatch.setenv(name, value)
    if "boto3" in sys.modules:  # Its default session keeps the credentials that it found first.
        monkeypatch.setattr("boto3.DEFAULT_SESSION", None)
    return keycluster_region
