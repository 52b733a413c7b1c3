"""`keycluster iam policy …`: manages the inline policies of users and roles."""

import argparse
from typing import TYPE_CHECKING, Any

from keycluster.cli.access.iam_identities import all_pages
from keycluster.cli.common.connection import with_client
from keycluster.cli.common.output import CommandFailed, Output
from keycluster.cli.common.policy_documents import allowing, read_document

if TYPE_CHECKING:
    from keycluster import KeyClient


def _owner(options: argparse.Namespace) -> tuple[str, dict[str, Any]]:
    """Returns `user` or `role`, and the keyword argument that names the policy's owner in IAM operations."""
    if options.user is not None:
        return "user", {"user_name": options.user}
    return "role", {"role_name": options.role}


def _shown(options: argparse.Namespace) -> str:
    return f"user {options.user}" if options.user is not None else f"role {options.role}"


def put_policy(options: argparse.Namespace, output: Output) -> None:
    if (options.allow is None) is not (options.on is None):
        raise CommandFailed("--allow and --on go together", hint="--on '*' means every key")
    kind, named = _owner(options)

    async def act(client: "KeyClient") -> str:
        if options.document is not None:
            text = read_document(options.document)
        else:
            text = allowing(options.allow, [await _resource(client, key) for key in options.on])
        call = getattr(client.iam, f"put_{kind}_policy")
        await call(policy_name=options.name, policy_document=text, **named)
        return text

    text = with_client(options, act)
    output.result(
        {"PolicyName": options.name, "PolicyDocument": text}, lines=[f"{_shown(options)} has policy {options.name}"]
    )


async def _resource(client: "KeyClient", key: str) -> str:
    """Resolves a key to the ARN for a policy's Resource. An alias ARN there would not match operations on the key."""
    if key == "*" or (key.startswith("arn:") and ":alias/" not in key):
        return key
    return (await client.describe_key(key_id=key)).key_metadata.arn or key


def show_policy(options: argparse.Namespace, output: Output) -> None:
    kind, named = _owner(options)
    answer = with_client(
        options, lambda client: getattr(client.iam, f"get_{kind}_policy")(policy_name=options.name, **named)
    )
    output.result(answer, lines=[answer.policy_document])


def list_policies(options: argparse.Namespace, output: Output) -> None:
    kind, named = _owner(options)
    names = with_client(
        options,
        lambda client: all_pages(
            lambda marker: getattr(client.iam, f"list_{kind}_policies")(marker=marker, **named), "policy_names"
        ),
    )
    output.result({"PolicyNames": names}, lines=names)


def delete_policy(options: argparse.Namespace, output: Output) -> None:
    kind, named = _owner(options)
    with_client(options, lambda client: getattr(client.iam, f"delete_{kind}_policy")(policy_name=options.name, **named))
    output.result({"PolicyName": options.name}, lines=[f"deleted policy {options.name} from {_shown(options)}"])
