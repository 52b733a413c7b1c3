"""`keycluster region recover`: makes one stopped node the only voter after a majority of voters is permanently lost.

Nothing is changed until the operator has seen the possible data loss and confirmed. Unless the node saw the majority
go, and the archive shows that it lacks no write, the operator must accept a loss by name (safety rule 6).
"""

from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final

import trio

from keycluster.cli.common.confirmation import confirm, has_terminal
from keycluster.cli.common.environment_file import use_bucket_variables
from keycluster.cli.common.installation import start_command
from keycluster.cli.common.output import CommandFailed, Output, printable, when
from keycluster.cluster.environment import Bucket, Environment, ObjectStoreUnfit
from keycluster.cluster.schema.region.archive import load_archive
from keycluster.cluster.store.errors import StoreError
from keycluster.cluster.types import SECOND
from keycluster.node.common.daemon.service_variables import default_file
from keycluster.node.common.object_stores.directory_archive import open_archive
from keycluster.node.common.seals.sealing import SealedFile
from keycluster.node.kms.config import NodeConfig, node_hosts
from keycluster.node.kms.daemon import OpenDataDirectory, open_folder
from keycluster.node.kms.upkeep.archive.log_comparison import (
    ArchiveEnd,
    ArchiveNotChecked,
    check_same_entries,
    find_archive_end,
)
from keycluster.node.kms.upkeep.consensus.peer_histories import read_reports
from keycluster.node.kms.upkeep.data_directory import is_rolled_back
from keycluster.node.kms.upkeep.identity.certificates import certified_for
from keycluster.node.kms.upkeep.membership.quorum_witness import saw_quorum_go
from keycluster.node.kms.upkeep.membership.recovery import (
    RecoveryRefused,
    Survivor,
    check_others_are_gone,
    go_on_alone,
    look_at_survivor,
)

KEPT_OUT: Final = (
    "applications are kept out until you have repeated the lost revocations (docs/incidents/outages.md):",
    "  1. before you start the node, get an access key that works: keycluster access-key recover",
    "  2. once it serves: keycluster region confirm-restore --trail PLACE --replay",
)
WAS_AWAY: Final = (
    "the others may have accepted writes without this node: it wasn't serving when the majority was lost, or has been "
    "stopped for over an hour, or they were shut down cleanly"
)


def recover_region(
    config: NodeConfig,
    *,
    config_file: Path,
    environment: Environment,
    is_agreed: bool,
    accepts_loss: bool,
    output: Output,
) -> None:
    """Makes the node the only voter of its region, if the operator agrees. Blocking. Raises CommandFailed.

    `is_agreed`: the operator has agreed beforehand. `accepts_loss`: they have given --lose-later-writes, which keeps
    applications out even if nothing here shows a loss, because they may know that the node was cut off.
    """
    folder = open_folder(config, environment=environment, for_recovery=True)
    try:
        recover = partial(_recover, is_agreed=is_agreed, accepts_loss=accepts_loss, output=output)
        trio.run(recover, config, config_file, folder, environment)
    except (RecoveryRefused, StoreError) as error:
        raise CommandFailed(str(error)) from None
    finally:
        folder.close()


async def _recover(
    config: NodeConfig,
    config_file: Path,
    folder: OpenDataDirectory,
    environment: Environment,
    *,
    is_agreed: bool,
    accepts_loss: bool,
    output: Output,
) -> None:
    survivor = look_at_survivor(
        config.node,
        folder.stores,
        is_rolled_back=is_rolled_back(config.data, environment.disk),
        reports=read_reports(config.data, environment.disk),
        was_away=not saw_quorum_go(config.data, environment.disk, environment.clock),
    )
    secrets = certified_for(
        *node_hosts(config),
        folder.secrets,
        view=folder.stores.state.view,
        entropy=environment.entropy,
        now=environment.clock.wall(),
    )
    archive = await _archive_end(config, config_file, folder, environment)
    await check_others_are_gone(survivor, config, secrets=secrets, environment=environment)
    if not output.json:
        print("\n".join(_report(config, survivor, archive)), flush=True)
    has_archive = config.archive is not None or load_archive(folder.stores.state.view) is not None
    loss = _possible_loss(survivor, archive, has_archive=has_archive)
    if is_refused := loss is not None and not accepts_loss:
        is_agreed = False
    elif not is_agreed and not output.json and has_terminal():
        is_agreed = bool(confirm(f"\nMake {config.node} the only voter?"))  # Nothing else runs on this event loop.
    if is_agreed:
        sealed_file = SealedFile(
            folder.secrets, folder.seal, data=config.data, disk=environment.disk, entropy=environment.entropy
        )
        further = archive.name if isinstance(archive, ArchiveEnd) and _further(survivor, archive) else ""
        await go_on_alone(
            config,
            folder.stores,
            sealed_file,
            environment=environment,
            lacks_writes_since=survivor.complete_until if accepts_loss else None,
            further_timeline=further,
        )
    is_kept_out = is_agreed and accepts_loss
    if output.json:
        output.result({**_facts(config, survivor, archive), "Recovered": is_agreed, "AwaitsConfirmation": is_kept_out})
    if is_refused:
        raise CommandFailed(f"nothing was changed, because {loss}", hint=_ways_out(survivor, archive, has_archive))
    if not is_agreed:
        raise CommandFailed("nothing was changed", hint="use --yes to proceed without a prompt")
    if not output.json:
        print(f"\n{config.node} is the only voter of region {config.region} now")
        print("\n".join([*(KEPT_OUT if is_kept_out else ()), f"start the node: {start_command(config_file)}"]))


