"""Raft's membership follows the member rows, one step at a time."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence, Set
from itertools import combinations_with_replacement, pairwise, product

import msgspec
import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from keycluster.cluster.consensus.membership import is_spread
from keycluster.cluster.raft.membership import first_step
from keycluster.cluster.raft.messages import Membership
from keycluster.cluster.schema.region.members import MemberRecord, MemberRole, MemberState
from keycluster.cluster.types import ClusterTime, NodeId
from keycluster.node.kms.upkeep.membership.steps import next_membership

V, L = MemberRole.VOTER, MemberRole.LEARNER
ACTIVE, JOINING, REMOVING = MemberState.ACTIVE, MemberState.JOINING, MemberState.REMOVING


def row(node: str, *, az: str = "a", wanted: MemberRole = V, state: MemberState = ACTIVE) -> MemberRecord:
    return MemberRecord(
        node=NodeId(node),
        az=az,
        wanted=wanted,
        identity_key=b"",
        wrap_key=b"",
        certificates=(),
        peer_address="",
        native_address="",
        aws_address="",
        state=state,
        role=None,
        admitted=ClusterTime(0),
    )


def members(voters: str, learners: str = "") -> Membership:
    return Membership(
        voters=tuple(map(NodeId, sorted(voters.split()))), learners=tuple(map(NodeId, sorted(learners.split())))
    )


def step(
    membership: Membership, *rows: MemberRecord, caught_up: str = "", silent: str = "", leader: str = ""
) -> Membership | None:
    """Returns the next membership.

    Voters have caught up unless they are silent. Newcomers have caught up if they are in `caught_up`, and are awaited
    otherwise. No row's node leads unless `leader` names it.
    """
    answer = {r.node for r in rows} - set(map(NodeId, silent.split()))
    ready = answer.intersection([*map(NodeId, caught_up.split()), *membership.voters])
    return next_membership(
        membership,
        {r.node: r for r in rows},
        leader=NodeId(leader),
        ready=ready,
        awaited={r.node for r in rows if r.wanted is V and r.state is not REMOVING} & answer - ready,
    )


def test_a_joining_node_comes_in_as_a_learner() -> None:
    """Even a future voter catches up first (dissertation 4.2.1)."""
    assert step(members("n1"), row("n1"), row("n2", state=JOINING), caught_up="n2") == members("n1", "n2")


def test_a_learner_votes_once_it_has_caught_up() -> None:
    """It isn't promoted earlier, and only if it was admitted as a voter."""
    rows = (row("n1"), row("n2", az="b"))
    assert step(members("n1", "n2"), *rows) is None
    assert step(members("n1", "n2"), *rows, caught_up="n2") == members("n1 n2")
    assert step(members("n1", "n2"), row("n1"), row("n2", wanted=L), caught_up="n2") is None


def test_a_node_that_is_removed_leaves_first() -> None:
    """Removals precede additions, so that an untrusted node leaves immediately."""
    rows = (row("n1"), row("n2", state=REMOVING), row("n3", wanted=L, state=JOINING))
    assert step(members("n1 n2"), *rows) == members("n1")
    assert step(members("n1", "n2"), *rows) == members("n1")


def test_the_last_voter_never_leaves() -> None:
    """The region would end."""
    assert step(members("n1"), row("n1", state=REMOVING)) is None


def test_newcomers_take_the_places_of_those_who_leave() -> None:
    """The swap is one step, so a region of three never has two voters, or four with half in one AZ."""
    rows = [row("n1", az="a", state=REMOVING), row("n2", az="b"), row("n3", az="c"), row("n4", az="a")]
    assert step(members("n1 n2 n3", "n4"), *rows, caught_up="n4") == members("n2 n3 n4")
    rows += [row("n5", az="b")]
    rows[1] = row("n2", az="b", state=REMOVING)
    assert step(members("n1 n2 n3", "n4 n5"), *rows, caught_up="n4 n5") == members("n3 n4 n5")


