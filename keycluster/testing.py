"""Pytest fixtures that run a real region for an application's tests (docs/start/testing.md).

Enable them in the top-level conftest.py:

    pytest_plugins = ["keycluster.testing"]

The fixtures bypass HTTP_PROXY. Only clients of KMS, IAM and STS are pointed at the region.
"""

import json
import secrets
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import cache
from os import PathLike, devnull, environ, fspath, getpid
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final, override
from urllib.parse import urlsplit

import pytest

from keycluster.client.credentials import Credentials
from keycluster.client.endpoints import Endpoints, read_endpoints, read_json

__all__ = [
    "LocalAccount",
    "LocalRegion",
    "RegionFailed",
    "keycluster_account",
    "keycluster_account_env",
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

    @property
    def endpoints_file(self) -> Path:
        """The endpoints file with the root's credentials."""
        return self.directory / "endpoints.json"

    def client(self, service: str = "kms", *, credentials: Credentials | None = None, **options: Any) -> Any:
        """Returns a boto3 client for `kms`, `iam` or `sts`, by default as the root. `options` are passed to boto3."""
        credentials = credentials or self.endpoints.credentials
        settings = {
            "endpoint_url": self.url,
            "region_name": self.endpoints.region,
            "aws_access_key_id": credentials.access_key_id,
            "aws_secret_access_key": credentials.secret_access_key,
        }
        return _boto3_session().client(service, **(settings | options))

    def environment(self) -> dict[str, str]:
        """Returns the variables that point AWS's SDKs and Keycluster's CLI at the region, as the root."""
        exempt = environ.get("no_proxy", environ.get("NO_PROXY", ""))
        if exempt != "*":  # It means every host only if it stands alone.
            exempt = ",".join(filter(None, dict.fromkeys([*exempt.split(","), urlsplit(self.url).hostname])))
        return {
            "NO_PROXY": exempt,
            "no_proxy": exempt,
            **{f"AWS_ENDPOINT_URL_{service}": self.url for service in ("KMS", "IAM", "STS")},
            "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS": "false",  # If ~/.aws/config says true, calls would go to Amazon.
            "AWS_REGION": self.endpoints.region,
            "AWS_DEFAULT_REGION": self.endpoints.region,
            "AWS_ACCESS_KEY_ID": self.endpoints.credentials.access_key_id,
            "AWS_SECRET_ACCESS_KEY": self.endpoints.credentials.secret_access_key,
            "KEYCLUSTER_ENDPOINTS": str(self.endpoints_file),
        }

    @contextmanager
    def new_account(self) -> Iterator[LocalAccount]:
        """Creates an empty account with a random id. On exit, closes the boto3 clients that it has returned."""
        from keycluster.client.sync_client import SyncKeyClient  # noqa: PLC0415

        account = str(10**11 + secrets.randbelow(9 * 10**11))
        with SyncKeyClient.from_endpoints(self.directory, region=self.endpoints.region) as operator:
            created = operator.create_access_key(account=account)
        access_key = {"access_key_id": created.access_key_id, "secret_access_key": created.secret_access_key}
        endpoints = replace(self.endpoints, credentials=Credentials(**access_key))
        with ExitStack() as cleanup:
            file = Path(cleanup.enter_context(TemporaryDirectory(prefix="keycluster-test-")), "endpoints.json")
            file.touch(mode=0o600)
            file.write_text(json.dumps(read_json(self.directory) | access_key | {"account": account}))
            yield LocalAccount(self.directory, self.url, account, endpoints, file, cleanup)


@dataclass(frozen=True)
class LocalAccount(LocalRegion):
    """A region as seen by the root of a new account, who is not an operator."""

    _file: Path
    _cleanup: ExitStack = field(repr=False, compare=False)

    @property
    @override
    def endpoints_file(self) -> Path:
        return self._file

    @override
    def client(self, service: str = "kms", *, credentials: Credentials | None = None, **options: Any) -> Any:
        return self._cleanup.enter_context(closing(super().client(service, credentials=credentials, **options)))


_WITHOUT_DEVELOPERS_SETTINGS: Final = {
    "profile": (None, None, None, None),
    "config_file": (None, None, devnull, None),
    "credentials_file": (None, None, devnull, None),
}
"""Overrides for botocore, so that neither a missing profile nor a setting in ~/.aws affects a test's clients."""


def _boto3_session() -> Any:
    try:
        import boto3  # noqa: PLC0415
        import botocore.config  # noqa: PLC0415
        import botocore.session  # noqa: PLC0415
    except ImportError:
        raise ImportError("this needs boto3: in Keycluster's source directory, run pip install '.[aws]'") from None
    session = botocore.session.Session(session_vars=_WITHOUT_DEVELOPERS_SETTINGS)
    created = boto3.Session(botocore_session=session)
    session.set_default_client_config(botocore.config.Config(proxies={}))  # A proxy can't reach our loopback address.
    session.register_component("data_loader", _model_loader())
    return created


@cache
def _model_loader() -> Any:
    """Returns a shared cache of AWS's API models. Parsing them takes most of the time of creating a client."""
    import botocore.session  # noqa: PLC0415  # pytest reads every name of a plugin, so it would trigger a lazy import.

    return botocore.session.get_session().get_component("data_loader")


@contextmanager
def local_region(
    *, seed: str | PathLike[str] | None = None, nodes: int = 1, region: str = "us-east-1", account: str | None = None
) -> Iterator[LocalRegion]:
    """Runs a new region in a temporary directory. Raises RegionFailed.

    The region also stops if the calling process is killed or, on Linux, the calling thread exits.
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
    _set_environment(keycluster_region, monkeypatch)
    return keycluster_region


@pytest.fixture
def keycluster_account(keycluster_region: LocalRegion) -> Iterator[LocalAccount]:
    """A new account in the session's region, without the keys, aliases, users and roles of other tests or the seed."""
    with keycluster_region.new_account() as account:
        yield account


@pytest.fixture
def keycluster_account_env(keycluster_account: LocalAccount, monkeypatch: pytest.MonkeyPatch) -> LocalAccount:
    """Points AWS clients and programs that the test creates at its own account, and returns the account."""
    _set_environment(keycluster_account, monkeypatch)
    return keycluster_account


def _set_environment(region: LocalRegion, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("AWS_PROFILE", "AWS_DEFAULT_PROFILE", "AWS_SESSION_TOKEN", "AWS_SECURITY_TOKEN"):
        monkeypatch.delenv(name, raising=False)
    for name, value in region.environment().items():
        monkeypatch.setenv(name, value)
    # `mock_aws` would replace the access key with a dummy, although its services accept any. Its public setting for
    # that is lost whenever a test passes its own `config`.
    with suppress(ImportError, AttributeError):
        monkeypatch.setattr("moto.core.models.MockAWS._mock_env_variables", lambda _mock: None)
    if "boto3" in sys.modules:  # Its default session keeps the credentials that it found first.
        monkeypatch.setattr("boto3.DEFAULT_SESSION", None)
