"""`keycluster iam oidc-provider …`: manages the audiences that the caller's account accepts from each issuer."""

import argparse
from collections.abc import Awaitable, Callable
from typing import Any, Final, Unpack

from keycluster.cli.common.arguments import pair
from keycluster.cli.common.connection import region_command, with_client
from keycluster.cli.common.output import Output, printable, when
from keycluster.cli.common.policy_documents import whose_account
from keycluster.cli.common.traits import Traits
lazy from keycluster import KeyClient
lazy from keycluster.client.iam import IamOperations
lazy from keycluster.cluster.wire.iam import Tag

CREATE_DESCRIPTION: Final = (
    "Sets the audiences that this account accepts from an issuer, in place of those that the operator registered. "
    "Tokens are accepted only once an operator has run `iam issuer register` for the URL."
)


def add_commands(providers: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    def command(
        name: str, help_text: str, run: Callable[..., None], description: str = "", **traits: Unpack[Traits]
    ) -> argparse.ArgumentParser:
        parser = region_command(providers, name, help_text, run, description=description, **traits)
        parser.add_argument("url", metavar="URL", help="the issuer URL" + ("" if run is create else ", or the ARN"))
        return parser

    parser = command("create", "create the account's provider for an issuer", create, CREATE_DESCRIPTION)
    parser.add_argument(
        "--audience",
        action="append",
        metavar="AUD",
        help="an accepted audience (repeatable; default: sts.amazonaws.com)",
    )
    parser.add_argument("--tag", action="append", default=[], metavar="KEY=VALUE", help="add a tag (repeatable)")
    region_command(providers, "list", "list the account's providers", list_providers)
    command("describe", "show a provider's audiences and tags", describe)
    parser = command("add-audience", "accept one more audience", add_audience)
    parser.add_argument("audience", metavar="AUD", help="the audience, which IAM calls a client id")
    parser = command("remove-audience", "stop accepting an audience", remove_audience, destructive=True)
    parser.add_argument("audience", metavar="AUD", help="the audience, which IAM calls a client id")
    parser = command("tag", "add or replace a provider's tags", tag)
    parser.add_argument("tags", nargs="+", metavar="KEY=VALUE", help="the tags to set")
    parser = command("untag", "remove tags from a provider", untag)
    parser.add_argument("tag_keys", nargs="+", metavar="TAG", help="the keys of the tags to remove")
    command(
        "delete",
        "delete a provider, so that the account rejects the issuer's identity tokens",
        delete,
        destructive=True,
    )


def create(options: argparse.Namespace, output: Output) -> None:
    audiences, tags = options.audience or ["sts.amazonaws.com"], _tags(options.tag) or None
    created = with_client(
        options,
        lambda client: client.iam.create_open_id_connect_provider(url=options.url, client_id_list=audiences, tags=tags),
    )
    output.result(created, lines=[f"created {created.open_id_connect_provider_arn}"])


def list_providers(options: argparse.Namespace, output: Output) -> None:
    listed = with_client(options, lambda client: client.iam.list_open_id_connect_providers())
    output.table(["ARN"], [[entry.arn] for entry in listed.open_id_connect_provider_list or ()], value=listed)


def describe(options: argparse.Namespace, output: Output) -> None:
    arn, provider = _call(options, lambda iam: iam.get_open_id_connect_provider)
    rows = [
        ["ARN", arn],
        ["issuer", f"https://{provider.url}"],
        ["audiences", ", ".join(provider.client_id_list or ()) or "-"],
        ["tags", ", ".join(f"{one.key}={one.value}" for one in provider.tags) or "-"],
        ["created", when(provider.create_date)],
    ]
    output.table(["", ""], rows, value=provider)


def add_audience(options: argparse.Namespace, output: Output) -> None:
    arn, _ = _call(options, lambda iam: iam.add_client_id_to_open_id_connect_provider, client_id=options.audience)
    _report(output, arn, f"{arn} accepts the audience {options.audience}")


def remove_audience(options: argparse.Namespace, output: Output) -> None:
    arn, _ = _call(options, lambda iam: iam.remove_client_id_from_open_id_connect_provider, client_id=options.audience)
    _report(output, arn, f"{arn} doesn't accept the audience {options.audience}")


def tag(options: argparse.Namespace, output: Output) -> None:
    arn, _ = _call(options, lambda iam: iam.tag_open_id_connect_provider, tags=_tags(options.tags))
    _report(output, arn, f"tagged {arn}")


def untag(options: argparse.Namespace, output: Output) -> None:
    arn, _ = _call(options, lambda iam: iam.untag_open_id_connect_provider, tag_keys=options.tag_keys)
    _report(output, arn, f"untagged {arn}")


def delete(options: argparse.Namespace, output: Output) -> None:
    arn, _ = _call(options, lambda iam: iam.delete_open_id_connect_provider)
    _report(output, arn, f"deleted {arn}: its tokens are rejected, and their sessions last until they expire")


async def provider_arn(client: KeyClient, url: str) -> str:
    """Returns the ARN of the account's provider for an issuer URL. An ARN is returned unchanged."""
    if url.startswith("arn:"):
        return url
    partition, account = await whose_account(client)
    return f"arn:{partition}:iam::{account}:oidc-provider/{url.removeprefix('https://')}"


def _call[T](
    options: argparse.Namespace, method: Callable[[IamOperations], Callable[..., Awaitable[T]]], **arguments: Any
) -> tuple[str, T]:
    """Calls an IAM method on the provider that the options name. Returns the provider's ARN and the response."""

    async def act(client: KeyClient) -> tuple[str, T]:
        arn = await provider_arn(client, options.url)
        return arn, await method(client.iam)(open_id_connect_provider_arn=arn, **arguments)

    return with_client(options, act)


def _tags(texts: list[str]) -> list[Any]:
    return [Tag(key=key, value=value) for key, value in map(pair, texts)]


def _report(output: Output, arn: str, line: str) -> None:
    output.result({"OpenIDConnectProviderArn": arn}, lines=[printable(line)])