def test_a_voter_waits_for_a_newcomer() -> None:
    """Two voters can't do without either: while another one catches up, or was only just admitted, the third stays.

    It goes if nobody is to come, or the newcomer is silent for long.
    """
    rows = [row("n1", az="a", state=REMOVING), row("n2", az="b"), row("n3", az="c"), row("n4", az="a")]
    three = members("n1 n2 n3", "n4")
    assert step(three, *rows) is None
    assert step(three, *rows, silent="n4") == members("n2 n3", "n4")
    assert step(three, *rows[:3], row("n4", wanted=L)) == members("n2 n3", "n4")
    rows[3] = row("n4", az="a", state=JOINING)
    assert step(members("n1 n2 n3"), *rows) == three
    assert step(members("n1 n2 n3"), *rows, silent="n4") == members("n2 n3")


def test_a_voter_that_nobody_misses_does_not_wait() -> None:
    """Without the two silent voters, three remain and one may fail. With them, none may."""
    rows = [*(row(name, state=REMOVING) for name in ("n1", "n2")), *(row(name) for name in ("n3", "n4", "n5", "n6"))]
    five = members("n1 n2 n3 n4 n5", "n6")
    assert step(five, *rows, silent="n1 n2") == members("n3 n4 n5", "n6")
    assert step(five, *rows, silent="n2 n3") is None, "none may fail either way"


def test_a_voter_stays_while_the_others_have_no_majority_that_is_ready() -> None:
    """One that is removed while another is down, or far behind, would stop the region; a newcomer sets it free."""
    rows = [row("n1", az="a", state=REMOVING), row("n2", az="b"), row("n3", az="c"), row("n4", az="a", wanted=L)]
    assert step(members("n1 n2 n3"), *rows[:3], silent="n3") is None
    assert step(members("n1 n2 n3", "n4"), *rows, caught_up="n4", silent="n3") is None
    rows[3] = row("n4", az="a")
    assert step(members("n1 n2 n3", "n4"), *rows, caught_up="n4", silent="n3") == members("n2 n3 n4")


def test_some_voters_leave_while_not_all_can() -> None:
    """Unresponsive voters leave first, then as many others as can be spared."""
    leaving = [row(name, state=REMOVING) for name in ("n1", "n2", "n3")]
    rows = [*leaving, row("n4"), row("n5"), row("n6")]
    six = members("n1 n2 n3 n4 n5 n6")
    assert step(six, *rows) == members("n4 n5 n6")
    assert step(six, *rows, silent="n6") == members("n4 n5 n6")
    assert step(members("n1 n2 n3 n4 n6"), *leaving, row("n4"), row("n6"), silent="n6") == members("n3 n4 n6")
    assert step(members("n1 n2 n3 n4 n6"), *leaving, row("n4"), row("n6"), silent="n1 n6") == members("n3 n4 n6")


def test_a_leader_that_is_removed_lets_others_vote_and_go() -> None:
    """It stays until it has handed over; and the others too, while nobody is there who stays."""
    rows = [row("n1", state=REMOVING), row("n2", state=REMOVING), row("n3", state=JOINING)]
    assert step(members("n1 n2"), *rows, leader="n1") == members("n1 n2", "n3")
    assert step(members("n1 n2", "n3"), *rows, leader="n1") is None
    assert step(members("n1 n2", "n3"), *rows, leader="n1", caught_up="n3") == members("n1 n3")
    assert step(members("n1 n3"), *rows[::2], leader="n1") is None
    assert step(members("n1 n3"), *rows[::2], leader="n3") == members("n3")


def test_nobody_votes_while_too_few_answer() -> None:
    """Four voters need three for a quorum, so one more silent voter would stop writes."""
    rows = [row("n1", az="a"), row("n2", az="b"), row("n3", az="c"), row("n4", az="d")]
    assert step(members("n1 n2 n3", "n4"), *rows, caught_up="n4", silent="n3 n4") is None


def test_no_az_gets_a_majority_of_three() -> None:
    """With three zones among the voters, a promotion that gives one a majority has to wait."""
    rows = [row("n1", az="a"), row("n2", az="b"), row("n3", az="c"), row("n4", az="a"), row("n5", az="a")]
    assert step(members("n1 n2 n3 n4", "n5"), *rows, caught_up="n5") is None


