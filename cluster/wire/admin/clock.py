"""Operators' requests and responses for cluster time, after the clocks have jumped."""

from typing import Annotated

from keycluster.cluster.wire.constraints import Length
from keycluster.cluster.wire.shape import Shape, UnixSeconds


class DescribeTimeRequest(Shape, frozen=True, kw_only=True):
    marker: Annotated[bytes, Length(1, 64)] | None = None
    """The previous response's `next_marker`."""


class DueDestruction(Shape, frozen=True, kw_only=True):
    key_arn: str
    """For an account, the ARN of its root."""
    kind: str
    """`key`, `material` for expired imported material, or `account` for a closure with all of its keys."""
    date: UnixSeconds
    wait_seconds: float
    """The running time that is still needed to destroy it without a confirmation."""
    period_seconds: float | None = None
    """The length of its waiting period. Absent if the period's start is unknown."""
    elapsed_seconds: float | None = None
    """The part of that period that has passed in running time."""


class DescribeTimeResponse(Shape, frozen=True, kw_only=True):
    clock_time: UnixSeconds
    """The median of the voters' clocks."""
    cluster_time: UnixSeconds
    proven_time: UnixSeconds | None = None
    """The last confirmed time plus running time since."""
    due: tuple[DueDestruction, ...] = ()
    """Up to 100 of the keys and materials that confirming `clock_time` would destroy."""
    next_marker: bytes | None = None


class ConfirmTimeRequest(Shape, frozen=True, kw_only=True):
    """Confirms that the clocks are right, so that destruction suspended after a clock jump resumes (security.md, 6)."""


class ConfirmTimeResponse(Shape, frozen=True, kw_only=True):
    """Destruction that was suspended after a clock jump resumes."""
