"""Reads policy documents from files, or builds them from command-line options."""

import json
import re
import sys
from pathlib import Path
from typing import Any, Final, Literal

from keycluster.cli.common.output import CommandFailed, printable
from keycluster.cli.common.text_files import read_text_file
from keycluster.cluster.wire.arn import Arn
from keycluster.host.text import name_of
lazy from keycluster import KeyClient
lazy from keycluster.cluster.policies import PolicyKind
lazy from keycluster.cluster.schema.iam.services import linked_role_arn
lazy from keycluster.cluster.types import AccountId
lazy from keycluster.console.policy_risks import condition_warnings

POLICY_BYTES_MAX: Final = 131_072  # Allows for a policy of 32 KiB in UTF-16 or with CRLF line endings.
VERSION: Final = "2012-10-17"
WHO: Final = "an ARN, or its resource part, such as user/alice, role/backup or service/objects"
"""The help text for an argument that `whole_arn` expands."""
_OUTSIDE_LATIN_1: Final = re.compile(r"[^\x00-\xff]")


def read_document(path: Path) -> str:
    """Reads a policy file. Raises CommandFailed with the JSON error, which a node's response wouldn't include."""
    text = read_text_file(path, "a policy", bytes_max=POLICY_BYTES_MAX)
    try:
        json.loads(text)
    except json.JSONDecodeError as error:
        raise _at_fault(path, error) from None
    except RecursionError:
        raise CommandFailed(f"{path}: the JSON is nested too deeply") from None
    except ValueError as error:
        raise CommandFailed(f"{path}: {error}") from None
    if found := _OUTSIDE_LATIN_1.search(text):
        raise _at_fault(path, json.JSONDecodeError("A policy may have only Latin-1 characters", text, found.start()))
    return text


def _at_fault(path: Path, error: json.JSONDecodeError) -> CommandFailed:
    """Names the character, because a curly quote or a no-break space from a web page looks like a valid one."""
    character = error.doc[error.pos : error.pos + 1]
    return CommandFailed(f"{path}: {error}{'' if character.isascii() else f': {name_of(character)}'}")


async def warn_of_unknown_keys(client: KeyClient | None, text: str, kind: Literal["KEY", "IDENTITY", "TRUST"]) -> None:
    """Prints a warning for each condition key in a stored policy that no request has.

    `client` is None if the policy is stored in another region.
    """
    for warning in await condition_warnings(client, text, PolicyKind[kind]):
        print(f"warning: {printable(warning)}", file=sys.stderr)


def document(*statements: dict[str, Any]) -> str:
    return json.dumps({"Version": VERSION, "Statement": list(statements)}, indent=2)


def allowing(actions: str, resources: list[str]) -> str:
    """An identity policy that allows these actions, separated by commas."""
    listed = [action.strip() for action in actions.split(",")]
    return document({"Effect": "Allow", "Action": _one_or_all(listed), "Resource": _one_or_all(resources)})


def trusting(principals: list[str]) -> str:
    """Builds a trust policy that lets these users, roles and accounts (given as ARNs) assume a role."""
    return document({"Effect": "Allow", "Principal": {"AWS": _one_or_all(principals)}, "Action": "sts:AssumeRole"})


def trusting_tokens(partition: str, account: str, issuer: str, subject: str) -> str:
    """Builds a trust policy for the identity tokens that `issuer` issues for `subject`."""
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


async def whose_account(client: KeyClient) -> tuple[str, str]:
    """The partition and the account in the caller's ARNs."""
    arn = Arn.of((await client.sts.get_caller_identity()).arn)
    return arn.partition, arn.account


async def whole_arn(client: KeyClient, who: str) -> str:
    """Expands a name such as `user/alice` to an ARN in the caller's account.

    `service/objects` stands for that service's service-linked role.
    """
    if who.startswith("arn:"):
        return who
    partition, account = await whose_account(client)
    if who.startswith("service/"):
        return linked_role_arn(partition, AccountId(account), who.removeprefix("service/"))
    return f"arn:{partition}:iam::{account}:{who}"
