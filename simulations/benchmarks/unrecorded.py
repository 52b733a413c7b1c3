"""Runs the command line with nodes that write no audit records, as the baseline for the cost of auditing.

python -m keycluster.simulations.benchmarks.unrecorded dev --dir DIR --nodes 1
"""

import runpy

from keycluster.node.kms.audit.gate import Gate, Leave, Released
from keycluster.node.kms.audit.record import RequestOrigin


def _pass_out(
    self: Gate, answers: list[object], _origin: RequestOrigin, then: Leave, _request_ids: object = ()
) -> None:
    self.passed += len(answers)
    then(Released(answers))  # type: ignore[arg-type]


if __name__ == "__main__":
    Gate.pass_out = _pass_out  # type: ignore[assignment,method-assign]
    runpy.run_module("keycluster", run_name="__main__")
