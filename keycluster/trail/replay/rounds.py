"""Groups the revocations to repeat after a restore into batches, called rounds, that must run one after another.

A revocation is any update that can take access away, such as disabling a key. The revocations within a round are
independent, and can be sent concurrently.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import groupby

from keycluster.cluster.schema.replay.revocations import BY_ID, Revocation
from keycluster.trail.replay.plan import Task


def in_rounds(tasks: Sequence[Task]) -> Iterator[list[Task]]:
    """Yields the revocations to repeat after a restore, in batches that must run one after another.

    The tasks within a batch can run concurrently.

    The tasks may include renames of IAM users, which can be ordered only if each user's current name is known. So the
    caller must first send every task as a dry run, which stores the user's ARN in `task.resource`.
    """
    for phase in sorted({task.phase for task in tasks}):
        due = [task for task in tasks if task.phase == phase]
        # A deactivation records whether a lock-out had ended the access key, and only then is a root's key replaced.
        # So a lock-out keeps its place in the tasks' order of time.
        for _, batch in groupby((task for task in due if not _takes_name(task)), _is_lock_out):
            yield list(batch)
        yield from _rename_rounds(list(filter(_takes_name, due)))


def _is_lock_out(task: Task) -> bool:
    return task.step.kind is Revocation.LOCK_OUT


def _takes_name(task: Task) -> bool:
    return task.step.kind is Revocation.RENAME_USER and bool(task.step.name)


def _rename_rounds(renames: list[Task]) -> Iterator[list[Task]]:
    """Yields batches of IAM user renames, ordered so that each new name is free by the time that it is needed.

    To break a cycle, such as two users swapping names, one user is first renamed to a temporary name.
    """
    while renames:
        holders = {(task.step.account, task.resource.rpartition("/")[2].lower()): task for task in renames}
        blockers = [holders.get((task.step.account, task.step.name.lower()), task) for task in renames]
        free = [task for task, blocker in zip(renames, blockers, strict=True) if blocker is task]
        renames = [task for task, blocker in zip(renames, blockers, strict=True) if blocker is not task]
        if free:
            yield free
        else:
            moved = blockers[0]
            moved.resource, unique_id = "", moved.step.target.rpartition(BY_ID)[2]
            yield [replace(moved, step=moved.step._replace(name=unique_id))]
