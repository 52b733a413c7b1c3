"""The parts of a core run: clocks, links, the stand-in state machine, and speed measurement."""

import random
from functools import partial

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keycluster.cluster.raft.messages import COMMAND, Entry, Membership, SnapshotMeta
from keycluster.cluster.types import SECOND, ClusterTime, LogIndex, NodeId, Term
from keycluster.simulations.core.machine import Machine
from keycluster.simulations.core.network import Effect, LinkConditions, Network
from keycluster.simulations.core.replica_process import Disk, DurableLog
from keycluster.simulations.core.run import SUPPORTED
from keycluster.simulations.core.shape import draw_shape, drawn
from keycluster.simulations.core.speed import measure, where_time_goes
from keycluster.simulations.core.state import ANYTHING, AppliedState, encode_change, stamp
from keycluster.simulations.runs import RunSpec, Simulator

N1, N2, N3 = NodeId("n1"), NodeId("n2"), NodeId("n3")
LINK = (N1, N2)
RATES = st.integers(-90_000, 90_000)
TIMES = st.integers(0, 10**14)


def empty_state() -> AppliedState:
    return AppliedState(index=LogIndex(0), term=Term(0), membership=Membership(voters=(N1,)))


def a_machine(ppm: int) -> Machine:
    return Machine(N1, Disk(DurableLog(LogIndex(0), Term(0)), empty_state()), clock_base=10**15, clock_ppm=ppm)


@given(RATES, RATES, TIMES, TIMES)
def test_clock_that_changes_its_rate_never_jumps(before: int, after: int, t: int, later: int) -> None:
    """Its reading is continuous across the change."""
    machine = a_machine(before)
    shows = machine.now(t)
    machine.set_rate(after, t)
    assert abs(machine.now(t) - shows) <= 1
    assert machine.now(t + later) >= machine.now(t)


@given(RATES, TIMES)
def test_clock_shows_an_instant_first_when_it_says(ppm: int, ns: int) -> None:
    """A timer on a machine's clock fires neither early nor late."""
    machine = a_machine(ppm)
    due = machine.now(ns)
    t = machine.real(due)
    assert machine.now(t) >= due
    assert t == 0 or machine.now(t - 1) < due


def test_links_cut_twice_are_healed_twice() -> None:
    """Healing one of two overlapping cuts leaves the other in force."""
    network = Network()
    network.begin_cut(1, [(N1, N2), (N1, N3)])
    network.begin_cut(2, [(N1, N2)])
    assert network.end_cut(1) == {(N1, N3)}
    assert network.cut == {(N1, N2)}
    assert network.end_cut(2) == {(N1, N2)}
    assert network.end_cut(3) == frozenset()
    assert not network.cut


def test_links_clogged_twice_are_freed_twice() -> None:
    """Clogs are counted per link, like cuts."""
    network = Network()
    network.begin_clog(1, [(N1, N2)])
    network.begin_clog(1, [(N2, N3)])
    network.begin_clog(2, [(N1, N2)])
    assert not network.end_clog(1, (N1, N2))
    assert network.end_clog(1, (N2, N3))
    assert network.end_clog(2, (N1, N2))
    assert not network.clogged


def test_link_conditions_lose_repeat_and_delay_frames() -> None:
    """Each effect has its own probability."""
    rng = random.Random(1)
    assert Network(loss=1.0).delays(rng, LINK, 0) == []
    assert len(Network(duplicate=1.0).delays(rng, LINK, 0)) == 2
    slow = [Network(slow_chance=1.0, slow_ns_max=SECOND).delays(rng, LINK, 0)[0] for _ in range(50)]
    assert max(slow) > 100 * max(Network().delays(rng, LINK, 0))
    network = Network(loss=0.5, duplicate=0.5, slow_chance=0.5)
    network.begin_cut(1, [(N1, N2)])
    network.heal()
    assert len(network.delays(rng, LINK, 0)) == 1
    assert not network.cut


CONDITIONS = {
    Effect.LOST: LinkConditions(loss=0.05),
    Effect.DOUBLED: LinkConditions(duplicate=0.05),
    Effect.DELAYED: LinkConditions(slow_chance=0.05, slow_ns_max=20_000_000),
    Effect.OVERTAKEN: LinkConditions(slow_chance=0.05, slow_ns_max=20_000_000),
}


@pytest.mark.parametrize("effect", CONDITIONS)
def test_link_conditions_tell_of_the_first_frame_that_feels_them(effect: Effect) -> None:
    """They report it once, and not earlier. Most frames are unaffected."""
    network, rng, told = Network(), random.Random(1), list[int]()
    network.begin_conditions(1, CONDITIONS[effect], effect, lambda: told.append(1))
    felt_at, last = None, 0
    for number in range(500):
        t = number * 300_000
        delays = network.delays(rng, LINK, t)
        felt = {
            Effect.LOST: not delays,
            Effect.DOUBLED: len(delays) == 2,
            Effect.DELAYED: any(delay > 1_000_000 for delay in delays),
            Effect.OVERTAKEN: any(t + delay < last for delay in delays),
        }
        last = max([last, *(t + delay for delay in delays if delay > 1_000_000)])
        felt_at = number if felt[effect] and felt_at is None else felt_at
        assert bool(told) is (felt_at is not None)
    assert told == [1]
    assert felt_at is not None
    assert felt_at > 0


