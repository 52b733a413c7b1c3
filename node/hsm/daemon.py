"""`keycluster hsm run`: the process of one HSM node."""

from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final

import structlog
import trio

from keycluster.cluster.command_failure import CommandFailed, reason
from keycluster.cluster.environment import Clock, Environment, FolderInUse
from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.store.errors import StoreError
from keycluster.cluster.wire.struct_types import learn_struct_types
from keycluster.node.common.concurrency.actors import ActorSpec, OnFailure, describe
from keycluster.node.common.daemon.seal_wait import wait_for_seal
from keycluster.node.common.daemon.server_process import run_until_signal
from keycluster.node.common.monitoring.sealed import SealedListener
from keycluster.node.common.object_stores.directory_archive import open_archive
from keycluster.node.common.seals.monitor import SealMonitor
from keycluster.node.common.seals.sealing import Seal, SealedContent, SealError, open_bytes, read_sealed
from keycluster.node.common.seals.server import EVENT_NAME, SealChange, SealServer
from keycluster.node.common.seals.source import seal_warning
from keycluster.node.common.settings.toml_file import ConfigError
from keycluster.node.common.system.environment import real_environment
from keycluster.node.common.system.known_addresses import keep_addresses
from keycluster.node.common.system.placement import key_files_on_data_disk
from keycluster.node.common.system.variables import NodeVariables
from keycluster.node.hsm.config import HsmConfig, load_hsm_config
from keycluster.node.hsm.monitoring.listener import add_monitoring
from keycluster.node.hsm.run import HsmNode
from keycluster.node.hsm.state.log import NotLogged
from keycluster.node.hsm.state.log_files import LogEntry
from keycluster.node.hsm.state.secrets import LOCK_NAME, open_hsm_secrets, open_records
from keycluster.node.hsm.token.interface import TokenError

STOPPED_BY: Final = (StoreError, TokenError, InvariantBroken, OSError)
"""Fatal errors whose messages are meant for the officer. Any other exception is a bug and prints a traceback."""


log = structlog.get_logger(__name__)


def run_hsm_node_process(path: Path, variables: NodeVariables) -> None:
    """Runs the node and blocks until it stops. Raises CommandFailed."""
    learn_struct_types()
    try:
        config, environment = load_hsm_config(path), real_environment(variables)
    except ConfigError as error:
        raise CommandFailed(str(error)) from None
    if not config.data.exists():
        raise CommandFailed(f"{config.data} holds no HSM node yet", hint="run `keycluster hsm init` or `hsm join`")
    try:
        unlock = environment.disk.lock(config.data / LOCK_NAME)
    except FolderInUse as error:
        raise CommandFailed(str(error)) from None
    except OSError as error:
        raise CommandFailed(reason(error)) from None
    try:
        keep_addresses(config.data, environment.disk)
        _run(config, path, environment, variables)
    finally:
        unlock()


def _run(config: HsmConfig, path: Path, environment: Environment, variables: NodeVariables) -> None:
    disk = environment.disk
    try:
        seal = _unseal(config, environment)
        secrets = open_hsm_secrets(seal, data=config.data, disk=disk)
        content = open_bytes(read_sealed(config.data, disk), seal)
        if not secrets.is_joined:
            raise CommandFailed(f"{config.data} isn't a member yet", hint="run `keycluster hsm init` or `join` again")
        if (secrets.node, secrets.az) != (config.node, config.az):
            raise CommandFailed(f"{config.data} belongs to {secrets.node} in {secrets.az}: the configuration differs")
        warning = seal_warning(config)
        if warning:
            log.warning("the seal isn't safe", reason=warning)
        store = open_records(config, secrets, disk=disk, entropy=environment.entropy)
    except (SealError, StoreError) as error:
        raise CommandFailed(str(error)) from None
    try:
        node = HsmNode(config, environment=environment, secrets=secrets, store=store, open_store=open_archive)
        monitor = SealMonitor(config, path, disk, find_key_files=key_files_on_data_disk)
        node.members.key_files_on_data_disk = lambda: monitor.key_files
        file = SealedContent(content, seal, data=config.data, disk=disk, entropy=environment.entropy)
        record = partial(_log_seal_change, node, environment.clock)
        node.extra_actors += SealServer(monitor, file, entropy=environment.entropy, record=record).actors()
        node.extra_actors.append(ActorSpec("environment file", variables.run, OnFailure.RESTART))
        add_monitoring(node, environment=environment, seals=lambda: monitor.health)
        trio.run(_serve, node)
    except TokenError as error:
        raise CommandFailed(str(error)) from None
    finally:
        store.close()


async def _log_seal_change(node: HsmNode, clock: Clock, change: SealChange) -> bool:
    client, subject = f"uid {change.user_id}", f"{change.stage}: {', '.join(change.seals)}"
    node.log.put(LogEntry(clock.wall(), client, "local", change.invoked_by, EVENT_NAME, subject, "", ""))
    try:
        await node.log.kept()
    except NotLogged:
        return False
    return True


def _unseal(config: HsmConfig, environment: Environment) -> Seal:
    if config.metrics is None or config.metrics.tls:  # The port's certificate is sealed too.
        return wait_for_seal(config, environment.disk).seal
    with closing(SealedListener(config.metrics, network=environment.network)) as listener:
        return wait_for_seal(config, environment.disk, report=listener.report).seal


async def _serve(node: HsmNode) -> None:
    try:
        await run_until_signal(node, lambda: node.others.has_caught_up)
    except BaseExceptionGroup as group:
        expected, others = group.split(STOPPED_BY)
        if others is not None or expected is None:
            raise
        raise CommandFailed(f"HSM node {node.config.node} stops: {describe(expected)}") from None
