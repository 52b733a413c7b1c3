"""A node that a release's `keycluster setup` created runs in every later version, with its configuration unchanged."""

import ssl
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from keycluster import KeyClient
from keycluster.node.kms.config import load_config
from tests.support.stored.contents import check_contents
from tests.support.stored.features import TIMEOUT_S
from tests.support.stored.stored_region import (
    BACKUP,
    ENDPOINTS,
    KEYCLUSTER,
    StoredRegion,
    newest_in_ci,
    recordings,
    runnable,
)

FROM_SETUP = recordings("setup")
PUBLIC_HOST = "kms.example.net"


@pytest.fixture(params=newest_in_ci(FROM_SETUP))
def region(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[StoredRegion]:
    with runnable(FROM_SETUP[request.param], tmp_path) as unpacked:
        yield unpacked


async def test_node_keeps_its_keys_public_address_and_recovery_key(region: StoredRegion) -> None:
    (name,) = region.names
    region.start()
    await region.serve()
    await check_contents(region, name)
    async with KeyClient(region.endpoints(), timeout=TIMEOUT_S) as client:
        assert (await client.list_nodes()).public_address.url == f"https://{PUBLIC_HOST}"
    host, port = load_config(region.config(name)).aws.listen.split(":")
    trust = ssl.create_default_context(cafile=region.endpoints().ca_file)
    async with await trio.open_tcp_stream(host, int(port)) as stream:
        await trio.SSLStream(stream, trust, server_hostname=PUBLIC_HOST).do_handshake()
    region.run(*KEYCLUSTER, "backup", "create", BACKUP, "--endpoints", ENDPOINTS)
    region.run(*KEYCLUSTER, "backup", "verify", BACKUP, "--decrypt", *region.shares())
