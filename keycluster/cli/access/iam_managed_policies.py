"""`keycluster iam managed-policy …`: manages policies that several users, roles and groups can share."""

import argparse
from collections.abc import Awaitable, Callable
from typing import Any, Final

from keycluster.cli.access.iam_holders import (
    KINDS,
    POLICY,
    Holder,
    OptionalLists,
    add_holder_options,
    all_pages,
    holder_of,
    warn_if_empty,
    with_policy,
)
from keycluster.cli.access.iam_policies import add_document_options, document_of
from keycluster.cli.access.iam_tags import add_tag_commands, add_tag_option, tag_lines, tags_of
from keycluster.cli.common.completeness import bulk_change
from keycluster.cli.common.connection import region_command, with_client
from keycluster.cli.common.output import CommandFailed, Output, when
from keycluster.cli.common.policy_documents import warn_of_unknown_keys
from keycluster.reports.bulk_change import Step, step
lazy from keycluster import KeyClient

UPDATE_DESCRIPTION: Final = (
    "Adds a version to a managed policy and puts it into effect. A policy keeps up to five versions, and `set-default` "
    "returns to an earlier one."
)
ATTACHED, BOUNDARY = "PermissionsPolicy", "PermissionsBoundary"


def add_to(policies: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    create = region_command(policies, "create", "create a managed policy", _create)
    create.add_argument("name", metavar="NAME", help="the policy name")
    create.add_argument("--path", metavar="/PATH/", help="the path in the policy's ARN")
    create.add_argument("--description", help="a description of the policy, which can't be changed later")
    add_tag_option(create)
    listed = region_command(policies, "list", "list the account's managed policies", _list)
    listed.add_argument("--aws", action="store_true", help="list AWS's managed policies instead")
    describe = region_command(policies, "describe", "show a policy with its versions and holders", _describe)
    show = region_command(policies, "show", "print a policy's document", _show)
    update = region_command(
        policies, "update", "replace a policy's document", _update, description=UPDATE_DESCRIPTION, destructive=True
    )
    set_default = region_command(
        policies, "set-default", "put another version into effect", _set_default, destructive=True
    )
    attach = region_command(policies, "attach", "attach a policy to a user, role or group", _attach)
    detach = region_command(policies, "detach", "detach a policy from a user, role or group", _detach, destructive=True)
    add_tag_commands(policies, "policy", _call_tagging)
    delete = region_command(policies, "delete", "delete a policy, or one of its versions", _delete, destructive=True)
    for parser in (describe, show, update, set_default, attach, detach, delete):
        parser.add_argument("name", metavar="POLICY", help=POLICY)
    for parser in (create, update):
        add_document_options(parser)
    show.add_argument("--version", metavar="VERSION", help="the version, such as v2 (default: the one in effect)")
    set_default.add_argument("version", metavar="VERSION", help="the version, such as v2")
    for parser in (attach, detach):
        add_holder_options(parser, "the {}")
    what = delete.add_mutually_exclusive_group()
    what.add_argument("--version", metavar="VERSION", help="delete only this version, which must not be in effect")
    what.add_argument("--all", action="store_true", help="also detach the policy everywhere, and delete its versions")


def _on_policy[T](options: argparse.Namespace, act: Callable[[KeyClient, str], Awaitable[T]]) -> tuple[T, str]:
    """Runs `act` with a client and the policy's ARN. Returns its result, and the ARN."""

    async def with_arn(client: KeyClient) -> tuple[T, str]:
        async def run(arn: str) -> tuple[T, str]:
            return await act(client, arn), arn

        return await with_policy(client, options.name, run)

    return with_client(options, with_arn)


async def _call_tagging(client: KeyClient, name: str, verb: str, arguments: dict[str, Any]) -> None:
    await with_policy(client, name, lambda arn: getattr(client.iam, f"{verb}_policy")(policy_arn=arn, **arguments))


def _create(options: argparse.Namespace, output: Output) -> None:
    tags = tags_of(options.tag)

    async def act(client: KeyClient) -> Any:
        text = await document_of(client, options)
        answer = await client.iam.create_policy(
            policy_name=options.name,
            policy_document=text,
            path=options.path,
            description=options.description,
            tags=tags,
        )
        await warn_of_unknown_keys(client, text, "IDENTITY")
        return answer

    answer = with_client(options, act)
    output.result(answer, lines=[answer.policy.arn])


def _list(options: argparse.Namespace, output: Output) -> None:
    scope = "AWS" if options.aws else "Local"
    policies = with_client(
        options,
        lambda client: all_pages(client.paginate(client.iam.list_policies, scope=scope), "policies"),
    )
    rows = [[one.policy_name, one.arn, one.default_version_id, str(one.attachment_count)] for one in policies]
    output.table(["POLICY", "ARN", "VERSION", "ATTACHED"], rows, value={"Policies": policies})


def _describe(options: argparse.Namespace, output: Output) -> None:
    lists = OptionalLists()

    async def act(client: KeyClient, arn: str) -> tuple[Any, list[Any], list[Holder], list[Holder]]:
        return (
            (await client.iam.get_policy(policy_arn=arn)).policy,
            await lists.read("Versions", _versions(client, arn)),
            await lists.read("AttachedTo", _holders(client, arn, ATTACHED)),
            await lists.read("BoundaryOf", _holders(client, arn, BOUNDARY)),
        )

    (policy, versions, attached, bounded), _ = _on_policy(options, act)
    shown = [f"{v.version_id}, {when(v.create_date)}{', in effect' if v.is_default_version else ''}" for v in versions]
    rows = [
        ["policy", policy.policy_name],
        ["ARN", policy.arn],
        ["description", policy.description or "-"],
        *lists.rows("tags", "Tags", tag_lines(policy.tags)),
        *lists.rows("versions", "Versions", shown),
        *lists.rows("attached to", "AttachedTo", list(map(str, attached))),
        *lists.rows("boundary of", "BoundaryOf", list(map(str, bounded))),
    ]
    holders = {
        name: [{f"{holder.kind.title()}Name": holder.name} for holder in found]
        for name, found in (("AttachedTo", attached), ("BoundaryOf", bounded))
    }
    lists.report(output, ["", ""], rows, {"Policy": policy, "Versions": versions, **holders})


async def _versions(client: KeyClient, arn: str) -> list[Any]:
    return await all_pages(client.paginate(client.iam.list_policy_versions, policy_arn=arn), "versions")


async def _holders(client: KeyClient, arn: str, usage: str) -> list[Holder]:
    holders: list[Holder] = []
    async for page in client.paginate(client.iam.list_entities_for_policy, policy_arn=arn, policy_usage_filter=usage):
        for kind in KINDS:
            holders += (Holder(kind, getattr(one, f"{kind}_name")) for one in getattr(page, f"policy_{kind}s"))
    return holders


def _show(options: argparse.Namespace, output: Output) -> None:
    async def act(client: KeyClient, arn: str) -> Any:
        version = options.version or (await client.iam.get_policy(policy_arn=arn)).policy.default_version_id
        return await client.iam.get_policy_version(policy_arn=arn, version_id=version)

    answer, _ = _on_policy(options, act)
    output.result(answer, lines=[answer.policy_version.document or ""])


def _update(options: argparse.Namespace, output: Output) -> None:
    async def act(client: KeyClient) -> Any:
        text = await document_of(client, options)  # Once only: the file may be a pipe.

        async def add_version(arn: str) -> Any:
            return await client.iam.create_policy_version(policy_arn=arn, policy_document=text, set_as_default=True)

        answer = await with_policy(client, options.name, add_version)
        await warn_of_unknown_keys(client, text, "IDENTITY")
        return answer

    answer = with_client(options, act)
    output.result(answer, lines=[f"{answer.policy_version.version_id} of policy {options.name} is in effect"])


def _set_default(options: argparse.Namespace, output: Output) -> None:
    _, arn = _on_policy(
        options, lambda client, arn: client.iam.set_default_policy_version(policy_arn=arn, version_id=options.version)
    )
    value = {"PolicyArn": arn, "VersionId": options.version}
    output.result(value, lines=[f"{options.version} of policy {options.name} is in effect"])


def _attach(options: argparse.Namespace, output: Output) -> None:
    holder = holder_of(options)
    _, arn = _on_policy(options, lambda client, arn: holder.call(client, "attach_{}_policy", policy_arn=arn))
    warn_if_empty(arn)
    output.result({"PolicyArn": arn}, lines=[f"policy {options.name} is attached to {holder}"])


def _detach(options: argparse.Namespace, output: Output) -> None:
    holder = holder_of(options)
    _, arn = _on_policy(options, lambda client, arn: holder.call(client, "detach_{}_policy", policy_arn=arn))
    output.result({"PolicyArn": arn}, lines=[f"policy {options.name} is detached from {holder}"])


def _delete(options: argparse.Namespace, output: Output) -> None:
    if options.version is not None:
        _, arn = _on_policy(
            options, lambda client, arn: client.iam.delete_policy_version(policy_arn=arn, version_id=options.version)
        )
        value = {"PolicyArn": arn, "VersionId": options.version}
        output.result(value, lines=[f"{options.version} of policy {options.name} is deleted"])
        return

    async def act(client: KeyClient, arn: str) -> None:
        is_freed = options.all and ":iam::aws:" not in arn  # Deleting one of AWS's fails, so it must stay attached.
        steps = await _freeing(client, arn) if is_freed else []
        await change.run([*steps, step(f"delete {arn}", client.iam.delete_policy, policy_arn=arn)])

    with bulk_change() as change:
        _, arn = _on_policy(options, act)
    output.result({"PolicyArn": arn}, lines=[f"policy {options.name} is deleted"])


async def _freeing(client: KeyClient, arn: str) -> list[Step]:
    """Returns the steps that detach a policy and delete its other versions. Raises CommandFailed for a boundary."""
    if bounded := await _holders(client, arn, BOUNDARY):
        first = bounded[0]
        raise CommandFailed(
            f"the policy is the permissions boundary of {first}, which could do more without it",
            code="DeleteConflictException",
            hint=f"`keycluster iam {first.kind} update {first.name} --no-boundary` removes the boundary",
        )
    others = [version.version_id for version in await _versions(client, arn) if not version.is_default_version]
    delete = client.iam.delete_policy_version
    return [
        *(holder.detachment(client, arn) for holder in await _holders(client, arn, ATTACHED)),
        *(step(f"delete version {one} of {arn}", delete, policy_arn=arn, version_id=one) for one in others),
    ]
