"""Response metrics."""

from keycluster.cluster.wire.errors import AccessDeniedException, UnknownOperationException
from keycluster.node.common.monitoring.latency_buckets import BOUNDS_S
from keycluster.node.kms.audit.call_result import CallResult
from keycluster.node.kms.serving.api.response_counts import ResponseCounts


def test_successes_are_counted_by_time_and_refusals_by_code() -> None:
    """A bucket counts the responses that took at most its bound. The sum covers all durations."""
    counts = ResponseCounts()
    taken = CallResult(1, "Encrypt", None, None, None)
    counts.count([taken, taken], BOUNDS_S[1])
    counts.count([taken, CallResult(2, "Encrypt", None, None, AccessDeniedException("no"))], 100.0)
    assert counts.times == {"Encrypt": [0, 2, *[0] * (len(BOUNDS_S) - 2), 1, 2 * BOUNDS_S[1] + 100]}
    assert counts.refused == {("Encrypt", "AccessDeniedException"): 1}


def test_clients_cannot_add_names() -> None:
    """Invented operation names don't add metrics."""
    counts = ResponseCounts()
    for number in range(100):
        counts.count([CallResult(1, f"Invented{number}", None, None, UnknownOperationException("no"))], 0.001)
    assert counts.refused == {("unknown", "UnknownOperationException"): 100}
