"""`keycluster region recover`: makes one stopped node the only voter after a majority of voters is permanently lost.

Nothing is changed until the operator has seen the possible data loss and confirmed.
"""

import sys
from collections.abc import Iterator
from typing import Any, Final

import trio

from keycluster.cli.common.node_process import OpenDataDirectory, open_folder
from keycluster.cli.common.output import CommandFailed, Output, when
from keycluster.cluster.environment import Environment
from keycluster.cluster.store.errors import StoreError
from keycluster.cluster.types import SECOND
from keycluster.node.config import NodeConfig, node_hosts
from keycluster.node.identity.certificates import certified_for
from keycluster.node.membership.recovery import (
    RecoveryRefused,
    Survivor,
    check_others_are_gone,
    go_on_alone,
    look_at_survivor,
)
from keycluster.node.seals.sealing import SealedFile

YES: Final = "yes"


def recover_region(config: NodeConfig, *, environment: Environment, is_agreed: bool, output: Output) -> None:
    """Makes the node the only voter of its region, if the operator agrees. Blocking. Raises CommandFailed.

    `is_agreed`: the operator has agreed beforehand.
    """
    folder = open_folder(config, environment=environment)
    try:
        trio.run(_recover, config, folder, environment, is_agreed, output)
    except (RecoveryRefused, StoreError) as error:
        raise CommandFailed(str(error)) from None
    finally:
        folder.close()


async def _recover(
    config: NodeConfig, folder: OpenDataDirectory, environment: Environment, is_agreed: bool, output: Output
) -> None:
    survivor = look_at_survivor(config.node, folder.stores)
    secrets = certified_for(
        *node_hosts(config),
        folder.secrets,
        view=folder.stores.state.view,
        entropy=environment.entropy,
        now=environment.clock.wall(),
    )
    await check_others_are_gone(survivor, config, secrets=secrets, environment=environment)
    if not output.json:
        print("\n".join(_report(config, survivor)), flush=True)
    if not is_agreed and not output.json and sys.stdin is not None and sys.stdin.isatty():
        print(f"\nMake {config.node} the only voter? Type {YES}: ", end="", file=sys.stderr, flush=True)
        is_agreed = sys.stdin.readline().strip() == YES  # Nothing else runs on this event loop.
    if is_agreed:
        sealed_file = SealedFile(
            folder.secrets, folder.seal, data=config.data, disk=environment.disk, entropy=environment.entropy
        )
        await go_on_alone(config, folder.stores, sealed_file, environment=environment)
    if output.json:
        output.result({**_facts(config, survivor), "Recovered": is_agreed})
    if not is_agreed:
        raise CommandFailed("nothing was changed", hint="use --yes to proceed without a prompt")


def _facts(config: NodeConfig, survivor: Survivor) -> dict[str, Any]:
    return {
        "Region": config.region,
        "Node": config.node,
        "Term": survivor.term,
        "Index": survivor.last_index,
        "Applied": survivor.applied_index,
        "NewestChange": survivor.changed / SECOND,
        "EntriesMissing": survivor.acknowledged - survivor.last_index,
        "VoidCommands": list(survivor.void),
        "Forgets": [
            {"Node": member.node, "Az": member.az, "Role": member.wanted.value, "Address": member.peer_address}
            for member in survivor.others
        ],
    }


def _report(config: NodeConfig, survivor: Survivor) -> Iterator[str]:
    missing = survivor.acknowledged - survivor.last_index
    yield f"{config.node} would become the only voter of region {config.region}."
    yield ""
    yield f"its log ends   in term {survivor.term} at entry {survivor.last_index}, of {when(survivor.changed / SECOND)}"
    yield f"its state      has all up to entry {survivor.applied_index}; the rest of the log is added"
    yield f"known missing  {f'{missing} entries, which another member had' if missing else 'nothing'}"
    for name in survivor.void:
        yield f"is skipped     {name}, which this release fails at. If the others ran another release, use that"
    for member in survivor.others:
        yield f"is forgotten   {member.node}, {member.wanted.value} in {member.az}, at {member.peer_address}"
    yield ""
    yield "Later writes are lost: keys created since then are gone, with all data encrypted under them, and"
    yield "keys disabled since then work again. If this node served until the quorum was lost, nothing is missing."
    yield "If several nodes survived, choose the one whose log ends in the highest term, then at the highest entry."
