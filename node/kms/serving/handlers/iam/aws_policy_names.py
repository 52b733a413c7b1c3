"""The names of the AWS managed policies, so that a misspelt one is rejected as it is in AWS.

Only the node that receives a request checks the name. The list is therefore no part of the replicated format, and any
release can update it (`tools/aws_policy_names.py`).
"""

from bisect import bisect_left, bisect_right

from keycluster.cluster.schema.iam.aws_policies import is_aws_policy
from keycluster.cluster.state_machine.iam.targets import policy_not_found
from keycluster.node.kms.serving.handlers.iam.aws_policy_list import PATHS


def aws_policy_paths(*, after: str, limit: int) -> list[str]:
    start = bisect_right(PATHS, after)
    return PATHS[start : start + limit]


def check_known(arn: str | None) -> None:
    """Raises NoSuchEntityException for an unknown AWS managed policy. Any other value passes."""
    if arn is not None and is_aws_policy(arn):
        path = arn.partition(":policy/")[2]
        place = bisect_left(PATHS, path)
        if PATHS[place : place + 1] != [path]:
            raise policy_not_found(arn)
