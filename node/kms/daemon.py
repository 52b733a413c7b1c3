"""`keycluster node run`: runs one node in this process, until a signal or a fatal error stops it.

The node is opened first, with blocking calls that need the seal; then the event loop starts. A node that must not serve
(damaged or rolled-back store, removed from the region, wrong seal) prints one line and exits with status 1. The region
continues without it. Faults that a restart may fix have other statuses (`exit_status.py`).
"""

import sys
from collections.abc import Callable
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from functools import partial
from importlib.metadata import version
from pathlib import Path
from typing import Final, cast

import structlog
import trio

from keycluster.child import child_command
from keycluster.cluster.command_failure import CommandFailed, reason
from keycluster.cluster.consensus.replica import StateDiverged
from keycluster.cluster.consensus.witness import RolledBack
from keycluster.cluster.environment import Bucket, Environment, FolderInUse, ObjectStoreUnfit
from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.records import load_region
from keycluster.cluster.store.errors import StoreError
from keycluster.cluster.versions import OLDEST_SERVED
from keycluster.cluster.wire.struct_types import learn_struct_types
from keycluster.node.common.concurrency.actors import describe
from keycluster.node.common.daemon.seal_wait import Unsealed, wait_for_seal
from keycluster.node.common.daemon.server_process import SWITCH_S, Logging, run_until_signal, spare_collector
from keycluster.node.common.daemon.service_variables import load_service_variables
from keycluster.node.common.monitoring.sealed import SealedListener
from keycluster.node.common.seals.sealing import NodeSecrets, Seal, SealError, open_secrets
from keycluster.node.common.seals.source import open_seal, seal_warning
from keycluster.node.common.settings.seals import SealKind
from keycluster.node.common.settings.toml_file import ConfigError
from keycluster.node.common.system.children import RealChildren, outlive_children
from keycluster.node.common.system.commit import running_commit
from keycluster.node.common.system.environment import MountedDisk, RealDisk, real_environment
from keycluster.node.common.system.hardening import Hardening
from keycluster.node.common.system.installation import build_on_disk
from keycluster.node.common.system.known_addresses import keep_addresses
from keycluster.node.common.system.memory_budget import divide_memory
from keycluster.node.common.system.mounts import require_mount
from keycluster.node.common.system.network import RealNetwork
from keycluster.node.common.system.resources import usable_cores, usable_memory
from keycluster.node.common.system.row_sums import sum_on_all_cores
from keycluster.node.common.system.variables import NodeVariables
from keycluster.node.kms.config import NodeConfig, load_config
from keycluster.node.kms.run import Node
from keycluster.node.kms.serving.framework.node_context import CACHE_BYTES_MAX
from keycluster.node.kms.startup.findings import NextStart
from keycluster.node.kms.startup.variables import check_variables
from keycluster.node.kms.upkeep.consensus.peers import RejectedByPeer
from keycluster.node.kms.upkeep.data_directory import (
    DROPPED_NAME,
    ROLLED_BACK_NAME,
    Stores,
    holds_node,
    is_dropped,
    is_rolled_back,
    lock_data,
    open_stores,
)
from keycluster.node.kms.upkeep.membership.forgotten import FAREWELL_START

REQUEST_SERVER_MODULE: Final = "keycluster.cli.request_server_process"
CACHE_PART: Final = 8
CACHE_BYTES_DEFAULT_MAX: Final = 1 << 30
PROCESSES_DEFAULT_MAX: Final = 4
PROCESS_MEMORY: Final = 512 << 20
"""A node defaults to at most one process per this much memory. Each needs 80 MiB plus its cache."""

STOPPED_BY = (StoreError, RolledBack, StateDiverged, RejectedByPeer, InvariantBroken, OSError)
"""Fatal errors whose messages are meant for the operator. Any other exception is a bug and prints a traceback."""
ROLLBACK_ADVICE: Final = (
    "if the region serves, replace this node. Otherwise run `keycluster region recover` on a member that wasn't rolled "
    'back, such as a standby, or restore the archive. See "After a rollback" in the manual'
)

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class OpenDataDirectory:
    """A stopped node's data directory, locked, unsealed and verified."""

    seal: Seal
    secrets: NodeSecrets
    stores: Stores
    close: Callable[[], None]
    seal_warning: str | None = None


