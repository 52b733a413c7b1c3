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
from contextlib import AbstractContextManager, nullcontext

from keycluster.cli.common.collector import collector_paused
from keycluster.cli.common.output import CommandFailed, Output, reason
from keycluster.cli.common.secret_places import accepted_risks
from keycluster.cli.linux_only import check_system
from keycluster.cli.parser import Parser
from keycluster.cli.tree import build_parser
from keycluster.client import system
from keycluster.cluster.command_failure import INTERRUPTED
lazy from keycluster.cli.common.environment_file import read_environment_file, use_bucket_variables
lazy from keycluster.node.common.daemon.users import as_editor, without_root  # Only Linux has its modules.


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
        words = sys.argv[1:] if arguments is None else list(arguments)
        Parser.asks_for_json = "--json" in words
        with collector_paused() if arguments is None else nullcontext():  # A caller with arguments may call again.
            parser = build_parser(words)
        options = parser.parse_args(words)
        failed, output = int(options.failed), Output(json=options.json)
        check_system(options)
        if bucket_file := vars(options).get("bucket_file"):
            use_bucket_variables(bucket_file)
        with accepted_risks(options), _without_root(options):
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


def _without_root(options: argparse.Namespace) -> AbstractContextManager[None]:
    """Keeps every command from using, as root, a configuration that a node can edit."""
    given = vars(options)
    if system.PLATFORM != "linux" or not given.get("config") or given.get("drops_root_itself"):
        return nullcontext()
    if given.get("stores_env_file") and options.node and (file := given.get("env_file") or given.get("bucket_file")):
        with as_editor(file):  # A file with credentials is usually root's alone, so it can't be read later.
            options.env_file_variables = read_environment_file(file)
    return without_root(options.config)


def _discard_output() -> None:
    """Keeps Python from writing buffered output at exit, which would fail again."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
