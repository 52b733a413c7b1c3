"""Node preference, and how long a failing node is avoided."""

import random

from hypothesis import given
from hypothesis import strategies as st

from keycluster.client.connection import Connection
from keycluster.client.endpoints import NodeAddress
from keycluster.client.nodes import REST_SECONDS_MAX, KnownNode, by_preference, decorrelated
from keycluster.cluster.types import NodeId


class IdleConnection(Connection):
    """An open connection that carries no calls. The node's state only inspects it."""

    in_flight = queued = 0

    def __init__(self) -> None:
        self.is_open = True


def address(number: int, az: str = "az-1") -> NodeAddress:
    return NodeAddress(NodeId(f"node-{number}"), az, "127.0.0.1", number)


def is_well(node: KnownNode) -> bool:
    """Reads the flag through a call, because a type checker keeps a narrowed attribute narrowed after it changes."""
    return node.is_well


def test_nodes_of_the_own_zone_come_first_and_clients_spread() -> None:
    """Nodes in the client's AZ always come first, and different clients start with different ones."""
    addresses = tuple(address(number, f"az-{number % 3}") for number in range(1, 10))
    firsts = set()
    for seed in range(30):
        order = by_preference(addresses, "az-2", random.Random(seed))
        assert [node.address.az == "az-2" for node in order] == [True] * 3 + [False] * 6
        firsts.add(order[0].address.node)
    assert firsts == {"node-2", "node-5", "node-8"}
    unbound = {by_preference(addresses, None, random.Random(seed))[0].address.node for seed in range(200)}
    assert len(unbound) == 9


def test_resting_node_lets_one_caller_through_when_its_time_is_over() -> None:
    """After an error the node gets no calls for a while, and then only one until it responds."""
    node = KnownNode(address(1))
    assert is_well(node)
    node.mark_refused(100.0, random.Random(1))
    assert not is_well(node)
    assert not node.is_usable(100.0)
    later = 100.0 + REST_SECONDS_MAX
    assert node.is_usable(later)
    assert not node.is_usable(later)
    node.mark_answered()
    assert is_well(node)
    assert node.is_usable(later)


def test_down_node_is_not_usable_until_connected() -> None:
    """Only a new connection brings a down node back, not time alone. Resting and down are separate states."""
    node = KnownNode(address(1))
    node.mark_down(100.0, random.Random(1))
    assert not node.is_usable(1e9)
    node.mark_answered()
    assert not is_well(node)
    node.mark_connected(IdleConnection())
    assert is_well(node)
    node.mark_refused(100.0, random.Random(1))
    node.mark_connected(IdleConnection())
    assert not node.is_usable(100.0)


STEPS = st.lists(st.sampled_from(["down", "connected", "refused", "answered", "wait"]), max_size=30)


@given(STEPS, st.integers(0, 2**32))
def test_state_of_a_node_is_always_what_happened_last(steps: list[str], seed: int) -> None:
    """A node is down from a break until it connects, and resting from an error until it responds."""
    node, jitter, now = KnownNode(address(1)), random.Random(seed), 100.0
    down, rests = False, False
    for step in steps:
        if step == "down":
            node.mark_down(now, jitter)
            down = True
        elif step == "connected":
            node.mark_connected(IdleConnection())
            down = False
        elif step == "refused":
            node.mark_refused(now, jitter)
            rests = True
        elif step == "answered":
            node.mark_answered()
            rests = False
        else:
            now += 2 * REST_SECONDS_MAX
        assert node.is_well == (not down and not rests)
        assert node.statistics().is_well == node.is_well
        if node.is_well:
            assert node.is_usable(now)
        if down:
            assert not node.is_usable(now)
        if rests and not down and node.is_usable(now):
            assert step == "wait" or not node.is_usable(now)


@given(st.integers(0, 2**32), st.floats(0.001, 1.0), st.floats(1.0, 10.0))
def test_pauses_stay_in_bounds_and_reach_the_longest(seed: int, least: float, most: float) -> None:
    """Each pause is within the bounds, and pauses grow until they sometimes reach the maximum."""
    jitter, pause, pauses = random.Random(seed), 0.0, []
    for _ in range(60):
        pause = decorrelated(pause, least, most, jitter)
        assert least <= pause <= most
        pauses.append(pause)
    assert max(pauses) > min(most, least * 3) / 2
