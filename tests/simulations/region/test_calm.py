"""The latency that the check of availability allows."""

from keycluster.cluster.types import MILLISECOND
from keycluster.simulations.checkers.history import Call
from keycluster.simulations.region.calm import queued_ns_max


def call(operation, began, ended, node="n1"):
    return Call(began, "client", operation, None, {}, invoked_ns=0, began=began, ended=ended, node=node)


def test_only_slow_work_may_wait_and_only_for_unfinished_imports_at_its_node():
    imports = [
        call("ImportKeyMaterial", 1, 2),
        call("ImportKeyMaterial", 3, 9),
        call("ImportKeyMaterial", 4, 9, node="n2"),
        waiting := call("ImportKeyMaterial", 5, 10),
    ]
    assert queued_ns_max(waiting, imports) == 200 * MILLISECOND
    assert queued_ns_max(imports[1], imports) == 0
    assert queued_ns_max(call("Encrypt", 6, 7), imports) == 0
