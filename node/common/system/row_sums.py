"""Verifies the rows of a large state on all cores, when a node starts (security.md, 5).

The hash that authenticates the state is a sum of one term per row, so each process can add up a part of the rows.
Threads wouldn't help: the time is spent in Python, not in the hash functions. Keys and sums are secret, and are passed
through pipes.

Parts are defined by row offsets in a scan of the whole table. Key ranges would trust the order in the file, and could
miss a row that was planted out of order.
"""

from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

from keycluster.cluster.environment import HelperFailed, Helpers
from keycluster.cluster.store.authentication import SET_MODULUS_MASK, StateKeys
from keycluster.cluster.store.verification import ALL_ROWS
from keycluster.node.common.system import row_sum_process
from keycluster.node.common.system.memory_budget import jobs_max
from keycluster.node.common.system.resources import usable_memory

PART_ROWS_MIN: Final = 75_000
"""The smallest part that is worth a process: starting one takes as long as verifying half this many rows."""
PARTS_MAX: Final = 8
START_S_MAX: Final = 30.0
ROW_S_MAX: Final = 0.001


def sum_on_all_cores(helpers: Helpers, path: Path, keys: StateKeys, rows: int) -> int | None:
    """Adds up the hashes of a state's `rows` rows (`verified_terms`) in parallel processes. Blocking.

    Returns None if there are too few rows, or if a process has failed. The caller then verifies the rows itself, and so
    finds any damage.
    """
    parts = min(helpers.cores, jobs_max(usable_memory()), PARTS_MAX, rows // PART_ROWS_MIN)
    if parts < 2:
        return None
    size = rows // parts
    counts = [size] * (parts - 1) + [ALL_ROWS]
    questions = [
        row_sum_process.question(path, keys, skip=part * size, count=count) for part, count in enumerate(counts)
    ]
    sums = trio.run(_ask, helpers, questions, START_S_MAX + size * ROW_S_MAX)
    if [len(one) for one in sums] != [row_sum_process.SUM_BYTES] * parts:
        return None
    return sum(map(int.from_bytes, sums)) & SET_MODULUS_MASK


async def _ask(helpers: Helpers, questions: list[bytes], seconds: float) -> list[bytes]:
    """Runs one helper process per request, and returns the results of those that succeeded in time."""
    sums = []

    async def ask(question: bytes) -> None:
        with suppress(HelperFailed):
            sums.append(await helpers.run_apart(row_sum_process.__name__, question))

    with trio.move_on_after(seconds):
        async with trio.open_nursery() as nursery:
            for question in questions:
                nursery.start_soon(ask, question)
    return sums