def test_an_az_that_has_a_majority_keeps_nobody_else_from_voting() -> None:
    """Voters from other AZs only reduce its majority."""
    rows = [row("n1"), row("n2"), row("n3"), row("n4", az="b"), row("n5", az="c"), row("n6")]
    assert step(members("n1 n2 n3", "n4 n5 n6"), *rows, caught_up="n4 n5 n6") == members("n1 n2 n3 n4 n5", "n6")


def test_an_az_is_renewed_without_a_moment_in_which_another_holds_a_majority() -> None:
    """With 3, 3 and 1 voters per AZ, the second AZ's voters leave one by one as their replacements are promoted."""
    azs = {"a": "n1 n2 n3", "b": "n4 n5 n6", "c": "n7"}
    rows = [
        row(name, az=az, state=REMOVING if az == "b" else ACTIVE) for az, names in azs.items() for name in names.split()
    ]
    rows += [row(name, az="b") for name in ("n8", "n9", "nx")]
    seven = members("n1 n2 n3 n4 n5 n6 n7", "n8 n9 nx")
    assert step(seven, *rows) is None
    assert step(seven, *rows, caught_up="n8") == members("n1 n2 n3 n5 n6 n7 n8", "n9 nx")
    assert step(members("n1 n2 n3 n5 n6 n7 n8", "n9 nx"), *rows) is None
    assert step(seven, *rows, caught_up="n8 n9 nx") == members("n1 n2 n3 n7 n8 n9 nx")


def test_no_az_gets_a_majority_while_somebody_is_awaited() -> None:
    """Two of four voters in a hold half, and would be two of three."""
    rows = [row("n1"), row("n2"), row("n3", az="b", state=REMOVING), row("n4", az="c"), row("n5", az="b")]
    assert step(members("n1 n2 n3 n4", "n5"), *rows) is None
    assert step(members("n1 n2 n3 n4", "n5"), *rows, silent="n5") == members("n1 n2 n4", "n5")


# Exhaustive and property tests


def steps(
    membership: Membership, rows: Mapping[NodeId, MemberRecord], ready: Set[NodeId], *, awaited_for: int = 0
) -> list[Membership]:
    """Yields memberships until nothing changes. Nodes that never arrive are awaited for `awaited_for` steps."""
    path = [membership]
    shall_vote = {node for node, record in rows.items() if record.wanted is V and record.state is not REMOVING}
    for number in range(30):
        able = [node for node in membership.voters if node in ready]
        leader = min(able, key=lambda node: (rows[node].state is REMOVING, node))  # It hands over to whoever stays.
        awaited = shall_vote - ready - set(membership.voters) if number < awaited_for else frozenset()
        following = next_membership(membership, rows, leader=leader, ready=ready, awaited=awaited)
        if following is not None:
            first_step(membership, following)
            assert following.has_quorum(ready)
            assert leader in following.voters
            path.append(following)
            membership = following
        elif not awaited:
            return path
    pytest.fail("the steps don't end")


def az_with_majority(nodes: Sequence[NodeId], rows: Mapping[NodeId, MemberRecord]) -> str | None:
    """Applies only to regions with three or more AZs."""
    voters = Counter(rows[node].az for node in nodes)
    az, count = max(voters.items(), key=lambda item: item[1])
    return az if 2 * count > len(nodes) and len(voters) >= 3 else None


