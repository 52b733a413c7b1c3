"""An operator can revoke a stolen access key even while the attacker exhausts the account's connections."""

import json
from collections.abc import Iterator
from contextlib import AsyncExitStack
from pathlib import Path

import boto3
import pytest
import trio
from botocore.config import Config
from botocore.exceptions import ClientError

from keycluster import KeyClient, errors
from tests.support.region.hosts import Hosts

NODES = ("a1", "b1", "c1")
CONNECTIONS_MAX = 32
SHARE = 8


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    """A region of three machines, whose nodes accept few connections."""
    region = Hosts(tmp_path)
    try:
        for name in NODES:
            region.configure(name, az=f"room-{name[0]}", connections_max=CONNECTIONS_MAX)
        region.init("a1")
        region.start("a1")
        region.until_serves("a1", "voter")
        for name in NODES[1:]:
            token = region.run("node", "create-token", "--az", f"room-{name[0]}")
            region.run("node", "join", *region.config(name), given=token.encode())
            region.start(name)
            region.list_node(name)
        for name in NODES:
            region.until_serves(name, "voter")
        yield region
    finally:
        region.end()


def only_at(region: Hosts, file: Path, node: str) -> Path:
    """An endpoints file that names this one node."""
    content = json.loads(file.read_text())
    nodes = content["regions"]["on-prem-1"]["nodes"]
    content["regions"]["on-prem-1"]["nodes"] = [one for one in nodes if one["id"] == node]
    target = region.folder / f"{file.stem}-{node}.json"
    target.write_text(json.dumps(content))
    return target


async def assert_connections(file: Path, stack: AsyncExitStack, expected: int) -> None:
    """Opens native connections until the node rejects one, and checks the number accepted."""
    for count in range(CONNECTIONS_MAX):
        # A rejected client retries until its timeout. With a short one, a slow node would pass for a rejecting one.
        client = KeyClient.from_endpoints(file, timeout=30 if count < expected else 1)
        try:
            await stack.enter_async_context(client)
            await client.list_keys(timeout=30 if count < expected else 5)
        except errors.KmsError, errors.KeyClientError:
            assert count == expected
            return
    pytest.fail("the node accepted every connection")


def calls(file: Path, clients: list[object]) -> int:
    """Opens keep-alive connections to the AWS API until the node rejects one. Returns the number accepted."""
    content = json.loads(file.read_text())
    [node] = content["regions"]["on-prem-1"]["nodes"]
    for count in range(CONNECTIONS_MAX):
        kms = boto3.client(
            "kms",
            region_name="on-prem-1",
            endpoint_url=node["aws"],
            aws_access_key_id=content["access_key_id"],
            aws_secret_access_key=content["secret_access_key"],
            config=Config(retries={"total_max_attempts": 1}),
        )
        try:
            kms.list_keys()
        except ClientError:
            return count
        clients.append(kms)
    return CONNECTIONS_MAX


async def test_a_stolen_key_is_withdrawn_at_once_and_holds_nothing_afterwards(hosts: Hosts) -> None:
    """The account's operator can revoke it at each node, while it uses up the connections on both APIs."""
    for node in NODES:
        stolen, new = hosts.folder / f"stolen-{node}.json", hosts.folder / f"new-{node}.json"
        for file in (stolen, new):
            hosts.run("access-key", "create", "--account", "123456789012", "--save", str(file))
        stolen_id = json.loads(stolen.read_text())["access_key_id"]
        stolen, new = only_at(hosts, stolen, node), only_at(hosts, new, node)
        clients: list[object] = []
        async with AsyncExitStack() as stack:
            await assert_connections(stolen, stack, SHARE)
            assert await trio.to_thread.run_sync(calls, stolen, clients) == SHARE
            await assert_connections(new, stack, 0)
            operator = only_at(hosts, hosts.endpoints, node)
            hosts.run("access-key", "deactivate", stolen_id, "--endpoints", str(operator))
            await assert_connections(new, stack, SHARE)
            assert await trio.to_thread.run_sync(calls, new, clients) == SHARE
            await assert_connections(stolen, stack, 0)
