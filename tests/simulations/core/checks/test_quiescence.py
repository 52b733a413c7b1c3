"""A healthy region must complete operators' requests and then become idle. These checks catch liveness bugs."""

from collections.abc import Callable

import pytest

from keycluster.cluster.consensus.acknowledgements import Acknowledgements
from keycluster.cluster.consensus.replica import Replica
from keycluster.cluster.leases.follower import FollowerLeases
from keycluster.cluster.leases.holder import LeaseHolder
from keycluster.cluster.leases.leader import LeaderLeases
from keycluster.cluster.leases.messages import AppliedReport
from keycluster.cluster.raft.core import RaftCore
from keycluster.cluster.raft.errors import MembershipRefused
from keycluster.cluster.raft.reads import ForwardedReads
from keycluster.cluster.raft.status import RaftStatus
from keycluster.cluster.types import SECOND, LogIndex
from keycluster.simulations.core import run as core_run
from keycluster.simulations.core.checks.quiescence import QUIESCENCE
from keycluster.simulations.core.run import CoreRun
from keycluster.simulations.core.shape import draw_shape
from keycluster.simulations.runs import RunSpec, Simulator
from keycluster.simulations.trace import Trace


def failures_of_a_run() -> list[tuple[str, str]]:
    """Returns the failures of a fault-free run with three voters."""
    spec = RunSpec(Simulator.CORE, 1, 2 * SECOND, kinds=(), nodes=3, operations_per_s=20.0)
    core = CoreRun(spec, draw_shape(spec, ()), Trace())
    return [(failure.checker, failure.message) for failure in core.run()]


def test_region_as_it_is_comes_to_rest() -> None:
    """This is the baseline, without which the other tests here would prove nothing."""
    assert failures_of_a_run() == []


def hands_over_to_nobody(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RaftCore, "transfer_leadership", lambda core, target, now: None)


def refuses_changes(patch: pytest.MonkeyPatch) -> None:
    def refuse(leadership: LeaderLeases, target: object, now: object, *, context: bytes) -> None:
        raise MembershipRefused("never")

    patch.setattr(LeaderLeases, "propose_membership", refuse)


def prolongs_no_lease(patch: pytest.MonkeyPatch) -> None:
    """Breaks lease renewal: a grant takes effect only after another entry is applied."""
    take = LeaseHolder.take

    def take_late(holder: LeaseHolder, *args: object, **more: object) -> bool:
        take(holder, *args, **more)  # type: ignore[arg-type]  # Passed through.
        return False

    patch.setattr(LeaseHolder, "take", take_late)


def answers_no_read(patch: pytest.MonkeyPatch) -> None:
    def forget(reads: ForwardedReads, number: int, index: object) -> None:
        reads._asked.pop(number, None)

    patch.setattr(ForwardedReads, "answer", forget)


def keeps_cluster_time(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Replica, "cluster_time", lambda replica, now: replica._time)
    patch.setattr(Replica, "_time", None, raising=False)


def lets_nothing_be_compacted(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RaftStatus, "retain_above", LogIndex(1))


def takes_no_witness(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Acknowledgements, "take", lambda acknowledgements, sender, witness: None)


def reports_all_the_time(patch: pytest.MonkeyPatch) -> None:
    message = FollowerLeases.message

    def message_always(followership: FollowerLeases, **about: object) -> object:
        core = followership._core
        due = message(followership, **about)  # type: ignore[arg-type]  # Passed through.
        if due is None and core.leader not in (None, core.node):
            return core.leader, AppliedReport(core.term, LogIndex(0), LogIndex(0))
        return due

    patch.setattr(FollowerLeases, "message", message_always)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("broken", "says"),
    [
        (hands_over_to_nobody, "nobody hands over to n"),
        (refuses_changes, "this isn't done: n"),
        (prolongs_no_lease, "serves no more"),
        (answers_no_read, "have got no answer"),
        (keeps_cluster_time, "cluster time is None"),
        (lets_nothing_be_compacted, "may compact 1"),
        (takes_no_witness, "which acknowledged in term"),
        (reports_all_the_time, "AppliedReport came"),
    ],
)
def test_what_never_happens_or_never_ends_is_found(
    broken: Callable[[pytest.MonkeyPatch], None], says: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each case breaks one thing, in a run without faults that could excuse it."""
    # This check would report some of the cases first.
    monkeypatch.setattr(core_run, "require_success", lambda world: None)
    broken(monkeypatch)
    [(checker, message)] = failures_of_a_run()
    assert checker == QUIESCENCE
    assert says in message
