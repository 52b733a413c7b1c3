"""CPU time limits that scale with the machine's current speed, which can drop sixfold for an hour."""

import gc
from collections.abc import Iterator
from contextlib import contextmanager
from time import process_time

ROUNDS = 500_000
USUAL_S = 0.03
"""Typical CPU time of `_rounds`."""


@contextmanager
def at_most(seconds: float) -> Iterator[None]:
    """Fails if the block would take longer on a typical CPU. Disables garbage collection, to exclude other tests'
    garbage."""
    gc.disable()
    try:
        began = process_time()
        yield
        took = process_time() - began
    finally:
        gc.enable()
    slowness = max(1.0, _rounds() / USUAL_S)
    assert took < seconds * slowness, f"{took:.2f} s on a processor that is {slowness:.1f} times slower than usual"


def _rounds() -> float:
    began, total = process_time(), 0
    for number in range(ROUNDS):
        total += number
    return process_time() - began
