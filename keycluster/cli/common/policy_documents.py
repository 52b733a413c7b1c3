"""Policy documents: read from the user's files, or written for what the command line says."""

import json
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from keycluster.cli.common.output import CommandFailed
from keycluster.cli.common.text_files import read_text_file

if TYPE_CHECKING:
    from keycluster import KeyClient

POLICY_BYTES_MAX: Final = 131_072  # 32 KiB at most, in UTF-16 or with line ends.
VERSION: Final = "2012-10-17"


def read_document(path: Path) -> str:
    """The text of a JSON file. Raises CommandFailed for any other: a node would only say that it is malformed."""
    text = read_text_file(path, "a policy", bytes_max=POLICY_BYTES_MAX)
    try:
        json.loads(text)
    except (ValueError, RecursionError) as error:
        raise CommandFailed(f"{path}: {error}") from None
    return text


def document(*statements: dict[str, Any]) -> str:
    return json.dumps({"Version": VERSION, "Statement": list(statements)}, indent=2)


def allowing(actions: str, resources: list[str]) -> str:
    """An identity policy that allows these actions, separated by commas."""
    listed = [action.strip() for action in actions.split(",")]
    return document({"Effect": "Allow", "Action": _one_or_all(listed), "Resource": _one_or_all(resources)})


def trusting(principals: list[str]) -> str:
    """The trust policy for users, roles and accounts, by ARN."""
    return document({"Effect": "Allow", "Principal": {"AWS": _one_or_all(principals)}, "Action": "sts:AssumeRole"})


def trusting_tokens(partition: str, account: str, issuer: str, subject: str) -> str:
    """The trust policy for whoever has an identity token of `issuer` for `subject`."""
    name = issuer.removeprefix("https://")
    operator = "StringLike" if "*" in subject or "?" in subject else "StringEquals"
    return document(
        {
            "Effect": "Allow",
            "Principal": {"Federated": f"arn:{partition}:iam::{account}:oidc-provider/{name}"},
            "Action": "sts:AssumeRoleWithWebIdentity",
            "Condition": {operator: {f"{name}:sub": subject}},
        }
    )


def _one_or_all(values: list[str]) -> Any:
    return values[0] if len(values) == 1 else values


async def whose_account(client: "KeyClient") -> tuple[str, str]:
    """The partition and the account in the caller's ARNs."""
    arn = (await client.sts.get_caller_identity()).arn.split(":")
    return arn[1], arn[4]


async def whole_arn(client: "KeyClient", who: str) -> str:
    """The ARN of a user, role or account that may be given by its end: `user/alice`. `service/objects` is the role that
    the service has in the caller's account."""
    if who.startswith("arn:"):
        return who
    partition, account = await whose_account(client)
    if who.startswith("service/"):
        from keycluster.cluster.schema.services import linked_role_arn
        from keycluster.cluster.types import AccountId

        return linked_role_arn(partition, AccountId(account), who.removeprefix("service/"))
    return f"arn:{partition}:iam::{account}:{who}"
