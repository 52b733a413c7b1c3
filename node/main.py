"""The entry points of both servers: `keycluster node run` and `keycluster hsm run`.

`keycluster/__main__.py` comes here first, so that a server never loads the command line. Each entry point hardens the
process, and only then imports its own server's code.
"""

import argparse
import signal
from collections.abc import Callable, Sequence
from itertools import takewhile
from pathlib import Path
from typing import Final, NoReturn, override

from keycluster.cluster.command_failure import INTERRUPTED, CommandFailed, print_failure, reason
from keycluster.node.common.daemon.packages import exclude_unused_packages


def run_kms_node(options: argparse.Namespace) -> None:
    """Runs a KMS node until it stops. Raises CommandFailed."""
    from keycluster.node.common.system.hardening import harden

    hardening = harden()
    _exit_with(options.parent)
    from keycluster.node.common.daemon.exit_status import restartable
    from keycluster.node.common.daemon.server_process import set_up_logging

    logging = set_up_logging(options.log_level, json=options.json)
    with restartable():
        from keycluster.node.kms.daemon import run_node_process

        run_node_process(options.config, hardening=hardening, logging=logging)


def run_hsm_node(options: argparse.Namespace) -> None:
    """Runs an HSM node until it stops. Raises CommandFailed."""
    from keycluster.node.common.system.hardening import harden

    harden()
    _exit_with(options.parent)
    from keycluster.node.common.daemon.exit_status import restartable
    from keycluster.node.common.daemon.server_process import set_up_logging
    from keycluster.node.common.daemon.service_variables import load_service_variables
    from keycluster.node.hsm.daemon import run_hsm_node_process
    from keycluster.node.hsm.token.interface import TokenFailed

    set_up_logging(options.log_level, json=options.json)
    variables = load_service_variables()
    harden()  # The environment file may have set a variable that is refused.
    with restartable(TokenFailed):
        run_hsm_node_process(options.config, variables)


def _exit_with(parent: int | None) -> None:
    from keycluster.node.common.system.hardening import die_with_parent

    if parent is not None:
        # SIGKILL also stops a paused node. With SIGTERM it would outlive its parent and keep its ports.
        die_with_parent(parent, signal_number=signal.SIGKILL)


SERVERS: Final[dict[tuple[str, ...], Callable[[argparse.Namespace], None]]] = {
    ("node", "run"): run_kms_node,
    ("hsm", "run"): run_hsm_node,
}


def add_server_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--config", type=Path, required=True, metavar="FILE", help="the node's configuration (TOML)")
    parser.add_argument("--json", action="store_true", help="print JSON")
    parser.add_argument(
        "--log-level",
        default="info",
        choices=["debug", "info", "warning", "error"],
        help="minimum level of the log on standard error (default: info)",
    )
    parser.add_argument("--parent", type=int, help=argparse.SUPPRESS)  # Set by `dev`: the node exits with this process.


class _SilentParser(argparse.ArgumentParser):
    @override
    def error(self, message: str) -> NoReturn:
        raise argparse.ArgumentError(None, message)


def parse_server_command(words: Sequence[str]) -> argparse.Namespace | None:
    """Returns None for other commands, for --help and for usage errors, all of which the command line handles."""
    head = list(takewhile(lambda word: word == "--json" or not word.startswith("-"), words))
    server = SERVERS.get(tuple(word for word in head if word != "--json"))
    if server is None:
        return None
    parser = _SilentParser(add_help=False, allow_abbrev=False)
    add_server_options(parser)
    parser.set_defaults(server=server, json="--json" in head)
    try:
        return parser.parse_args(words[len(head) :])
    except argparse.ArgumentError:
        return None


def run_server(options: argparse.Namespace, *, catch_interrupts: bool) -> int:
    """Runs the result of `parse_server_command`, and returns the exit status.

    With `catch_interrupts` this installs the Ctrl-C handler. Until then, Ctrl-C terminates the process.
    """
    exclude_unused_packages()
    from keycluster.node.common.daemon.users import without_root

    try:
        if catch_interrupts:
            signal.signal(signal.SIGINT, signal.default_int_handler)
        with without_root(options.config):
            options.server(options)
    except (CommandFailed, OSError) as error:
        failure = error if isinstance(error, CommandFailed) else CommandFailed(reason(error))
        print_failure(failure, as_json=options.json)
        return 1 if failure.status is None else failure.status
    except KeyboardInterrupt:
        return INTERRUPTED
    except BaseExceptionGroup as group:  # A nursery wraps Ctrl-C too.
        if group.split(KeyboardInterrupt)[1] is not None:
            raise
        return INTERRUPTED
    return 0
