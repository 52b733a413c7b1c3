"""Bounds on the processor time of work, for machines of any speed: the same one may be six times slower for an hour."""

import gc
from collections.abc import Iterator
from contextlib import contextmanager
from time import process_time

ROUNDS = 500_000
USUAL_S = 0.03
"""What `_rounds` usually takes."""


@contextmanager
def at_most(seconds: float) -> Iterator[None]:
    """Fails if what it encloses takes a usual processor longer. Other tests' garbage isn't collected meanwhile."""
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
