"""`keycluster iam user …` and `iam role …`."""

import argparse
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

from keycluster.cli.common.connection import with_client
from keycluster.cli.common.output import CommandFailed, Output, when
from keycluster.cli.common.policy_documents import read_document, trusting, trusting_tokens, whole_arn, whose_account

if TYPE_CHECKING:
    from keycluster import KeyClient

T = TypeVar("T")

HOUR_S = 3_600


async def all_pages(page: Callable[[str | None], Awaitable[Any]], member: str) -> list[Any]:
    """Collects the field `member` from all pages of an IAM list operation. `page` fetches the page at a marker."""
    found: list[Any] = []
    marker, more = None, True
    while more:
        answer = await page(marker)
        found += getattr(answer, member)
        marker, more = answer.marker, answer.is_truncated
    return found


# Users.


def create_user(options: argparse.Namespace, output: Output) -> None:
    answer = with_client(
        options,
        lambda client: client.iam.create_user(user_name=options.name, path=options.path),
    )
    output.result(answer, lines=[answer.user.arn])


def list_users(options: argparse.Namespace, output: Output) -> None:
    users = with_client(
        options,
        lambda client: all_pages(lambda marker: client.iam.list_users(marker=marker), "users"),
    )
    rows = [[user.user_name, user.arn, when(user.create_date)] for user in users]
    output.table(["USER", "ARN", "CREATED"], rows, value={"Users": users})


def describe_user(options: argparse.Namespace, output: Output) -> None:
    async def act(client: "KeyClient") -> tuple[Any, list[str], list[Any]]:
        user = (await client.iam.get_user(user_name=options.name)).user
        return (
            user,
            await _user_policies(client, options),
            await user_access_keys(client, options.name),
        )

    user, policies, keys = with_client(options, act)
    rows = [
        ["user", user.user_name],
        ["ARN", user.arn],
        ["created", when(user.create_date)],
        ["policies", ", ".join(policies) or "-"],
        *(["access key", f"{key.access_key_id}, {key.status}, {when(key.create_date)}"] for key in keys),
    ]
    output.table(["", ""], rows, value={"User": user, "PolicyNames": policies, "AccessKeyMetadata": keys})


def delete_user(options: argparse.Namespace, output: Output) -> None:
    async def act(client: "KeyClient") -> None:
        iam, name = client.iam, options.name
        if options.all:
            for key in await user_access_keys(client, name):
                await iam.delete_access_key(access_key_id=key.access_key_id, user_name=name)
            for policy in await _user_policies(client, options):
                await iam.delete_user_policy(user_name=name, policy_name=policy)
        await iam.delete_user(user_name=name)

    with_client(options, act)
    output.result({"UserName": options.name}, lines=[f"user {options.name} is deleted"])


async def user_access_keys(client: "KeyClient", name: str | None) -> list[Any]:
    return await all_pages(
        lambda marker: client.iam.list_access_keys(user_name=name, marker=marker),
        "access_key_metadata",
    )


async def _user_policies(client: "KeyClient", options: argparse.Namespace) -> list[str]:
    return await all_pages(
        lambda marker: client.iam.list_user_policies(user_name=options.name, marker=marker),
        "policy_names",
    )


# Roles.


def create_role(options: argparse.Namespace, output: Output) -> None:
    async def act(client: "KeyClient") -> Any:
        return await client.iam.create_role(
            role_name=options.name,
            assume_role_policy_document=await _trust_policy(client, options),
            path=options.path,
            description=options.description,
            max_session_duration=None if options.hours is None else options.hours * HOUR_S,
        )

    answer = with_client(options, act)
    output.result(answer, lines=[answer.role.arn])


def change_trust(options: argparse.Namespace, output: Output) -> None:
    async def act(client: "KeyClient") -> None:
        policy = await _trust_policy(client, options)
        await client.iam.update_assume_role_policy(role_name=options.name, policy_document=policy)

    with_client(options, act)
    output.result({"RoleName": options.name}, lines=[f"role {options.name} has a new trust policy"])


async def _trust_policy(client: "KeyClient", options: argparse.Namespace) -> str:
    """Builds the trust policy from the options. Raises CommandFailed."""
    if (options.issuer is None) is not (options.subject is None):
        raise CommandFailed(
            "--issuer and --subject go together", hint="to trust all tokens of an issuer, use --subject '*'"
        )
    if options.trust_policy is not None:
        return read_document(options.trust_policy)
    if options.issuer is not None:
        return trusting_tokens(*await whose_account(client), options.issuer, options.subject)
    return trusting([await whole_arn(client, who) for who in options.trusts])


def list_roles(options: argparse.Namespace, output: Output) -> None:
    roles = with_client(
        options,
        lambda client: all_pages(lambda marker: client.iam.list_roles(marker=marker), "roles"),
    )
    rows = [[role.role_name, role.arn, role.description or "-"] for role in roles]
    output.table(["ROLE", "ARN", "DESCRIPTION"], rows, value={"Roles": roles})


def describe_role(options: argparse.Namespace, output: Output) -> None:
    async def act(client: "KeyClient") -> tuple[Any, Sequence[str]]:
        role = (await client.iam.get_role(role_name=options.name)).role
        return role, await _role_policies(client, options)

    role, policies = with_client(options, act)
    rows = [
        ["role", role.role_name],
        ["ARN", role.arn],
        ["description", role.description or "-"],
        ["created", when(role.create_date)],
        ["taken for", f"{role.max_session_duration // HOUR_S} h at most"],
        ["policies", ", ".join(policies) or "-"],
        ["trusts", " ".join(role.assume_role_policy_document.split())],
    ]
    output.table(["", ""], rows, value={"Role": role, "PolicyNames": policies})


def delete_role(options: argparse.Namespace, output: Output) -> None:
    async def act(client: "KeyClient") -> None:
        for policy in await _role_policies(client, options) if options.all else ():
            await client.iam.delete_role_policy(role_name=options.name, policy_name=policy)
        await client.iam.delete_role(role_name=options.name)

    with_client(options, act)
    output.result({"RoleName": options.name}, lines=[f"role {options.name} is deleted, and its sessions are revoked"])


async def _role_policies(client: "KeyClient", options: argparse.Namespace) -> list[str]:
    return await all_pages(
        lambda marker: client.iam.list_role_policies(role_name=options.name, marker=marker),
        "policy_names",
    )
