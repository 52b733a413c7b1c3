"""`keycluster iam user …` and `iam role …`."""

import argparse
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final

from keycluster.cli.access.iam_holders import POLICY, Holder, OptionalLists, all_pages, departure, with_policy
from keycluster.cli.access.iam_tags import add_tag_commands, add_tag_option, tag_lines, tags_of
from keycluster.cli.common.completeness import bulk_change
from keycluster.cli.common.connection import region_command, with_client
from keycluster.cli.common.output import CommandFailed, Output, when
from keycluster.cli.common.policy_documents import (
    WHO,
    read_document,
    trusting,
    trusting_tokens,
    warn_of_unknown_keys,
    whole_arn,
    whose_account,
)
from keycluster.reports.bulk_change import Step, step
lazy from keycluster import KeyClient
lazy from keycluster.client.errors import DeleteConflictException

HOUR_S = 3_600
ROLE_DESCRIPTION: Final = (
    "A role has permissions that other principals assume temporarily. Specify who may assume it with --trusts, with "
    "--issuer and --subject, or with --trust-policy."
)


# Users.


def add_users(users: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    create = region_command(users, "create", "create a user without permissions", create_user, examples=["alice"])
    region_command(users, "list", "list the account's users", list_users)
    describe = region_command(users, "describe", "show a user with its policies, groups and access keys", describe_user)
    update = region_command(users, "update", "change a user's name, path or permissions boundary", update_user)
    add_tag_commands(users, "user", partial(_call_tagging, "user"))
    delete = region_command(users, "delete", "delete a user", delete_user, destructive=True)
    for parser in (create, describe, update, delete):
        parser.add_argument("name", metavar="NAME", help="the user name")
    update.add_argument("--name", dest="new_name", metavar="NEW", help="the new name; access keys stay valid")
    for parser in (create, update):
        parser.add_argument(
            "--path", metavar="/PATH/", help="the path in the user's ARN, which lets policies match sets of users"
        )
    _add_boundary_options(create, update)
    add_tag_option(create)
    delete.add_argument(
        "--all", action="store_true", help="also delete its access keys, and remove its policies and groups"
    )


def create_user(options: argparse.Namespace, output: Output) -> None:
    tags = tags_of(options.tag)

    async def act(client: KeyClient, boundary: str | None) -> Any:
        return await client.iam.create_user(
            user_name=options.name, path=options.path, permissions_boundary=boundary, tags=tags
        )

    answer = with_client(options, lambda client: _with_boundary(client, options, partial(act, client)))
    output.result(answer, lines=[answer.user.arn])


def list_users(options: argparse.Namespace, output: Output) -> None:
    users = with_client(
        options,
        lambda client: all_pages(client.paginate(client.iam.list_users), "users"),
    )
    rows = [[user.user_name, user.arn, when(user.create_date)] for user in users]
    output.table(["USER", "ARN", "CREATED"], rows, value={"Users": users})


def describe_user(options: argparse.Namespace, output: Output) -> None:
    holder, lists = Holder("user", options.name), OptionalLists()

    async def act(client: KeyClient) -> dict[str, Any]:
        return {
            "User": (await client.iam.get_user(user_name=options.name)).user,
            "PolicyNames": await holder.inline_policies(client),
            "AttachedPolicies": await lists.read("AttachedPolicies", holder.attached_policies(client)),
            "Groups": await lists.read("Groups", _groups(client, options.name)),
            "AccessKeyMetadata": await user_access_keys(client, options.name),
        }

    found = with_client(options, act)
    user, keys = found["User"], found["AccessKeyMetadata"]
    rows = [
        ["user", user.user_name],
        ["ARN", user.arn],
        ["created", when(user.create_date)],
        *_permission_rows(user, found, lists),
        *lists.rows("groups", "Groups", [group.group_name for group in found["Groups"]]),
        *(["access key", f"{key.access_key_id}, {key.status}, {when(key.create_date)}"] for key in keys),
    ]
    lists.report(output, ["", ""], rows, found)


def update_user(options: argparse.Namespace, output: Output) -> None:
    moves = options.new_name is not None or options.path is not None
    if not (moves or options.boundary is not None or options.no_boundary):
        raise CommandFailed("nothing to change: give --name, --path, --boundary or --no-boundary", status=2)

    async def act(client: KeyClient) -> None:
        await _update_boundary(client, Holder("user", options.name), options)
        if moves:
            await client.iam.update_user(user_name=options.name, new_user_name=options.new_name, new_path=options.path)

    with_client(options, act)
    name = options.new_name or options.name
    output.result({"UserName": name}, lines=[f"user {name} is updated"])


def delete_user(options: argparse.Namespace, output: Output) -> None:
    async def act(client: KeyClient) -> None:
        user, delete_key, steps = Holder("user", options.name), client.iam.delete_access_key, list[Step]()
        if options.all:
            # Access keys go first, so that the user can't use an Allow after a Deny has been removed.
            for key in (each.access_key_id for each in await user_access_keys(client, user.name)):
                steps.append(step(f"delete access key {key}", delete_key, access_key_id=key, user_name=user.name))
            groups = await OptionalLists().read("Groups", _groups(client, user.name))
            steps += (departure(client, user.name, group.group_name) for group in groups)
            steps += await user.policy_removals(client)
        await change.run([*steps, user.deletion(client)])

    with bulk_change() as change:
        with_client(options, act)
    output.result({"UserName": options.name}, lines=[f"user {options.name} is deleted"])


async def user_access_keys(client: KeyClient, name: str | None) -> list[Any]:
    return await all_pages(
        client.paginate(client.iam.list_access_keys, user_name=name),
        "access_key_metadata",
    )


async def _groups(client: KeyClient, name: str) -> list[Any]:
    return await all_pages(client.paginate(client.iam.list_groups_for_user, user_name=name), "groups")


# Roles.


def add_roles(roles: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    create = region_command(
        roles,
        "create",
        "create a role without permissions",
        create_role,
        description=f"Creates a role. {ROLE_DESCRIPTION}",
    )
    region_command(roles, "list", "list the account's roles", list_roles)
    describe = region_command(roles, "describe", "show a role with its policies", describe_role)
    trust = region_command(
        roles,
        "trust",
        "replace a role's trust policy",
        change_trust,
        description=f"Replaces a role's trust policy. {ROLE_DESCRIPTION}",
        destructive=True,
    )
    update = region_command(
        roles, "update", "change a role's description, session duration or permissions boundary", update_role
    )
    add_tag_commands(roles, "role", partial(_call_tagging, "role"))
    delete = region_command(roles, "delete", "delete a role and revoke its sessions", delete_role, destructive=True)
    for parser in (create, describe, trust, update, delete):
        parser.add_argument("name", metavar="NAME", help="the role name")
    create.add_argument("--path", metavar="/PATH/", help="the path in the role's ARN")
    for parser, default in ((create, " (default: 1)"), (update, "")):
        parser.add_argument("--description", help="a description of the role")
        parser.add_argument("--hours", type=int, metavar="N", help=f"maximum session duration, 1 to 12{default}")
    for parser in (create, trust):
        _add_trust_options(parser)
    _add_boundary_options(create, update)
    add_tag_option(create)
    delete.add_argument("--all", action="store_true", help="also remove the role's inline and managed policies")


def _add_trust_options(parser: argparse.ArgumentParser) -> None:
    whom = parser.add_mutually_exclusive_group(required=True)
    whom.add_argument("--trust-policy", type=Path, metavar="FILE", help="the trust policy, in JSON")
    whom.add_argument(
        "--trusts",
        action="append",
        metavar="WHO",
        help=f"trust this principal (repeatable): {WHO}. root trusts every principal in the account whose own policy "
        "allows assuming the role",
    )
    whom.add_argument("--issuer", metavar="URL", help="trust this issuer's identity tokens for --subject")
    parser.add_argument(
        "--subject",
        metavar="SUB",
        help="the token's subject, such as system:serviceaccount:NAMESPACE:NAME; * matches any characters",
    )


def create_role(options: argparse.Namespace, output: Output) -> None:
    tags = tags_of(options.tag)

    async def act(client: KeyClient) -> Any:
        policy = await trust_policy_of(client, options)

        async def create(boundary: str | None) -> Any:
            return await client.iam.create_role(
                role_name=options.name,
                assume_role_policy_document=policy,
                path=options.path,
                description=options.description,
                max_session_duration=_session_seconds(options),
                permissions_boundary=boundary,
                tags=tags,
            )

        answer = await _with_boundary(client, options, create)
        await warn_of_unknown_keys(client, policy, "TRUST")
        return answer

    answer = with_client(options, act)
    output.result(answer, lines=[answer.role.arn])


def change_trust(options: argparse.Namespace, output: Output) -> None:
    async def act(client: KeyClient) -> None:
        policy = await trust_policy_of(client, options)
        await client.iam.update_assume_role_policy(role_name=options.name, policy_document=policy)
        await warn_of_unknown_keys(client, policy, "TRUST")

    with_client(options, act)
    output.result({"RoleName": options.name}, lines=[f"role {options.name} has a new trust policy"])


async def trust_policy_of(client: KeyClient, options: argparse.Namespace) -> str:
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


def _session_seconds(options: argparse.Namespace) -> int | None:
    return None if options.hours is None else options.hours * HOUR_S


def list_roles(options: argparse.Namespace, output: Output) -> None:
    roles = with_client(
        options,
        lambda client: all_pages(client.paginate(client.iam.list_roles), "roles"),
    )
    rows = [[role.role_name, role.arn, role.description or "-"] for role in roles]
    output.table(["ROLE", "ARN", "DESCRIPTION"], rows, value={"Roles": roles})


def describe_role(options: argparse.Namespace, output: Output) -> None:
    holder, lists = Holder("role", options.name), OptionalLists()

    async def act(client: KeyClient) -> dict[str, Any]:
        return {
            "Role": (await client.iam.get_role(role_name=options.name)).role,
            "PolicyNames": await holder.inline_policies(client),
            "AttachedPolicies": await lists.read("AttachedPolicies", holder.attached_policies(client)),
        }

    found = with_client(options, act)
    role = found["Role"]
    rows = [
        ["role", role.role_name],
        ["ARN", role.arn],
        ["description", role.description or "-"],
        ["created", when(role.create_date)],
        ["sessions", f"{role.max_session_duration // HOUR_S} h at most"],
        *_permission_rows(role, found, lists),
        ["trusts", " ".join(role.assume_role_policy_document.split())],
    ]
    lists.report(output, ["", ""], rows, found)


def update_role(options: argparse.Namespace, output: Output) -> None:
    changes = options.description is not None or options.hours is not None
    if not (changes or options.boundary is not None or options.no_boundary):
        raise CommandFailed("nothing to change: give --description, --hours, --boundary or --no-boundary", status=2)

    async def act(client: KeyClient) -> None:
        if changes:
            await client.iam.update_role(
                role_name=options.name, description=options.description, max_session_duration=_session_seconds(options)
            )
        await _update_boundary(client, Holder("role", options.name), options)

    with_client(options, act)
    output.result({"RoleName": options.name}, lines=[f"role {options.name} is updated"])


def delete_role(options: argparse.Namespace, output: Output) -> None:
    async def act(client: KeyClient) -> None:
        role, remove = Holder("role", options.name), client.iam.remove_role_from_instance_profile
        await change.run(await role.policy_removals(client) if options.all else [], then=f"delete {role}")
        try:
            await change.run([role.deletion(client)])
        except DeleteConflictException:  # Only a role that is in an instance profile needs the further permissions.
            if not options.all:
                raise
            pages = client.paginate(client.iam.list_instance_profiles_for_role, role_name=role.name)
            steps = [
                step(f"remove {role} from profile {name}", remove, instance_profile_name=name, role_name=role.name)
                for name in (each.instance_profile_name for each in await all_pages(pages, "instance_profiles"))
            ]
            await change.run([*steps, role.deletion(client)])

    with bulk_change() as change:
        with_client(options, act)
    output.result({"RoleName": options.name}, lines=[f"role {options.name} is deleted, and its sessions are revoked"])


# Parts that users and roles share.


def _add_boundary_options(create: argparse.ArgumentParser, update: argparse.ArgumentParser) -> None:
    either = update.add_mutually_exclusive_group()
    for parser in (create, either):
        parser.add_argument(
            "--boundary", metavar="POLICY", help=f"the permissions boundary, which limits its policies: {POLICY}"
        )
    either.add_argument("--no-boundary", action="store_true", help="remove the permissions boundary")


async def _with_boundary[T](
    client: KeyClient, options: argparse.Namespace, act: Callable[[str | None], Awaitable[T]]
) -> T:
    return await (act(None) if options.boundary is None else with_policy(client, options.boundary, act))


async def _update_boundary(client: KeyClient, holder: Holder, options: argparse.Namespace) -> None:
    if options.no_boundary:
        await holder.call(client, "delete_{}_permissions_boundary")
    elif options.boundary is not None:
        method = "put_{}_permissions_boundary"
        await with_policy(client, options.boundary, lambda arn: holder.call(client, method, permissions_boundary=arn))


async def _call_tagging(kind: str, client: KeyClient, name: str, verb: str, arguments: dict[str, Any]) -> None:
    await Holder(kind, name).call(client, verb + "_{}", **arguments)


def _permission_rows(identity: Any, found: dict[str, Any], lists: OptionalLists) -> Iterator[list[str]]:
    boundary = identity.permissions_boundary
    yield from lists.rows("tags", "Tags", tag_lines(identity.tags))
    yield ["policies", ", ".join(found["PolicyNames"]) or "-"]
    attached = [policy.policy_arn for policy in found["AttachedPolicies"]]
    yield from lists.rows("managed policies", "AttachedPolicies", attached)
    yield ["boundary", "-" if boundary is None else boundary.permissions_boundary_arn]
