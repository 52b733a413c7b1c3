"""AWS managed policies (`arn:aws:iam::aws:policy/…`), reduced to the services that exist here: KMS, IAM and STS.

`apply` evaluates these documents, so they are part of the replicated format. Changing one needs a new region version.
"""

import json
from typing import Final


def _document(effect: str, *actions: str) -> str:
    statement = {"Effect": effect, "Action": actions, "Resource": "*"}
    return json.dumps({"Version": "2012-10-17", "Statement": [statement]})


_DOCUMENTS: Final = {
    "AdministratorAccess": _document("Allow", "*"),
    "AWSDenyAll": _document("Deny", "*"),
    "IAMFullAccess": _document("Allow", "iam:*"),
}
_NOTHING: Final = json.dumps(
    {"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "NotAction": "*", "Resource": "*"}]}
)


def is_aws_policy(arn: str) -> bool:
    return arn.split(":", 5)[2:5] == ["iam", "", "aws"]


def aws_policy_document(arn: str) -> str:
    """Returns the policy's document. That of a policy for other services allows nothing."""
    return _DOCUMENTS.get(arn.partition(":policy/")[2], _NOTHING)
