"""The arguments of `keycluster region custody` and `region quorum …`."""

import argparse
from collections.abc import Callable
from pathlib import Path
from typing import Final

from keycluster.cli.common.connection import add_approvals_option, region_command
from keycluster.cli.common.nouns import add_group, noun
from keycluster.cli.common.output import Output
from keycluster.cli.common.quorum_options import add_officer_commands, add_quorum_options, offline_command
lazy from keycluster.cli.region import custody, operator_recovery

CUSTODY: Final = (
    "Lists the writes of the last 30 days that could lead to getting, using or destroying another account's keys, or "
    "to weakening the archive or the recovery key. A change stays in the list after it is undone. "
    "See docs/operate/custody.md."
)
SET: Final = (
    "Turns the quorum on, or replaces its officers. Both the present quorum and the new one must approve. It then "
    "lists what was set up before, which the quorum hasn't approved."
)
COLLECT: Final = (
    "Gets approvals for a request that a program has opened, such as a pod of the Helm chart. Take the request's id "
    "from that program: a thief of its access key can open a request with the same description."
)
RECOVER: Final = (
    "Replaces the quorum without approval, after too many officers have lost their keys. Run it on a node's machine, "
    "as the node's user, while that node is stopped and the rest of the region is running. It is audited as the event "
    "RecoverQuorum."
)

Run = Callable[[argparse.Namespace, Output], None]


def add_to(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    region = noun(commands, "region")
    help_text = "list recent changes to the custody of the region's keys"
    region_command(region, "custody", help_text, _later(lambda: custody.list_changes), description=CUSTODY)
    group = add_group(region, "quorum", "require several officers' approval for custody changes")
    add_officer_commands(group)
    help_text = "set the officers and the threshold"
    add_quorum_options(
        region_command(group, "set", help_text, _later(lambda: custody.set_quorum), description=SET, custody=True)
    )
    region_command(group, "off", "stop requiring approval", _later(lambda: custody.turn_off), custody=True)
    region_command(
        group, "show", "show the officers, the threshold and the open requests", _later(lambda: custody.show)
    )
    help_text = "get approvals for a program's request"
    collect = region_command(group, "collect", help_text, _later(lambda: custody.collect), description=COLLECT)
    collect.add_argument("request_id", metavar="ID", help="the request's id, from the program's error")
    add_approvals_option(collect)
    recover = offline_command(group, "recover", "replace lost officers, on a stopped node", RECOVER, needs_linux=True)
    recover.add_argument(
        "--config", type=Path, required=True, metavar="FILE", help="the configuration of a stopped node (TOML)"
    )
    add_quorum_options(recover)
    recover.set_defaults(run=_later(lambda: operator_recovery.recover_quorum))


def _later(find: Callable[[], Run]) -> Run:
    """Returns a command's function, which is imported only when it runs."""

    def run(options: argparse.Namespace, output: Output) -> None:
        find()(options, output)

    return run
