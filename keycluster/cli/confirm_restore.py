"""`keycluster confirm-restore`: ends the hold on a restored region."""

import argparse

from keycluster.cli.connection import region_command, with_client
from keycluster.cli.output import Output


def add_to(commands: "argparse._SubParsersAction[argparse.ArgumentParser]") -> None:
    """Adds the command."""
    help_text = "confirm that revocations made since the backup have been repeated"
    region_command(commands, "confirm-restore", help_text, _confirm_restore)


def _confirm_restore(options: argparse.Namespace, output: Output) -> None:
    with_client(options, lambda client: client.confirm_restore(timeout=options.timeout))
    output.result({}, lines=["noted: access keys from before the restore work again; deletions go on in 24 hours"])
