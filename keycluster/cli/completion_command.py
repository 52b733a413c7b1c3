"""`keycluster completion`: prints a shell completion script, generated from the argument parser."""

import argparse
from collections.abc import Iterator

lazy import shtab

from keycluster.cli.common.arguments import PATH_TYPES
from keycluster.cli.common.nouns import SUMMARIES
from keycluster.cli.common.output import Output


def add_to(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "completion",
        help=SUMMARIES["completion"],
        description="Prints a completion script. For bash, add `source <(keycluster completion bash)` to ~/.bashrc. "
        "For zsh, run `keycluster completion zsh > DIR/_keycluster`, where DIR is in $fpath.",
    )
    parser.add_argument("shell", choices=["bash", "zsh"], help="the shell to print the script for")
    parser.add_argument("--json", action="store_true", help="print JSON")
    parser.set_defaults(run=_completion)


def _completion(options: argparse.Namespace, output: Output) -> None:
    whole = options.root_parser
    for action in _actions(whole):
        if action.type in PATH_TYPES:
            action.complete = shtab.FILE  # type: ignore[attr-defined]  # Where shtab looks for it.
    script = shtab.complete(whole, options.shell)
    output.result({"Shell": options.shell, "Script": script}, lines=[script])


def _actions(parser: argparse.ArgumentParser) -> Iterator[argparse.Action]:
    for action in parser._actions:
        yield action
        if isinstance(action, argparse._SubParsersAction):
            for command in action.choices.values():
                yield from _actions(command)
