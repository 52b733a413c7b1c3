"""Tells failures that must stop a node from bugs that only fail a request."""

from typing import Final

from keycluster.cluster.store.errors import StoreError

MACHINE_FAILURES: Final = (StoreError, MemoryError)
"""Failures of one machine's disk or memory. They say nothing about the request that met them.

Requests and commands reach the disk only through the stores and the audit spool, which translate its errors. So any
other OSError is a bug, such as a date out of range, and would recur on every node.
"""


def describe_bug(error: BaseException) -> str:
    """Describes an unexpected exception by its type and location only: its message may contain sensitive data."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    place = error.__traceback__
    while place is not None and place.tb_next is not None:
        place = place.tb_next
    where = f"{place.tb_frame.f_code.co_filename}:{place.tb_lineno}" if place is not None else "?"
    return f"{type(error).__name__} at {where}"
