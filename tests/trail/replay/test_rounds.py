"""The order of a replay's steps."""

from keycluster.cluster.schema.replay.revocations import Revocation
from keycluster.trail.replay.plan import Status, Task
from keycluster.trail.replay.rounds import in_rounds
from keycluster.trail.replay.steps import Step


def test_no_deactivation_passes_a_lock_out():
    kinds = [Revocation.DEACTIVATE_ACCESS_KEY, Revocation.LOCK_OUT, *[Revocation.DEACTIVATE_ACCESS_KEY] * 2]
    tasks = [Task(Step(kind, f"{number}"), "event", Status.TO_REPLAY) for number, kind in enumerate(kinds)]
    assert list(in_rounds(tasks)) == [tasks[:1], tasks[1:2], tasks[2:]]


def test_a_lock_out_supersedes_no_earlier_one():
    assert Step(Revocation.LOCK_OUT, time=1).slot != Step(Revocation.LOCK_OUT, time=2).slot
