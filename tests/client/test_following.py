"""Node discovery: a client needs one live node's address, learns the others from the region, and tracks changes."""

from collections.abc import Callable

import pytest

from keycluster import KeyClient, errors
from keycluster.client import region as region_module
from keycluster.client.endpoints import Endpoints, NodeAddress
from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.nodes import ListNodesResponse, RegionNode
from tests.support.client.fake_region import AnyRequest, FakeNode, FakeRegion, RegionOf, echo
from tests.support.client.loops import Run
from tests.support.waiting import until


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shortens the discovery intervals."""
    monkeypatch.setattr(region_module, "NODES_FIRST_ASKED_SECONDS", 0.05)
    monkeypatch.setattr(region_module, "NODES_SOON_ASKED_SECONDS", 0.01)
    monkeypatch.setattr(region_module, "NODES_ASKED_SECONDS", 0.1)
    monkeypatch.setattr(region_module, "NODES_ASKED_AGAIN_SECONDS", 0.01)


def address(node: FakeNode) -> NodeAddress:
    return NodeAddress(NodeId(node.node), node.az, "127.0.0.1", node.port)


def only(region: FakeRegion, *nodes: FakeNode) -> Endpoints:
    """Returns endpoints that list only these nodes."""
    return region.endpoints(nodes=tuple(map(address, nodes)))


def telling(members: Callable[[], list[FakeNode]], *, port: int | None = None) -> Callable[[AnyRequest], object]:
    """Returns a handler that lists the region's nodes. `port` overrides the port that it reports for each."""

    def handler(request: AnyRequest) -> object:
        if request.operation != "ListNodes":
            return echo(request)
        return ListNodesResponse(
            nodes=tuple(
                RegionNode(
                    node_id=node.node,
                    az=node.az,
                    role="voter",
                    native_address=f"127.0.0.1:{port or node.port}",
                    aws_address="127.0.0.1:1",
                )
                for node in members()
            )
        )

    return handler


def names(client: KeyClient) -> set[str]:
    return {node.node for node in client.statistics()}


async def until_known(client: KeyClient, nodes: list[FakeNode]) -> None:
    """Waits until the client knows exactly these nodes."""
    expected = {node.node for node in nodes}
    await until(lambda: names(client) == expected)


def questions(node: FakeNode) -> int:
    return sum(request.operation == "ListNodes" for batch in node.batches for request in batch)


def test_one_address_is_enough(run: Run, region_of: RegionOf) -> None:
    """The client keeps working after the only node in its file dies."""

    async def body() -> None:
        async with region_of(3) as region:
            first = region.nodes[0]
            for node in region.nodes:
                node.handler = telling(lambda: region.nodes)
            async with KeyClient(only(region, first)) as client:
                await until(lambda: len(client.statistics()) == 3)
                first.stop()
                await client.encrypt(key_id="k", plaintext=b"x")

    run(body)


def test_all_nodes_may_be_replaced_one_by_one(run: Run, region_of: RegionOf) -> None:
    """None of the file's nodes is left in the end, no call has failed, and the old nodes aren't contacted."""

    async def body() -> None:
        async with region_of(6) as region:
            members = region.nodes[:3]
            for node in region.nodes:
                node.handler = telling(lambda: members)
            async with KeyClient(only(region, *members)) as client:
                for new in region.nodes[3:]:
                    old, *others = members
                    members = [*others, new]
                    await until_known(client, members)
                    old.stop()
                    await client.encrypt(key_id="k", plaintext=b"x")
                assert names(client) == {"node-4", "node-5", "node-6"}
                with pytest.raises(errors.NodesUnreachable):  # A call pinned to a node never goes to another.
                    await client.at("node-1").encrypt(key_id="k", plaintext=b"x", timeout=0.1)

    run(body)


def test_a_call_under_way_finds_new_nodes(run: Run, region_of: RegionOf) -> None:
    """A call isn't limited to the nodes that were known when it began."""

    async def body() -> None:
        async with region_of(2) as region:
            first, second = region.nodes

            def refusing(request: AnyRequest) -> object:
                if request.operation == "ListNodes":
                    return telling(lambda: region.nodes)(request)
                return errors.KeyUnavailableException("no lease")

            first.handler = refusing
            async with KeyClient(only(region, first)) as client:
                assert (await client.encrypt(key_id="k", plaintext=b"x")).ciphertext_blob == b"sealed:x"
            assert second.requests

    run(body)


def test_a_refused_discovery_leaves_the_known_nodes_in_use(run: Run, region_of: RegionOf) -> None:
    async def body() -> None:
        async with region_of(2) as region, KeyClient(only(region, *region.nodes)) as client:
            await until(lambda: sum(map(questions, region.nodes)) >= 2)
            await client.encrypt(key_id="k", plaintext=b"x")
            assert names(client) == {"node-1", "node-2"}
            assert all(node.is_well for node in client.statistics())

    run(body)


def test_the_address_that_works_is_kept(run: Run, region_of: RegionOf) -> None:
    """Nodes may know each other by addresses that a client can't reach, for example behind a tunnel."""

    async def body() -> None:
        async with region_of(1) as region:
            [node] = region.nodes
            node.handler = telling(lambda: region.nodes, port=1)
            async with KeyClient(only(region, node)) as client:
                await until(lambda: questions(node) >= 2)
                await node.hang_up()
                for _ in range(3):
                    await client.encrypt(key_id="k", plaintext=b"x")

    run(body)


@pytest.mark.slow
def test_a_node_that_moved_is_found(run: Run, region_of: RegionOf) -> None:
    """The region knows its new address; the file has the old one."""

    async def body() -> None:
        async with region_of(2) as region:
            stays, moved = region.nodes
            for node in region.nodes:
                node.handler = telling(lambda: region.nodes)
            old = NodeAddress(NodeId(moved.node), moved.az, "127.0.0.1", 1)
            endpoints = region.endpoints(nodes=(address(stays), old))
            async with KeyClient(endpoints, az=moved.az) as client:
                await until(lambda: any(node.node == moved.node and node.is_connected for node in client.statistics()))

    run(body)


def test_client_that_does_not_follow_asks_nobody(run: Run, region_of: RegionOf) -> None:
    """`discover_nodes=False` restricts the client to the given nodes."""

    async def body() -> None:
        async with region_of(1) as region:
            async with KeyClient(only(region, *region.nodes), follows=False) as client:
                for _ in range(20):
                    await client.encrypt(key_id="k", plaintext=b"x")
            assert questions(region.nodes[0]) == 0

    run(body)
