"""Helps the tests that walk all commands to name them briefly."""

from keycluster.cli.parser import all_commands
from keycluster.cli.tree import build_parser

COMMANDS = dict(all_commands(build_parser()))


def named(text: str) -> set[str]:
    """Returns the commands in lines such as `iam user: list describe`. A line without a colon has top-level words."""
    lines = (line.strip().rpartition(":") for line in text.splitlines())
    return {f"{noun} {verb}".strip() for noun, _, verbs in lines for verb in verbs.split()}


def command_of(line: str) -> str:
    """Returns the name of the command that a command line runs."""
    [name] = (name for name in COMMANDS if f"{line} ".startswith(f"{name} "))
    return name
