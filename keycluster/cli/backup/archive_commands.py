"""`keycluster region archive`: the operator's ways out when the archive can't be written."""

import argparse
from typing import Final

from keycluster.cli.common.connection import region_command, with_client
from keycluster.cli.common.nouns import add_group, noun
from keycluster.cli.common.output import Output

RELEASE_DESCRIPTION: Final = (
    "Lets the new keys that wait for the archive be used, and finishes the rotations that wait for it. Until the "
    "archive catches up, losing the region loses that material and its data. Later material waits again."
)
STOP_DESCRIPTION: Final = (
    "Ends the archive, so that no key material waits for it any more. First remove [archive] from the configuration of "
    "every node and restart it. The archived objects stay."
)


def add_to(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    verbs = add_group(noun(commands, "region"), "archive", "override or end the continuous archive")
    region_command(
        verbs,
        "release",
        "use key material that isn't archived yet",
        _release,
        description=RELEASE_DESCRIPTION,
        custody=True,
    )
    region_command(verbs, "stop", "end the archive", _stop, description=STOP_DESCRIPTION, custody=True)
    region_command(verbs, "acknowledge", "dismiss the archive's warnings", _acknowledge)


def _release(options: argparse.Namespace, output: Output) -> None:
    response = with_client(options, lambda client: client.release_key_material(timeout=options.timeout))
    lines = [
        "the waiting key material is released: new keys work, and rotations finish within a few seconds",
        "the archive still lacks it: run `keycluster backup create` now",
    ]
    output.result(response, lines=lines)


def _stop(options: argparse.Namespace, output: Output) -> None:
    response = with_client(options, lambda client: client.stop_archive(timeout=options.timeout))
    output.result(response, lines=["the archive has ended: from now on only `keycluster backup create` protects keys"])


def _acknowledge(options: argparse.Namespace, output: Output) -> None:
    response = with_client(options, lambda client: client.acknowledge_fork(timeout=options.timeout))
    output.result(response, lines=["acknowledged: any other timeline stays in the archive"])
