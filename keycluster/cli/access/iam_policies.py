"""`keycluster iam policy …`: manages the inline policies of users, roles and groups."""

import argparse
from pathlib import Path

from keycluster.cli.access.iam_holders import add_holder_options, holder_of
from keycluster.cli.common.connection import region_command, with_client
from keycluster.cli.common.output import CommandFailed, Output
from keycluster.cli.common.policy_documents import allowing, read_document, warn_of_unknown_keys
lazy from keycluster import KeyClient


def add_to(policies: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    put = region_command(
        policies,
        "put",
        "add a policy to a user, role or group, or replace it",
        put_policy,
        destructive=True,
        examples=["use-app --user alice --allow kms:Encrypt,kms:Decrypt --on alias/app"],
    )
    show = region_command(policies, "show", "print a policy", show_policy)
    delete = region_command(
        policies, "delete", "delete a policy from a user, role or group", delete_policy, destructive=True
    )
    listed = region_command(policies, "list", "list the inline policies of a user, role or group", list_policies)
    for parser in (put, show, delete):
        parser.add_argument("name", metavar="NAME", help="the policy name")
    add_document_options(put)
    for parser in (put, show, delete, listed):
        add_holder_options(parser, "the {} that the policy belongs to")


def add_document_options(parser: argparse.ArgumentParser) -> None:
    what = parser.add_mutually_exclusive_group(required=True)
    what.add_argument("--document", type=Path, metavar="FILE", help="the policy document, in JSON")
    what.add_argument(
        "--allow",
        metavar="ACTION[,ACTION]",
        help="allow these actions on the keys in --on, such as kms:Encrypt,kms:Decrypt",
    )
    parser.add_argument(
        "--on", action="append", metavar="KEY", help="key id, ARN or alias, or * for all resources (repeatable)"
    )


async def document_of(client: KeyClient, options: argparse.Namespace) -> str:
    """Returns the identity policy that the options of `add_document_options` give. Raises CommandFailed."""
    if (options.allow is None) is not (options.on is None):
        raise CommandFailed("--allow and --on go together", hint="--on '*' means every key")
    if options.document is not None:
        return read_document(options.document)
    return allowing(options.allow, [await _resource(client, key) for key in options.on])


async def _resource(client: KeyClient, key: str) -> str:
    """Resolves a key to the ARN for a policy's Resource. An alias ARN there would not match operations on the key."""
    if key == "*" or (key.startswith("arn:") and ":alias/" not in key):
        return key
    return (await client.describe_key(key_id=key)).key_metadata.arn or key


def put_policy(options: argparse.Namespace, output: Output) -> None:
    holder = holder_of(options)

    async def act(client: KeyClient) -> str:
        text = await document_of(client, options)
        await holder.call(client, "put_{}_policy", policy_name=options.name, policy_document=text)
        await warn_of_unknown_keys(client, text, "IDENTITY")
        return text

    text = with_client(options, act)
    output.result({"PolicyName": options.name, "PolicyDocument": text}, lines=[f"{holder} has policy {options.name}"])


def show_policy(options: argparse.Namespace, output: Output) -> None:
    holder = holder_of(options)
    answer = with_client(options, lambda client: holder.call(client, "get_{}_policy", policy_name=options.name))
    output.result(answer, lines=[answer.policy_document])


def list_policies(options: argparse.Namespace, output: Output) -> None:
    names = with_client(options, holder_of(options).inline_policies)
    output.result({"PolicyNames": names}, lines=names)


def delete_policy(options: argparse.Namespace, output: Output) -> None:
    holder = holder_of(options)
    with_client(options, lambda client: holder.call(client, "delete_{}_policy", policy_name=options.name))
    output.result({"PolicyName": options.name}, lines=[f"deleted policy {options.name} from {holder}"])
