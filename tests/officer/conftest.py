"""The fixture `desk`: a cluster that serves KMIP, with the officer's command line."""

from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from tests.support.node.cheap_argon2 import cheap_argon2  # noqa: F401
from tests.support.node.hsm.desk import Desk
from tests.support.node.hsm.fixtures import cached_rsa_keys, pytest_runtest_setup, quick_polls  # noqa: F401
from tests.support.node.hsm.kmip.kmip_cluster import kmip_cluster


@pytest.fixture
def desk(tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("keycluster.cli.hsm.hsm_commands.hardened", lambda: None)

    @asynccontextmanager
    async def opened():
        async with kmip_cluster(tmp_path) as cluster:
            yield Desk(cluster, tmp_path, capsys)

    return opened