def every_region(count: int) -> Iterator[tuple[Membership, dict[NodeId, MemberRecord], frozenset[NodeId]]]:
    """Yields regions of `count` nodes in up to three AZs. Each node stays, leaves or joins, and a majority is ready
    before and after."""
    kinds = list(product("abc", ("stays", "leaves", "comes"), (True, False)))
    for chosen in combinations_with_replacement(kinds, count):
        nodes = {NodeId(f"{az}{number}"): kind for number, (az, *kind) in enumerate(chosen)}
        rows = {
            node: row(node, az=node[0], state=REMOVING if what == "leaves" else ACTIVE)
            for node, (what, _) in nodes.items()
        }
        voters = tuple(sorted(node for node, (what, _) in nodes.items() if what != "comes"))
        goal = tuple(sorted(node for node, (what, _) in nodes.items() if what != "leaves"))
        ready = frozenset(node for node, (_, is_ready) in nodes.items() if is_ready)
        if all(
            group and Membership(group).has_quorum(ready) and is_spread(node[0] for node in group)
            for group in (voters, goal)
        ):
            yield Membership(voters, learners=tuple(sorted(nodes.keys() - set(voters)))), rows, ready


@pytest.mark.slow
@pytest.mark.parametrize("count", range(1, 6))
def test_every_small_region_gets_to_where_its_rows_point(count: int) -> None:
    """It takes only a few steps, never drops below three voters if the target has three, and gives no AZ a majority.

    Every leaving node is removed. Every ready node is promoted, unless the AZ rule prevents it.
    """
    regions = 0
    for membership, rows, ready in every_region(count):
        path = steps(membership, rows, ready)
        end = path[-1]
        regions += 1
        assert len(path) <= 3, path
        assert not [node for node in end.members if rows[node].state is REMOVING], path
        all_ready = {*end.voters, *(node for node in end.learners if node in ready)}
        assert all_ready == set(end.voters) or not is_spread(node[0] for node in all_ready), path
        if min(len(membership.voters), len(end.voters)) >= 3:
            assert min(len(each.voters) for each in path) >= 3, path
        for before, after in pairwise(path):
            assert az_with_majority(after.voters, rows) in (None, az_with_majority(before.voters, rows)), path
    assert regions >= count


@pytest.mark.slow
@given(st.data())
def test_steps_end_where_the_rows_point(data: st.DataObject) -> None:
    """Checks the same for larger regions, with learners, joining nodes, four AZs, and newcomers that never arrive."""
    names = [NodeId(f"n{number}") for number in range(1, 9)]
    rows = {
        name: row(
            name,
            az=data.draw(st.sampled_from("abcd")),
            wanted=data.draw(st.sampled_from([V, V, L])),
            state=data.draw(st.sampled_from([ACTIVE, JOINING, REMOVING])),
        )
        for name in names
    }
    voters = data.draw(st.lists(st.sampled_from(names), unique=True, min_size=1))
    learners = [name for name in names if name not in voters and data.draw(st.booleans())]
    for voter in voters:
        rows[voter] = msgspec.structs.replace(rows[voter], wanted=V)
    staying = {name for name in names if rows[name].state is not REMOVING}
    goal = members(*(" ".join(name for name in sorted(staying) if rows[name].wanted is kind) for kind in (V, L)))
    membership = members(" ".join(voters), " ".join(learners))
    ready = frozenset(names) - data.draw(st.frozensets(st.sampled_from(names)))
    assume(goal.voters and membership.has_quorum(ready) and goal.has_quorum(ready))
    end = steps(membership, rows, ready, awaited_for=data.draw(st.integers(0, 5)))[-1]
    assert set(end.members) == set(goal.members)
    assert set(end.voters) <= set(goal.voters)
    all_ready = {*end.voters, *ready.intersection(goal.voters)}
    assert all_ready == set(end.voters) or not is_spread(rows[node].az for node in all_ready)


def test_a_switchover_demotes_nobody_until_all_new_voters_are_ready_and_never_the_leader() -> None:
    rows = [*(row(f"a{n}", wanted=L) for n in "123"), *(row(f"b{n}", az="b") for n in "123")]
    before, between = members("a1 a2 a3", "b1 b2 b3"), members("a1 b1 b2 b3", "a2 a3")
    assert step(before, *rows, caught_up="b1", silent="b2 b3", leader="a1") == members("a1 a2 a3 b1", "b2 b3")
    assert step(before, *rows, caught_up="b1 b2 b3", leader="a1") == between
    assert step(between, *rows, leader="a1") is None
    assert step(between, *rows, leader="b1") == members("b1 b2 b3", "a1 a2 a3")
