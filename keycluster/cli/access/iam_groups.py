"""`keycluster iam group …`: manages groups, whose policies apply to all their users."""

import argparse
from typing import Any

from keycluster.cli.access.iam_holders import Holder, OptionalLists, all_pages, departure
from keycluster.cli.common.completeness import bulk_change
from keycluster.cli.common.connection import region_command, with_client
from keycluster.cli.common.output import CommandFailed, Output, when
from keycluster.reports.bulk_change import Step
lazy from keycluster import KeyClient


def add_to(groups: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    create = region_command(groups, "create", "create a group without users or permissions", _create)
    region_command(groups, "list", "list the account's groups", _list)
    describe = region_command(groups, "describe", "show a group with its users and policies", _describe)
    update = region_command(groups, "update", "change a group's name or path", _update)
    add = region_command(groups, "add", "add a user to a group", _add)
    remove = region_command(groups, "remove", "remove a user from a group", _remove, destructive=True)
    delete = region_command(groups, "delete", "delete a group", _delete, destructive=True)
    for parser in (create, describe, update, add, remove, delete):
        parser.add_argument("name", metavar="NAME", help="the group name")
    update.add_argument("--name", dest="new_name", metavar="NEW", help="the new name")
    for parser in (create, update):
        parser.add_argument("--path", metavar="/PATH/", help="the path in the group's ARN")
    for parser in (add, remove):
        parser.add_argument("--user", required=True, metavar="NAME", help="the user")
    delete.add_argument("--all", action="store_true", help="also remove the group's users and policies")


def _create(options: argparse.Namespace, output: Output) -> None:
    answer = with_client(options, lambda client: client.iam.create_group(group_name=options.name, path=options.path))
    output.result(answer, lines=[answer.group.arn])


def _list(options: argparse.Namespace, output: Output) -> None:
    groups = with_client(options, lambda client: all_pages(client.paginate(client.iam.list_groups), "groups"))
    rows = [[group.group_name, group.arn, when(group.create_date)] for group in groups]
    output.table(["GROUP", "ARN", "CREATED"], rows, value={"Groups": groups})


def _describe(options: argparse.Namespace, output: Output) -> None:
    holder, lists = Holder("group", options.name), OptionalLists()

    async def act(client: KeyClient) -> tuple[Any, list[Any], list[str], list[Any]]:
        return (
            (await client.iam.get_group(group_name=options.name, max_items=1)).group,
            await _users(client, options.name),
            await lists.read("PolicyNames", holder.inline_policies(client)),
            await lists.read("AttachedPolicies", holder.attached_policies(client)),
        )

    group, users, inline, attached = with_client(options, act)
    rows = [
        ["group", group.group_name],
        ["ARN", group.arn],
        ["created", when(group.create_date)],
        *lists.rows("users", "Users", [user.user_name for user in users]),
        *lists.rows("policies", "PolicyNames", inline),
        *lists.rows("managed policies", "AttachedPolicies", [policy.policy_arn for policy in attached]),
    ]
    value = {"Group": group, "Users": users, "PolicyNames": inline, "AttachedPolicies": attached}
    lists.report(output, ["", ""], rows, value)


async def _users(client: KeyClient, name: str) -> list[Any]:
    return await all_pages(client.paginate(client.iam.get_group, group_name=name), "users")


def _update(options: argparse.Namespace, output: Output) -> None:
    if options.new_name is None and options.path is None:
        raise CommandFailed("nothing to change: give --name or --path", status=2)
    with_client(
        options,
        lambda client: client.iam.update_group(
            group_name=options.name, new_group_name=options.new_name, new_path=options.path
        ),
    )
    name = options.new_name or options.name
    output.result({"GroupName": name}, lines=[f"group {name} is updated"])


def _add(options: argparse.Namespace, output: Output) -> None:
    with_client(options, lambda client: client.iam.add_user_to_group(group_name=options.name, user_name=options.user))
    value = {"GroupName": options.name, "UserName": options.user}
    output.result(value, lines=[f"user {options.user} is in group {options.name}"])


def _remove(options: argparse.Namespace, output: Output) -> None:
    with_client(
        options, lambda client: client.iam.remove_user_from_group(group_name=options.name, user_name=options.user)
    )
    value = {"GroupName": options.name, "UserName": options.user}
    output.result(value, lines=[f"user {options.user} is not in group {options.name}"])


def _delete(options: argparse.Namespace, output: Output) -> None:
    async def act(client: KeyClient) -> None:
        group, steps = Holder("group", options.name), list[Step]()
        if options.all:
            # Users go first, so that none keeps an Allow of the group after a Deny has been removed.
            steps += (departure(client, user.user_name, group.name) for user in await _users(client, group.name))
            steps += await group.policy_removals(client)
        await change.run([*steps, group.deletion(client)])

    with bulk_change() as change:
        with_client(options, act)
    output.result({"GroupName": options.name}, lines=[f"group {options.name} is deleted"])
