"""Finds commands' parsers, and lists their arguments."""

import argparse
from collections.abc import Iterator

from keycluster.cli.parser import subcommands


def arguments(parser: argparse.ArgumentParser, words: tuple[str, ...] = ()) -> Iterator[tuple[str, argparse.Action]]:
    """Every argument that takes a value, named as in `data sign --out` or `key import FILE`."""
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for name, command in action.choices.items():
                yield from arguments(command, (*words, name))
        elif action.nargs != 0 and action.help != argparse.SUPPRESS:
            yield " ".join((*words, (action.option_strings or [str(action.metavar or action.dest)])[-1])), action


def find_command(parser: argparse.ArgumentParser, name: str) -> argparse.ArgumentParser:
    """Returns the parser of a command such as `key create`. Raises KeyError."""
    for word in name.split():
        parser = subcommands(parser)[word]
    return parser
