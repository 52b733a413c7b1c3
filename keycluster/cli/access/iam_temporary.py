"""`keycluster iam assume-role` and `iam get-session-token`: the commands that get temporary credentials."""

import argparse
from pathlib import Path
from typing import Any, Final

from keycluster.cli.common.arguments import pair
from keycluster.cli.common.connection import region_command, with_client
from keycluster.cli.common.new_credentials import NewCredentials, add_file_options, hand_over
from keycluster.cli.common.output import Output
from keycluster.cli.common.policy_documents import read_document, whole_arn
from keycluster.cluster.wire.arn import account_of
lazy from keycluster import KeyClient
lazy from keycluster.cluster.wire import sts

MINUTE_S: Final = 60
DESCRIPTION: Final = (
    "Gets temporary credentials with the caller's own permissions, except that they can't call IAM. They are revoked "
    "when the access key that got them is deactivated or deleted."
)


def add_to(group: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    assume = region_command(
        group, "assume-role", "assume a role and get temporary credentials", assume_role, has_secret=True
    )
    assume.add_argument("role", metavar="ROLE", help="the role's ARN, or its name in this account")
    assume.add_argument(
        "--session",
        default="keycluster",
        metavar="NAME",
        help="the session name, which appears in audit records (default: keycluster)",
    )
    assume.add_argument(
        "--minutes", type=int, default=60, metavar="N", help="session duration, 15 to 720 (default: 60)"
    )
    assume.add_argument("--external-id", metavar="ID", help="the external id, if the role's trust policy requires one")
    add_session_options(assume)
    assume.add_argument(
        "--transitive",
        action="append",
        default=[],
        metavar="TAG",
        help="pass the session tag with this key on to the roles that the session assumes (repeatable)",
    )
    add_file_options(assume)
    token = region_command(
        group, "get-session-token", "get temporary credentials for the caller itself", get_session_token,
        description=DESCRIPTION, has_secret=True,
    )  # fmt: skip
    token.add_argument(
        "--minutes",
        type=int,
        default=720,
        metavar="N",
        help="duration, 15 to 2160 (default: 720); an account's root gets at most 60",
    )
    add_file_options(token)


def add_session_options(parser: argparse.ArgumentParser) -> None:
    """Adds the options for a role session's policies and tags."""
    parser.add_argument(
        "--policy", type=Path, metavar="FILE", help="a session policy, which limits the role's permissions"
    )
    parser.add_argument(
        "--policy-arn",
        action="append",
        default=[],
        metavar="POLICY",
        help="a managed policy as a session policy: its ARN, or policy/NAME in this account (repeatable)",
    )
    parser.add_argument(
        "--tag",
        action="append",
        default=[],
        metavar="KEY=VALUE",
        help="a session tag, which policies test with aws:PrincipalTag (repeatable)",
    )


def session_policy(options: argparse.Namespace) -> str | None:
    return None if options.policy is None else read_document(options.policy)


async def policy_arns(client: KeyClient, options: argparse.Namespace) -> list[str]:
    named = (name if name.startswith(("arn:", "policy/")) else f"policy/{name}" for name in options.policy_arn)
    return [await whole_arn(client, name) for name in named]


def assume_role(options: argparse.Namespace, output: Output) -> None:
    policy = session_policy(options)

    async def act(client: KeyClient) -> Any:
        role = options.role if options.role.startswith(("arn:", "role/")) else f"role/{options.role}"
        return await client.sts.assume_role(
            role_arn=await whole_arn(client, role),
            role_session_name=options.session,
            duration_seconds=options.minutes * MINUTE_S,
            external_id=options.external_id,
            policy=policy,
            policy_arns=[sts.PolicyDescriptorType(arn=arn) for arn in await policy_arns(client, options)] or None,
            tags=[sts.Tag(key=key, value=value) for key, value in map(pair, options.tag)] or None,
            transitive_tag_keys=options.transitive or None,
        )

    def create() -> NewCredentials:
        answer = with_client(options, act)
        return _temporary(answer, account=account_of(answer.assumed_role_user.arn))

    hand_over(options, output, create)


def get_session_token(options: argparse.Namespace, output: Output) -> None:
    def create() -> NewCredentials:
        seconds = options.minutes * MINUTE_S
        answer = with_client(options, lambda client: client.sts.get_session_token(duration_seconds=seconds))
        return _temporary(answer)

    hand_over(options, output, create)


def _temporary(answer: sts.AssumeRoleResponse | sts.GetSessionTokenResponse, *, account: str = "") -> NewCredentials:
    given = answer.credentials
    return NewCredentials(
        answer,
        given.access_key_id,
        given.secret_access_key,
        session_token=given.session_token,
        expires=given.expiration,
        account=account,
        revoke=lambda client: client.revoke_role_sessions(access_key_id=given.access_key_id),
        revoke_command=f"iam session revoke {given.access_key_id}",
    )
