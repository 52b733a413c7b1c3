"""The last step of `setup`: fits the service's sandbox to the configuration, starts it, and waits until it serves."""

import argparse
from pathlib import Path
from typing import Final

import trio

from keycluster.cli.common.output import CommandFailed
from keycluster.cli.common.questions import Dialogue
from keycluster.cli.common.readiness import check_ready, monitoring_url
from keycluster.cli.region.setup import service
from keycluster.cli.region.setup.plan import given_key_files
from keycluster.node.common.settings.seals import SealKind
from keycluster.node.kms.config import NodeConfig

READY_S_MAX: Final = 120.0
POLL_S: Final = 0.5


def given_settings(options: argparse.Namespace) -> list[str]:
    """Returns the unit's lines for the paths in this run's options."""
    data: Path | None = options.data
    return service.path_settings([] if data is None else [data.absolute()], given_key_files(options))


def approved_settings(config: NodeConfig, options: argparse.Namespace, dialogue: Dialogue) -> list[str]:
    """Returns the lines to add to the unit. The node's user can edit the configuration, but not its own sandbox."""
    missing = service.missing_settings(config)
    given = given_settings(options) if missing else []
    others = [line for line in missing if line not in given]
    if not others:
        return missing
    needs = f"{options.config} needs these lines in the unit: {', '.join(others)}"
    if dialogue.can_ask:
        dialogue.tell(needs)
        if dialogue.ask("Add them? (yes/no)", option="", default="no") == "yes":
            return missing
    dialogue.warn(f"{needs}. If the paths are yours, add them with `systemctl edit {service.UNIT}`")
    return [line for line in missing if line in given]


def start_node(config: NodeConfig, options: argparse.Namespace, dialogue: Dialogue) -> str:
    """Returns `serving`, or `sealed` for a node that waits for its passphrase."""
    service.start_service()
    is_attended = all(seal.kind is SealKind.PASSPHRASE for seal in config.seal.each)
    if is_attended and service.service_state() != "active":
        return "sealed"
    dialogue.tell("waiting for the service")
    trio.run(_wait_until_ready, config, options)
    return "serving"


async def _wait_until_ready(config: NodeConfig, options: argparse.Namespace) -> None:
    hint = "`journalctl -u keycluster` has its log. Run the same command again to continue"
    why = "it is starting"
    with trio.move_on_after(READY_S_MAX):
        while True:
            await trio.sleep(POLL_S)  # First, because the state of an earlier run remains for a moment.
            state = service.service_state()
            if state == "failed":
                raise CommandFailed(f"the node failed to start: {service.last_log_line()}", hint=hint)
            try:
                # A restored node without its certificate serves the operator, but isn't ready.
                if config.metrics is not None and not options.restore:
                    check_ready(monitoring_url(config.metrics))
                if state == "active":
                    return
            except CommandFailed as failure:
                why = failure.message
    ports = f"the other nodes must reach {config.peer.advertised}, and a majority of the voters must run"
    hint += f". If that address is wrong, correct each `advertised` in {options.config}, and restart the service"
    raise CommandFailed(f"the node doesn't serve after {READY_S_MAX:.0f} s ({why}): {ports}", hint=hint)