def _possible_loss(survivor: Survivor, archive: ArchiveEnd | str, *, has_archive: bool) -> str | None:
    """Returns the reason to think that the survivor lacks writes, if there is one."""
    if _further(survivor, archive):
        return "the archive has later writes than this node"
    if survivor.is_rolled_back:
        return "this node's disk was rolled back"
    if survivor.ahead:
        return f"{', '.join(survivor.ahead)} had writes that this node lacks"
    if survivor.acknowledged > survivor.last_index:
        return "another node had later writes than this node"
    if has_archive and isinstance(archive, str):
        return f"the archive may have later writes than this node: {archive}"
    return WAS_AWAY if survivor.was_away else None


def _ways_out(survivor: Survivor, archive: ArchiveEnd | str, has_archive: bool) -> str:
    if _further(survivor, archive):
        keep = "restore the archive, which keeps them: docs/incidents/restore.md"
    elif has_archive and isinstance(archive, str):
        keep = "if the archive can't be read, correct that. If it has later writes, restore it"
    else:
        keep = "recover a more recent node, if one is left"
    return f"{keep}. Or add --lose-later-writes, which keeps applications out until you have repeated lost revocations"


async def _archive_end(
    config: NodeConfig, config_file: Path, folder: OpenDataDirectory, environment: Environment
) -> ArchiveEnd | str:
    """Returns the archive's end, or the reason why it is unknown."""
    place, stores = config.stores.get("archive"), folder.stores
    if place is None:
        return "this node has no [archive] setting"
    try:
        if isinstance(place, Bucket):
            use_bucket_variables(default_file(config_file))
        store = open_archive(place, environment)
        end = await find_archive_end(store, config.region, stores.state.view, log_end=stores.log.last_index)
        if stores.state.view.applied_index < end.index <= stores.log.last_index:
            await check_same_entries(end, stores.log)
    except (ArchiveNotChecked, CommandFailed, ObjectStoreUnfit) as error:
        return str(error)
    return end


def _further(survivor: Survivor, archive: ArchiveEnd | str) -> int:
    """Returns the number of entries that the archive is known to have beyond the survivor's log."""
    return 0 if isinstance(archive, str) else max(0, archive.index - survivor.last_index)


def _archive_facts(survivor: Survivor, archive: ArchiveEnd | str) -> dict[str, Any]:
    if isinstance(archive, str):
        return {"Checked": False, "Reason": archive}
    further = _further(survivor, archive)
    return {"Checked": True, "Timeline": str(archive.timeline), "Index": archive.index, "EntriesFurther": further}


def _archive_line(survivor: Survivor, archive: ArchiveEnd | str) -> str:
    if isinstance(archive, str):
        return f"not checked: {archive}"
    if further := _further(survivor, archive):
        return f"has {further} newer entries: it ends at entry {archive.index}, in {archive.timeline}"
    return f"has no newer writes: it ends at entry {archive.index}"


def _facts(config: NodeConfig, survivor: Survivor, archive: ArchiveEnd | str) -> dict[str, Any]:
    return {
        "Region": config.region,
        "Node": config.node,
        "Term": survivor.term,
        "Index": survivor.last_index,
        "Applied": survivor.applied_index,
        "NewestChange": survivor.changed / SECOND,
        "EntriesMissing": max(survivor.acknowledged - survivor.last_index, _further(survivor, archive)),
        "MembersAhead": list(survivor.ahead),
        "SawQuorumGo": not survivor.was_away,
        "RolledBack": survivor.is_rolled_back,
        "Archive": _archive_facts(survivor, archive),
        "VoidCommands": list(survivor.void),
        "Forgets": [
            {"Node": member.node, "Az": member.az, "Role": member.wanted.value, "Address": member.peer_address}
            for member in survivor.others
        ],
    }


def _report(config: NodeConfig, survivor: Survivor, archive: ArchiveEnd | str) -> Iterator[str]:
    missing = max(survivor.acknowledged - survivor.last_index, _further(survivor, archive))
    yield f"{config.node} would become the only voter of region {config.region}."
    yield ""
    yield f"its log ends   in term {survivor.term} at entry {survivor.last_index}, of {when(survivor.changed / SECOND)}"
    yield f"its state      has all up to entry {survivor.applied_index}; the rest of the log is added"
    if survivor.is_rolled_back:
        yield "known missing  entries that it had acknowledged: its disk was ROLLED BACK"
    elif survivor.ahead:
        since = when(survivor.complete_until / SECOND)
        yield f"known missing  writes after {since}, which {', '.join(survivor.ahead)} had"
    elif missing:
        yield f"known missing  {missing} entries, which another node had"
    elif survivor.was_away:
        yield f"may be missing any write after {when(survivor.changed / SECOND)}, because this node was away"
    else:
        yield "known missing  nothing"
    yield f"the archive    {printable(_archive_line(survivor, archive))}"
    for name in survivor.void:
        yield f"is skipped     {name}, which this release fails at. If the others ran another release, use that"
    for member in survivor.others:
        yield f"is forgotten   {member.node}, {member.wanted.value} in {member.az}, at {member.peer_address}"
    yield ""
    yield "Later writes are lost: keys created since then are gone, with all data encrypted under them, and"
    if survivor.is_rolled_back:
        yield "so are revocations. The node that noticed the rollback has later writes:"
        yield "recover on a node that wasn't rolled back, such as a standby. Continue here only if none is left."
        yield "If all were rolled back, choose the one whose disk is the most recent."
    else:
        yield "so are revocations. A node can't tell the others' loss from its own partition."
        yield "If it was cut off or stopped while they served, add --lose-later-writes, and repeat lost revocations."
        yield "If several nodes survived, choose the one whose log ends in the highest term, then at the highest entry."
