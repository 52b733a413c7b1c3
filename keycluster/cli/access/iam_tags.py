"""`tag` and `untag` of users, roles and managed policies."""

import argparse
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

from keycluster.cli.common.arguments import pair
from keycluster.cli.common.connection import region_command, with_client
from keycluster.cli.common.output import Output
lazy from keycluster import KeyClient
lazy from keycluster.cluster.wire.iam import Tag

Call = Callable[["KeyClient", str, str, dict[str, Any]], Awaitable[Any]]
"""Calls `tag` or `untag`, the third argument, on the thing with a name, the second, with more keyword arguments."""


def add_tag_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--tag", action="append", default=[], metavar="KEY=VALUE", help="add a tag (repeatable)")


def add_tag_commands(commands: argparse._SubParsersAction[argparse.ArgumentParser], noun: str, call: Call) -> None:
    tag = region_command(commands, "tag", "add or update tags", partial(_tag, noun, call))
    untag = region_command(commands, "untag", "remove tags", partial(_untag, noun, call))
    for parser in (tag, untag):
        parser.add_argument("name", metavar="NAME", help=f"the {noun} name")
    tag.add_argument("tags", nargs="+", metavar="KEY=VALUE", help="the tags to set")
    untag.add_argument("tag_keys", nargs="+", metavar="TAG", help="the keys of the tags to remove")


def tags_of(texts: list[str]) -> list[Tag] | None:
    """Parses KEY=VALUE arguments. Returns None if there are none. Raises CommandFailed."""
    return [Tag(key=key, value=value) for key, value in map(pair, texts)] or None


def tag_lines(tags: Sequence[Tag] | None) -> list[str]:
    return [f"{tag.key}={tag.value}" for tag in tags or ()]


def _tag(noun: str, call: Call, options: argparse.Namespace, output: Output) -> None:
    tags = tags_of(options.tags)
    with_client(options, lambda client: call(client, options.name, "tag", {"tags": tags}))
    output.result({f"{noun.title()}Name": options.name, "Tags": tags}, lines=[f"{noun} {options.name} is tagged"])


def _untag(noun: str, call: Call, options: argparse.Namespace, output: Output) -> None:
    with_client(options, lambda client: call(client, options.name, "untag", {"tag_keys": options.tag_keys}))
    value = {f"{noun.title()}Name": options.name, "TagKeys": options.tag_keys}
    output.result(value, lines=[f"{noun} {options.name} is untagged"])
