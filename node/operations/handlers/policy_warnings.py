"""Warnings of `keycluster status` about policies that an older release stored."""

from typing import Final

from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.state_machine.row_charges import costly_policies

NAMED_MAX: Final = 50


def policy_warnings(state: StateReader) -> tuple[str, ...]:
    """Returns a warning for each key, user or role whose policies may take more evaluation steps than a request is
    allowed."""
    arns = costly_policies(state, limit=NAMED_MAX + 1)
    warnings = [
        f"a policy of {arn} is over the step budget, so requests may be denied: its owner should simplify it"
        for arn in arns[:NAMED_MAX]
    ]
    if len(arns) > NAMED_MAX:
        warnings.append("more policies are over the step budget: they will be listed once those above are fixed")
    return tuple(warnings)