def open_node(
    config: NodeConfig,
    *,
    environment: Environment,
    hardening: Hardening,
    logging: Logging | None = None,
    waits: bool = False,
    config_file: Path | None = None,
    variables: NodeVariables | None = None,
) -> tuple[Node, Callable[[], None]]:
    """Opens a node without starting it. Returns it and a function that closes it. Blocking. Raises CommandFailed.

    `logging` configures its request servers. Without it the node runs as a single process. `waits` is passed to
    `open_folder`. `config_file` and `variables` are passed to `Node`.
    """
    sys.setswitchinterval(SWITCH_S)
    with ExitStack() as opened:
        folder = open_folder(config, environment=environment, waits=waits)
        opened.callback(folder.close)
        _check_hold(config, folder.stores.state.view)
        memory, processes = usable_memory(), 1
        # The processes share 64-bit words, which must be written atomically.
        if logging is not None and sys.maxsize > 1 << 32:
            processes = config.processes or default_processes(usable_cores(), memory)
            children = _children(config, environment, logging)
            opened.callback(children.close)
            environment = replace(environment, children=children)
        cache_bytes = config.cache_bytes or processes * default_cache_bytes(memory // processes)
        has_helper = any(seal.kind not in (SealKind.KEY_FILE, SealKind.PASSPHRASE) for seal in config.seal.each)
        budget = divide_memory(
            memory,
            processes=processes,
            cache_bytes=cache_bytes,
            has_seal_helper=has_helper,
            has_bucket=isinstance(config.audit.objects, Bucket),
        )
        if budget.total_bytes > memory:
            log.warning(
                "the node may run out of memory: raise its limit, or lower `processes` or `cache_bytes` in [serve]",
                limit_mib=memory >> 20,
                needed_mib=budget.total_bytes >> 20,
            )
        environment = replace(environment, lookup_limits=budget.lookup)
        try:
            node = Node(
                replace(config, cache_bytes=cache_bytes, processes=processes),
                environment=environment,
                secrets=folder.secrets,
                seal=folder.seal,
                stores=folder.stores,
                hardening=replace(hardening, seal_warning=folder.seal_warning),
                config_file=config_file,
                variables=variables,
                commit=running_commit(),
            )
        except (SealError, StoreError, ObjectStoreUnfit) as error:
            raise CommandFailed(str(error)) from None
        return node, opened.pop_all().close


def _check_hold(config: NodeConfig, state: StateReader) -> None:
    """The node could serve only by raising a version that the operator has held, to keep a way back."""
    region, held = load_region(state), config.hold_version
    if region is not None and held is not None and max(held, region.version) < OLDEST_SERVED:
        raise CommandFailed(
            f"hold_version = {held} keeps the region in version {region.version}, which this release doesn't serve",
            hint="remove that setting, which ends the way back, or run the release before",
        )


def _children(config: NodeConfig, environment: Environment, logging: Logging) -> RealChildren:
    log_format = "json" if logging.json else "text"
    command = [*child_command(REQUEST_SERVER_MODULE), build_on_disk(), logging.level, log_format]
    return RealChildren(command, data=config.data, network=cast(RealNetwork, environment.network), log=logging.file)


def default_processes(cores: int, memory: int) -> int:
    """Returns the default number of processes for a node with these cores and this much memory."""
    return max(1, min(cores, memory // PROCESS_MEMORY, PROCESSES_DEFAULT_MAX))


def default_cache_bytes(memory: int) -> int:
    """Returns the default cache limit for a process with this much memory. The cache grows only as keys are used."""
    return max(CACHE_BYTES_MAX, min(memory // CACHE_PART, CACHE_BYTES_DEFAULT_MAX))


def open_folder(
    config: NodeConfig, *, environment: Environment, waits: bool = False, for_recovery: bool = False
) -> OpenDataDirectory:
    """Opens, locks and unseals the node's data directory; the caller closes it. Blocking. Raises CommandFailed.

    With `waits`, which needs the main thread, unavailable seals are retried. A rolled-back node opens only
    `for_recovery`.
    """
    learn_struct_types()
    if not holds_node(config.data, environment.disk):
        raise CommandFailed(
            f"{config.data} holds no node yet",
            hint="mount its disk or, on a new machine, run `keycluster setup`, `region init` or `node join`",
        )
    try:
        unlock = lock_data(config.data, environment.disk)
    except PermissionError as error:
        raise CommandFailed(
            reason(error), hint="run the node as the user that ran `region init` or `node join`"
        ) from None
    except OSError as error:
        raise CommandFailed(reason(error)) from None
    except FolderInUse as error:
        raise CommandFailed(str(error)) from None
    try:
        _refuse_if_dropped(config, environment)
        if not for_recovery:
            _refuse_if_rolled_back(config, environment)
        outlive_children(config.data)
        unsealed = _unseal(config, environment, waits=waits)
        seal = unsealed.seal
        secrets = open_secrets(seal, region=config.region, node=config.node, data=config.data, disk=environment.disk)
        on_all_cores = partial(sum_on_all_cores, environment.helpers)
        stores = open_stores(config, secrets, environment=environment, sum_elsewhere=on_all_cores)
    except (SealError, StoreError, FolderInUse) as error:
        unlock()
        raise CommandFailed(str(error)) from None
    except BaseException:
        unlock()
        raise

    def close() -> None:
        stores.log.close()
        stores.state.close()
        unlock()

    return OpenDataDirectory(seal, secrets, stores, close, unsealed.warning)


def _refuse_if_dropped(config: NodeConfig, environment: Environment) -> None:
    if is_dropped(config.data, environment.disk):
        raise CommandFailed(
            f"{FAREWELL_START}{config.node}: `region recover` dropped it, as {config.data / DROPPED_NAME} records",
            hint="join again with an empty data directory and a new node id",
        )


def _refuse_if_rolled_back(config: NodeConfig, environment: Environment) -> None:
    # security.md, 5. If the peer that noticed is down at this start, a sole voter would serve keys that were disabled.
    if is_rolled_back(config.data, environment.disk):
        raise CommandFailed(
            f"node {config.node} doesn't start: it was rolled back and may neither vote nor serve, as "
            f"{config.data / ROLLED_BACK_NAME} records",
            hint=ROLLBACK_ADVICE,
        )


def _unseal(config: NodeConfig, environment: Environment, *, waits: bool) -> Unsealed:
    if not waits:
        return Unsealed(open_seal(config, disk=environment.disk), seal_warning(config))
    with closing(SealedListener(config.metrics, network=RealNetwork(), native=config.native.listen)) as listener:
        return wait_for_seal(config, environment.disk, report=listener.report)


async def run_node(node: Node) -> None:
    """Runs the node until SIGINT or SIGTERM. Raises CommandFailed after a fatal error."""
    log.info("node starts", release=version("keycluster"), commit=running_commit())
    try:
        await run_until_signal(node, node.member.consensus.may_serve)
    except BaseExceptionGroup as group:
        raise failure_of(node, group) from None


def failure_of(node: Node, group: BaseExceptionGroup[BaseException]) -> CommandFailed:
    """Converts a node's expected fatal errors (`STOPPED_BY`) to one CommandFailed. Re-raises a group with others.

    If the node was dropped or rolled back, this records that in its data directory. Blocking.
    """
    if (farewell := group.subgroup(_is_farewell)) is not None:
        # The dropped voters may be a quorum of their old membership, and would serve if they couldn't reach the region.
        _write_marker(node.config.data / DROPPED_NAME, farewell)
    if (rollback := group.subgroup(RolledBack)) is not None:
        _write_marker(node.config.data / ROLLED_BACK_NAME, rollback)
    expected, others = group.split(STOPPED_BY)
    if others is not None or expected is None:
        raise group
    hint = None if rollback is None else ROLLBACK_ADVICE
    return CommandFailed(f"node {node.config.node} stops: {describe(expected)}", hint=hint)


def _write_marker(path: Path, cause: BaseException) -> None:
    try:
        RealDisk().replace(path, f"{describe(cause)}\n".encode())
    except (OSError, StoreError) as error:
        log.warning("can't record that this node must not start again: disable its service", reason=str(error))


def _is_farewell(error: BaseException) -> bool:
    return isinstance(error, RejectedByPeer) and str(error).startswith(FAREWELL_START)


def load_node(config_file: Path) -> tuple[NodeConfig, Environment, NodeVariables]:
    """Loads all that a node needs from beside its data directory. Blocking. Raises CommandFailed."""
    variables, config_file = load_service_variables(config_file), config_file.absolute()
    try:
        config = load_config(config_file)
    except ConfigError as error:
        raise CommandFailed(str(error)) from None
    for finding in check_variables(NextStart(config=config, config_file=config_file, variables=variables.at_start)):
        raise CommandFailed(finding.text)
    environment = real_environment(variables)
    disks = {
        table: MountedDisk(partial(require_mount, config_file, place))
        for table, place in config.stores.items()
        if isinstance(place, Path)
    }
    objects_disk = disks.get("audit", environment.objects_disk)
    return config, replace(environment, objects_disk=objects_disk, archive_disk=disks.get("archive")), variables


def run_node_process(config_file: Path, *, hardening: Hardening, logging: Logging) -> None:
    """Opens, runs and closes the node. Blocks until it stops. Raises CommandFailed."""
    config, environment, variables = load_node(config_file)
    keep_addresses(config.data, environment.disk)
    node, close = open_node(
        config,
        environment=environment,
        hardening=hardening,
        logging=logging,
        waits=True,
        config_file=config_file,
        variables=variables,
    )
    try:
        spare_collector()
        trio.run(run_node, node)
    finally:
        close()