def test_link_conditions_that_are_hidden_or_over_tell_nothing() -> None:
    """Only the worse of two loss rates counts, and expired conditions never do."""
    network, rng, told = Network(), random.Random(1), list[int]()
    for number, loss in enumerate((0.1, 1.0)):
        network.begin_conditions(number, LinkConditions(loss=loss), Effect.LOST, partial(told.append, number))
    assert network.delays(rng, LINK, 0) == []
    assert told == [1]
    network.end_conditions(1)
    network.end_conditions(0)
    network.had(Effect.LOST)
    assert told == [1]
    assert network.loss == 0


def test_cut_and_clog_tell_of_the_first_frame_that_they_stop() -> None:
    """Every active fault on that link is notified, and no other."""
    network, told = Network(), list[str]()
    for number, links in enumerate(([(N1, N2)], [(N1, N2), (N2, N1)], [(N2, N3)], [(N1, N2)])):
        network.begin_cut(number, links, partial(told.append, f"cut {number}"))
        network.begin_clog(number, links, partial(told.append, f"clog {number}"))
    network.end_cut(3)
    network.end_clog(3, (N1, N2))
    for _ in range(2):
        network.stopped((N1, N2))
        network.held((N1, N2))
    assert sorted(told) == ["clog 0", "clog 1", "cut 0", "cut 1"]


def change(index: int, *, number: int, value: int, expected: int = ANYTHING) -> Entry:
    command = encode_change(client=1, number=number, register=0, expected=expected, value=value)
    return Entry(Term(1), LogIndex(index), COMMAND, stamp(command, ClusterTime(index), index))


def test_repeated_change_is_made_once() -> None:
    """A retry is recognised by its caller's sequence number, and gets the remembered outcome."""
    state = empty_state().apply(change(1, number=1, value=10)).apply(change(2, number=2, value=11))
    again = state.apply(change(3, number=1, value=10)).apply(change(4, number=2, value=12))
    assert again.registers == {0: 11}
    assert again.sessions == {1: (2, True)}
    assert again.digest != state.digest


def test_change_that_expects_another_value_is_not_made() -> None:
    """Its outcome reports the mismatch."""
    state = empty_state().apply(change(1, number=1, value=10))
    refused = state.apply(change(2, number=2, value=11, expected=9))
    assert (refused.registers, refused.sessions) == ({0: 10}, {1: (2, False)})
    made = refused.apply(change(3, number=3, value=11, expected=10))
    assert (made.registers, made.sessions) == ({0: 11}, {1: (3, True)})


def test_members_that_apply_the_same_share_the_state() -> None:
    """Members that apply different entries have separate states from then on."""
    state, entry = empty_state(), change(1, number=1, value=10)
    assert state.apply(entry) is state.apply(entry)
    other = state.apply(change(1, number=1, value=11))
    assert other.digest != state.apply(entry).digest
    assert state.apply(entry).registers == {0: 10}


def test_log_behind_a_snapshot_stays_only_if_it_fits() -> None:
    """The log must contain the snapshot's last entry."""
    entries = [change(index, number=index, value=index) for index in range(1, 6)]
    membership = Membership(voters=(N1,))
    log = DurableLog(LogIndex(0), Term(0), list(entries))
    log.copy().reset_to(SnapshotMeta(LogIndex(3), Term(1), membership, None))
    assert log.held == entries
    log.reset_to(SnapshotMeta(LogIndex(3), Term(1), membership, None))
    assert (log.base, log.last_index) == (3, 5)
    log.reset_to(SnapshotMeta(LogIndex(4), Term(2), membership, None))
    assert (log.base, log.base_term, log.last_index) == (4, 2, 4)


def test_what_a_spec_says_changes_no_other_draw() -> None:
    """This lets shrinking reduce nodes or clients without changing the rest of the run."""
    spec = RunSpec(Simulator.CORE, 5, 10 * SECOND)
    shape = draw_shape(spec, SUPPORTED)
    smaller = draw_shape(RunSpec(Simulator.CORE, 5, 10 * SECOND, nodes=2, clients=9), SUPPORTED)
    assert (smaller.voters, smaller.clients) == (2, 9)
    assert (smaller.faults, smaller.learners, smaller.drift_ppm) == (shape.faults, shape.learners, shape.drift_ppm)
    assert draw_shape(drawn(spec, shape), SUPPORTED) == shape


@pytest.mark.nightly
def test_speed_is_measured() -> None:
    """The figures are plausible, and the parts add up to the total."""
    speed = measure(seconds=1)
    assert speed.simulated_s_per_s > 1
    assert speed.events_per_simulated_s > 100
    shares = where_time_goes(seconds=1)
    assert 99 < sum(shares.values()) < 101
    assert shares["simulations/core"] > 1
