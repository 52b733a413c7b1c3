"""`keycluster config template`: prints a systemd unit or an example configuration."""

import argparse
from typing import Final

from keycluster.cli.common.installation import TEMPLATES, template
from keycluster.cli.common.nouns import noun
from keycluster.cli.common.output import Output

DESCRIPTION: Final = (
    "Prints a systemd unit that runs this installation of Keycluster, or an example configuration for one. The Debian "
    "package installs all units. Without it, `keycluster setup` installs the node's."
)


def add_to(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = noun(commands, "config").add_parser(
        "template", help="print a systemd unit or an example configuration", description=DESCRIPTION
    )
    parser.add_argument("name", choices=TEMPLATES, metavar="NAME", help=f"one of {', '.join(TEMPLATES)}")
    parser.add_argument("--json", action="store_true", help="print JSON")
    parser.set_defaults(run=_run)


def _run(options: argparse.Namespace, output: Output) -> None:
    text = template(options.name)
    output.result({"Name": options.name, "Text": text}, lines=text.splitlines())
