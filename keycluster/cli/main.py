"""Runs the chosen command and returns its exit status.

Exit status: 0 success, 1 failure (with a one-line reason on stderr), 2 usage error. Commands that search for bugs or
verify something use 1 for a negative result, and 2 for their own failures (`set_defaults(failed=2)`). A user's mistake
never shows a traceback.
"""

import argparse
import io
import os
import signal
import sys
from collections.abc import Sequence
from typing import Any, Final, NoReturn

from keycluster.cli import completion_command, console_command
from keycluster.cli.access import (
    account_commands,
    grant_commands,
    iam_commands,
    organisation_commands,
    service_commands,
)
from keycluster.cli.audit import audit_commands, usage_command
from keycluster.cli.backup import backup_commands, confirm_restore
from keycluster.cli.common.output import CommandFailed, Output, reason
from keycluster.cli.dev import dev_command
from keycluster.cli.hsm import hsm_commands, key_store_commands
from keycluster.cli.keys import data_commands, key_commands, signature_commands
from keycluster.cli.kubernetes import kubernetes_commands
from keycluster.cli.linux_only import check_system, mark_server_commands
from keycluster.cli.region import (
    admin_commands,
    config_commands,
    endpoints_command,
    env_command,
    link_commands,
    node_commands,
    ready_command,
    rotation_commands,
    seal_command,
)
from keycluster.cli.testing import bench_command, simulate_command, torture_command

DESCRIPTION: Final = (
    "A self-hosted key management service, compatible with AWS KMS. To try it, run `keycluster dev --dir DIR`."
)
EPILOG: Final = "Run `keycluster help COMMAND` for details. Every command accepts --json for machine-readable output."
GROUPS: Final = (
    (
        "regions and nodes",
        (
            dev_command,
            node_commands,
            config_commands,
            seal_command,
            admin_commands,
            ready_command,
            rotation_commands,
            link_commands,
            endpoints_command,
            env_command,
        ),
    ),
    ("web console", (console_command,)),
    ("backups", (backup_commands, confirm_restore)),
    ("keys and data", (key_commands, data_commands, signature_commands)),
    ("access control", (account_commands, organisation_commands, iam_commands, grant_commands, service_commands)),
    ("dedicated HSMs", (hsm_commands, key_store_commands)),
    ("Kubernetes", (kubernetes_commands,)),
    ("audit trail and usage", (audit_commands, usage_command)),
    ("tests and benchmarks of Keycluster itself", (bench_command, simulate_command, torture_command)),
    ("shell integration", (completion_command,)),
)
"""The command groups, in the order of --help."""
INTERRUPTED: Final = 130  # As in shells: 128 plus the number of SIGINT.


class _Parser(argparse.ArgumentParser):
    """Reports a wrong command line as JSON if --json is given."""

    asks_for_json = False

    def error(self, message: str) -> NoReturn:
        Output(json=_Parser.asks_for_json).error(CommandFailed(message, hint=f"see `{self.prog} --help`"))
        raise SystemExit(2)


class RootParser(_Parser):
    """Shows the commands in groups, which argparse can't."""

    groups: "list[tuple[str, list[argparse.Action]]]"

    def format_help(self) -> str:
        formatter = self._get_formatter()
        formatter.add_usage(self.usage, self._actions, self._mutually_exclusive_groups)
        formatter.add_text(self.description)
        for title, commands in self.groups:
            formatter.start_section(title)
            formatter.add_arguments(commands)
            formatter.end_section()
        formatter.start_section("options")
        formatter.add_arguments(action for action in self._actions if action.option_strings)
        formatter.end_section()
        formatter.add_text(self.epilog)
        return formatter.format_help()


class _Version(argparse.Action):
    """Prints the version. It is looked up only then, because that is slow."""

    def __call__(self, parser: argparse.ArgumentParser, *_: Any) -> NoReturn:
        from importlib.metadata import version

        print(f"keycluster {version('keycluster')}")
        parser.exit()


def build_parser() -> RootParser:
    parser = RootParser(prog="keycluster", description=DESCRIPTION, epilog=EPILOG)
    parser.add_argument("-V", "--version", action=_Version, nargs=0, help="show the version and exit")
    parser.set_defaults(failed=1, root_parser=parser)
    commands = parser.add_subparsers(title="commands", metavar="COMMAND", required=True, parser_class=_Parser)
    parser.groups = []
    for title, modules in GROUPS:
        known = len(commands._choices_actions)
        for module in modules:
            module.add_to(commands)
        parser.groups.append((title, commands._choices_actions[known:]))
    mark_server_commands(parser)
    return parser


def main(arguments: Sequence[str] | None = None, *, catch_interrupts: bool = False) -> int:
    """Runs one command and returns its exit status. argparse exits by itself with 2, or with 0 for --help.

    With `catch_interrupts` this installs the Ctrl-C handler. Until then, Ctrl-C terminates the process.
    """
    failed = 1
    output = Output(json=False)
    try:
        if catch_interrupts:
            signal.signal(signal.SIGINT, signal.default_int_handler)
        for stream in (sys.stdout, sys.stderr):
            if isinstance(stream, io.TextIOWrapper):
                # File names may not be valid Unicode, and the terminal's encoding may lack some characters.
                stream.reconfigure(errors="backslashreplace")
        words = _plain(sys.argv[1:] if arguments is None else list(arguments))
        _Parser.asks_for_json = "--json" in words
        options = build_parser().parse_args(words)
        failed, output = int(options.failed), Output(json=options.json)
        check_system(options)
        status: int | None = options.run(options, output)
        if sys.stdout is not None:
            sys.stdout.flush()
    except CommandFailed as failure:
        output.error(failure)
        return failed if failure.status is None else failure.status
    except KeyboardInterrupt:
        return INTERRUPTED
    except BaseExceptionGroup as group:  # A nursery wraps Ctrl-C too.
        if group.split(KeyboardInterrupt)[1] is not None:
            raise
        return INTERRUPTED
    except BrokenPipeError:  # The reader of our output has exited, as in `keycluster … | head`.
        _discard_output()
        return 1
    except OSError as error:
        _discard_output()
        output.error(CommandFailed(reason(error)))
        return failed
    return status or 0


def _plain(words: list[str]) -> list[str]:
    """Translates `help`, `help COMMAND` and `version` to the equivalent options."""
    if words[:1] == ["help"]:
        return [*words[1:], "--help"]
    return ["--version"] if words == ["version"] else words


def _discard_output() -> None:
    """Keeps Python from writing buffered output at exit, which would fail again."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
