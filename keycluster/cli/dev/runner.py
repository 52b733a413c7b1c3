"""`keycluster dev`: runs one or more regions of real node processes on one machine.

It automates an operator's steps (operate/install.md): it creates the region on the first node, and joins each further
node with a token. It saves its settings in the directory (settings.py), so a restart finds the same keys, even if the
previous run was interrupted during setup.

    DIR/dev.json            settings and credentials (0600), written before anything else
    DIR/lock                held while this process runs
    DIR/endpoints.json      written once all nodes serve, and removed on exit
    DIR/ca.pem              the CA certificates that clients trust
    DIR/dev.log             the log of nodes inside this process
    DIR/console.log         the log of the web console, once it has been opened
    DIR/objects/            the audit trail of all nodes, unless --objects names another location
    DIR/prices.toml         the user's price file for usage reports, if there is one
    DIR/REGION/NODE/        node.toml, seal.key, data/, node.log
    DIR/hsm/                HSM nodes and their tenant (hsm_nodes.py)

Nodes are children of this process and exit with it. A node that dies isn't restarted, so that users can observe a
failover. If every region has one node, the nodes run inside this process.
"""

import argparse
import os
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import trio

from keycluster import Credentials, KeyClient, NodeAddress, errors
from keycluster import Endpoints as ClientEndpoints
from keycluster.cli.common.endpoints_file import Endpoints, write_endpoints, write_private
from keycluster.cli.common.output import CommandFailed, Output, failing_on
from keycluster.cli.dev.console import DevConsole
from keycluster.cli.dev.directory import (
    CA_FILE,
    ENDPOINTS,
    LOG,
    OBJECTS,
    check_new,
    check_own,
    locked,
    remove_endpoints,
)
from keycluster.cli.dev.hsm_nodes import FOLDER as HSM_FOLDER
from keycluster.cli.dev.hsm_nodes import DevHsms
from keycluster.cli.dev.key_store import provide_store
from keycluster.cli.dev.links import link_regions
from keycluster.cli.dev.listening import LOOPBACK, PLAIN_HTTP_WARNING, ApiHosts, api_hosts
from keycluster.cli.dev.processes import STOP_S_MAX, Processes
from keycluster.cli.dev.seed_file import Seed, read_seed
from keycluster.cli.dev.seeding import apply_seed, check_fixed, first_commands, replicate_seed
from keycluster.cli.dev.settings import HOST, DevNode, DevSettings, Seeded, is_free, remember, settle
from keycluster.cluster.environment import Bucket, FolderInUse, ObjectStoreUnfit
from keycluster.cluster.schema.region.members import MemberRole
from keycluster.cluster.types import AccountId, NodeId
from keycluster.cluster.versions import KNOWN
from keycluster.node.common.daemon.server_process import Logging, set_up_logging, spare_collector, stop_on_signal
from keycluster.node.common.identity.pki import to_pem
from keycluster.node.common.seals.sealing import SealError, open_secrets
from keycluster.node.common.seals.source import open_seal
from keycluster.node.common.settings.listeners import ListenerConfig, MetricsConfig
from keycluster.node.common.settings.seals import SealConfig, SealKind
from keycluster.node.common.settings.values import parse_objects
from keycluster.node.common.system.environment import real_environment
from keycluster.node.common.system.hardening import Hardening
from keycluster.node.kms.config import (
    AWS_CONNECTIONS_MAX,
    NATIVE_CONNECTIONS_MAX,
    PEER_CONNECTIONS_MAX,
    AuditConfig,
    NodeConfig,
    write_config,
)
from keycluster.node.kms.daemon import failure_of, open_node
from keycluster.node.kms.upkeep.data_directory import DirectoryTaken, holds_node, lock_data
from keycluster.node.kms.upkeep.membership.bootstrap import found_region
from keycluster.node.kms.upkeep.membership.endpoint_node import EndpointNode
from keycluster.node.kms.upkeep.membership.join_token import parse_join_token
from keycluster.node.kms.upkeep.membership.joining import JoinFailed, join_region

START_S_MAX = 60.0
LOOK_AGAIN_S = 0.02
PATIENCE_S_MIN, PATIENCE_S_MAX = 0.3, 5.0  # The timeout per attempt to reach a starting node; grows each time.
RISE_S_MAX = 5.0
"""The longest wait for a region to upgrade to the newest version, which it can't do while a node is down."""
PRICES = "prices.toml"
DELIVER_SECONDS = 10
"""Short, so that the audit trail appears quickly during development."""
DIGEST_SECONDS = 60  # The default of an hour is too long for development.

Key = tuple[str, str]  # A region's name and a node's id.


def run_dev(options: argparse.Namespace, output: Output, hardening: Hardening) -> None:
    """Runs until a signal arrives or all nodes have exited. Raises CommandFailed or OSError."""
    seed = None if options.seed is None else read_seed(options.seed)
    for warning in () if seed is None else seed.warnings:
        print(f"warning: {options.seed}: {warning}", file=sys.stderr, flush=True)
    hosts = api_hosts(options.listen)
    if options.dir is not None:
        _run_in(options.dir.absolute(), options, output, hardening, seed=seed, hosts=hosts)
        return
    with TemporaryDirectory(prefix="keycluster-dev-") as folder:
        try:
            _run_in(Path(folder), options, output, hardening, seed=seed, hosts=hosts)
        except CommandFailed as failure:
            if folder in (failure.hint or ""):
                failure.hint = "run it with --dir DIR to keep the nodes' logs"
            raise


def _run_in(
    folder: Path,
    options: argparse.Namespace,
    output: Output,
    hardening: Hardening,
    *,
    seed: Seed | None,
    hosts: ApiHosts,
) -> None:
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    check_new(folder)
    with locked(folder):
        settings = settle(options, folder)
        check_own(folder, settings)
        remove_endpoints(folder, settings)  # A killed run leaves it behind.
        dev = Dev(folder, settings, output, hardening, seed=seed, hosts=hosts)
        dev.check_place()
        try:
            with (folder / LOG).open("a") as log:
                dev.logging = set_up_logging("info", log)
                trio.run(dev.run)
        finally:
            remove_endpoints(folder, settings)


class Dev:
    """One run of `keycluster dev`."""

    def __init__(
        self,
        folder: Path,
        settings: DevSettings,
        output: Output,
        hardening: Hardening,
        *,
        seed: Seed | None = None,
        hosts: ApiHosts = LOOPBACK,
    ) -> None:
        self._folder = folder
        self._seed = seed
        self._hosts = hosts
        self._settings = settings
        self._output = output
        self._hardening = hardening
        self.logging: Logging | None = None
        """The logging settings for the request servers of in-process nodes."""
        self._environment = real_environment()
        self._objects = parse_objects("objects", settings.objects or str(folder / OBJECTS), folder)
        self._prices = folder / PRICES if (folder / PRICES).exists() else None
        self._authorities: dict[str, str] = {}  # By region: its client CA, PEM.
        self._processes = Processes()
        self._hsms = None if settings.hsm is None else DevHsms(folder, settings.hsm, self._processes, self._environment)
        self._store: str | None = None  # The custom key store that uses the HSM nodes.
        self._pids: dict[Key, int] = {}
        self._serves = {region: trio.Event() for region in settings.regions}  # Set once a node of the region serves.
        self._stop = trio.Event()
        self._is_one_process = all(len(nodes) == 1 for nodes in settings.regions.values())

    def check_place(self) -> None:
        """Waits for the nodes of a killed run to exit, and checks the ports and the bucket. Raises CommandFailed."""
        if isinstance(self._objects, Bucket):
            with failing_on(ObjectStoreUnfit):
                self._environment.open_bucket(self._objects)
        self._check_seed()
        deadline = time.monotonic() + STOP_S_MAX
        for region, node, folder, ports in self._places():
            data = folder / "data"
            while data.is_dir() and self._is_in_use(data):
                if time.monotonic() > deadline:
                    raise CommandFailed(f"another process is using {data}", hint="is the node still running?")
                time.sleep(LOOK_AGAIN_S)
            for port in ports:
                if not (is_free(port) and is_free(port, self._hosts.listen)):
                    raise CommandFailed(
                        f"port {port} of node {node} in {region} is taken by another program",
                        hint=f"the nodes' ports can't change: stop that program (`ss -ltnp 'sport = :{port}'` shows "
                        "it)",
                    )

    def _check_seed(self) -> None:
        """Checks the seed against existing regions, and records it for new ones. Raises CommandFailed."""
        seed, settings = self._seed, self._settings
        if seed is not None and any(user.access_key_id == settings.access_key_id for user in seed.users):
            raise CommandFailed(f"{seed.path}: a user has the operator's access key id, {settings.access_key_id}")
        for region in settings.regions:
            if not self._existing(region):
                settings.linked = [name for name in settings.linked if name != region]
                settings.seeded[region] = Seeded({} if seed is None else seed.fingerprints())
            elif seed is not None:
                check_fixed(seed, settings.seeded.setdefault(region, Seeded({})).fixed, region=region)
        remember(settings, self._folder)

    def _places(self) -> Iterator[tuple[str, str, Path, Sequence[int]]]:
        """Yields each node's region, name, directory and ports."""
        for region, nodes in self._settings.regions.items():
            for node in nodes:
                yield region, node.id, self._node_folder(region, node), (*node.ports, node.metrics_port)
        if self._settings.hsm is not None:
            for hsm in self._settings.hsm.nodes:
                yield self._settings.hsm.region, hsm.id, self._folder / HSM_FOLDER / hsm.id, hsm.ports

    def _is_in_use(self, data: Path) -> bool:
        try:
            lock_data(data, self._environment.disk)()
        except FolderInUse:
            return True
        return False

    async def run(self) -> None:
        """Starts all nodes, prints their addresses, waits for a stop signal, and stops all nodes."""
        try:
            async with trio.open_nursery() as nursery:
                await nursery.start(stop_on_signal, self._stop)
                # In-process nodes shut down gracefully, without cancellation.
                async with trio.open_nursery() as inside:
                    with trio.CancelScope() as until_stopped:
                        nursery.start_soon(self._cancel_when_stopped, until_stopped)
                        await self._start_and_watch(inside)
                nursery.cancel_scope.cancel()
        except BaseExceptionGroup as group:
            raise _first_failure(group) from None
        finally:
            with trio.CancelScope(shield=True):
                await self._processes.stop()

    async def _cancel_when_stopped(self, scope: trio.CancelScope) -> None:
        await self._stop.wait()
        scope.cancel()

    async def _start_and_watch(self, inside: trio.Nursery) -> None:
        async with trio.open_nursery() as starts:
            for region in self._settings.regions:
                starts.start_soon(self._start_region, region, inside)
            if self._hsms is not None:
                starts.start_soon(self._hsms.start)
        await self._link_regions()
        if self._seed is not None:
            await self._apply_seed(self._seed)
        if self._hsms is not None:
            await self._connect_store(self._hsms)
        console = DevConsole()
        self._announce(console)
        async with trio.open_nursery() as watchers:
            watchers.start_soon(console.run, self._processes, self._folder / ENDPOINTS)
            kms_nodes = {self._name(region, node) for region, node in self._pids}
            for name in set(self._processes) - kms_nodes:
                watchers.start_soon(self._watch, name)
            if self._is_one_process:
                await trio.sleep_forever()
            async with trio.open_nursery() as kms_watchers:
                for name in set(self._processes) & kms_nodes:
                    kms_watchers.start_soon(self._watch, name)
            raise CommandFailed("all nodes have exited")

    # Starting.

    async def _start_region(self, region: str, inside: trio.Nursery) -> None:
        nodes = self._settings.regions[region]
        self._authorities[region] = await trio.to_thread.run_sync(self._found_if_new, region)
        write_private(self._folder / CA_FILE, "".join(self._authorities[name] for name in sorted(self._authorities)))
        with trio.move_on_after(START_S_MAX) as scope:
            async with trio.open_nursery() as starts:
                for node in nodes:
                    starts.start_soon(self._bring_up, region, node, inside)
        if scope.cancelled_caught:
            raise CommandFailed(
                f"region {region} does not serve within {START_S_MAX:.0f} s",
                hint=f"see {self._folder / region}/*/node.log",
            )
        with trio.move_on_after(RISE_S_MAX), suppress(errors.KmsError, errors.KeyClientError):
            for node in self._serving(region):
                await self._until_it_has_risen(region, node)

    async def _apply_seed(self, seed: Seed) -> None:
        """The first region comes last, because a key's policy or state there may forbid its replication."""
        first, *others = self._settings.regions
        for region in (*others, first):
            if self._settings.seeded[region].applied == seed.digest:
                continue
            async with self._client(region, self._serving(region)) as client:
                if region != first:
                    async with self._client(first, self._serving(first), timeout=START_S_MAX) as primary:
                        await replicate_seed(seed, primary, client, region=region)
                await apply_seed(seed, client)
            self._settings.seeded[region].applied = seed.digest
            remember(self._settings, self._folder)

    async def _until_it_has_risen(self, region: str, node: DevNode) -> None:
        """Waits for the newest region version, which a region from an older release reaches after its start."""
        async with self._client(region, [node]) as client:
            while ((await client.node_status()).version or 0) < KNOWN.newest:
                await trio.sleep(LOOK_AGAIN_S)

    def _found_if_new(self, region: str) -> str:
        """Creates the region unless one of its nodes exists. Returns its client CA in PEM. Blocking.

        If only the first node's directory was removed, that node joins again instead of creating a second region.
        """
        made = self._existing(region)
        node = (made or self._settings.regions[region])[0]
        config = self._config(region, node)
        disk = self._environment.disk
        try:
            if not made:
                account = AccountId(self._settings.account)
                found_region(
                    config,
                    account=account,
                    access_key=self._settings.access_key,
                    environment=self._environment,
                    first_commands=partial(
                        first_commands,
                        self._seed,
                        account,
                        self._environment.entropy,
                        is_first_region=region == next(iter(self._settings.regions)),
                    ),
                )
            secrets = open_secrets(
                open_seal(config, disk=disk), region=region, node=config.node, data=config.data, disk=disk
            )
        except (DirectoryTaken, SealError) as error:
            raise CommandFailed(f"node {node.id} of {region}: {error}") from None
        return to_pem(secrets.client_ca)

    async def _bring_up(self, region: str, node: DevNode, inside: trio.Nursery) -> None:
        if not self._is_made(self._config(region, node)):
            await self._serves[region].wait()
            await self._join(region, node)
        await self._start_node(region, node, inside)
        try:
            await self._until_it_serves(region, node)
        except CommandFailed:
            if not await self._was_removed(region, node):
                raise
            self._pids.pop((region, node.id))
            print(f"node {region} {node.id} was removed from the region", file=sys.stderr, flush=True)
            return
        self._serves[region].set()

    async def _join(self, region: str, node: DevNode) -> None:
        try:
            async with self._client(region, self._existing(region)) as client:
                issued = await client.issue_join_token(az=node.az, role=node.role)
            await join_region(self._config(region, node), parse_join_token(issued.token), environment=self._environment)
        except (JoinFailed, DirectoryTaken, SealError, errors.KmsError, errors.KeyClientError) as error:
            raise CommandFailed(f"node {node.id} can't join {region}: {error}") from None

    async def _start_node(self, region: str, node: DevNode, inside: trio.Nursery) -> None:
        config = self._config(region, node)
        folder = self._node_folder(region, node)
        write_private(folder / "node.toml", write_config(config))
        if self._is_one_process:
            self._pids[region, node.id] = os.getpid()
            await inside.start(self._run_inside, config, folder / "node.toml")
            return
        name = self._name(region, node.id)
        self._pids[region, node.id] = self._processes.start(name, "node", "run", config=folder / "node.toml")

    async def _run_inside(
        self, config: NodeConfig, file: Path, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        node, close = await trio.to_thread.run_sync(
            lambda: open_node(
                config, environment=self._environment, hardening=self._hardening, logging=self.logging, config_file=file
            )
        )
        try:
            spare_collector()
            await node.run(self._stop, task_status)
        except BaseExceptionGroup as group:
            raise failure_of(node, group) from None
        finally:
            close()

    async def _until_it_serves(self, region: str, node: DevNode) -> None:
        """Waits until the node has a lease and its configured role. Raises CommandFailed if it exits first."""
        await self._processes.until_it_listens(self._name(region, node.id), node.native_port, self._hosts.advertised)
        patience = PATIENCE_S_MIN
        while True:
            try:
                async with self._client(region, [node], timeout=patience) as client:
                    while True:
                        status = await client.node_status()
                        if status.serving and status.role == node.role:
                            return
                        self._processes.check_alive(self._name(region, node.id))
                        await trio.sleep(LOOK_AGAIN_S)
            except errors.KmsError, errors.KeyClientError:
                self._processes.check_alive(self._name(region, node.id))
                await trio.sleep(LOOK_AGAIN_S)
                patience = min(patience * 1.5, PATIENCE_S_MAX)

    async def _was_removed(self, region: str, node: DevNode) -> bool:
        """Whether the region's other nodes say that this one isn't a member."""
        others = [other for other in self._settings.regions[region] if other is not node]
        if not others:
            return False
        try:
            async with self._client(region, others) as client:
                members = (await client.node_status()).members
        except errors.KmsError, errors.KeyClientError:
            return False
        return all(member.node_id != node.id or member.role is None for member in members)

    async def _link_regions(self) -> None:
        settings = self._settings
        new = [region for region in settings.regions if region not in settings.linked]
        if len(settings.regions) > 1 and new:
            clients = {name: self._client(name, self._serving(name), timeout=START_S_MAX) for name in settings.regions}
            await link_regions(clients, new=new, account=settings.account)
            settings.linked = list(settings.regions)
            remember(settings, self._folder)

    async def _connect_store(self, hsms: DevHsms) -> None:
        """Creates and connects the custom key store, if necessary. The region and the HSM nodes must be serving."""
        settings = self._settings.hsm
        assert settings is not None
        nodes = self._serving(settings.region)
        try:
            async with self._client(settings.region, nodes, timeout=START_S_MAX) as client:
                self._store = await provide_store(
                    client,
                    [node.id for node in nodes],
                    hsms.officer,
                    environment=self._environment,
                    is_new=not settings.has_store,
                )
        except (errors.KmsError, errors.KeyClientError) as error:
            raise CommandFailed(f"no custom key store in {settings.region}: {error}") from None
        if not settings.has_store:
            settings.has_store = True
            remember(self._settings, self._folder)

    def _existing(self, region: str) -> list[DevNode]:
        """The region's nodes that have a data directory."""
        return [node for node in self._settings.regions[region] if self._is_made(self._config(region, node))]

    def _serving(self, region: str) -> list[DevNode]:
        """The region's nodes that were started and not removed from it."""
        return [node for node in self._settings.regions[region] if (region, node.id) in self._pids]

    # Configuration and addresses of nodes.

    def _config(self, region: str, node: DevNode) -> NodeConfig:
        folder = self._node_folder(region, node)
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        peer = f"{HOST}:{node.peer_port}"
        native, aws = self._hosts.addresses(node.native_port), self._hosts.addresses(node.aws_port)
        return NodeConfig(
            region=region,
            node=NodeId(node.id),
            az=node.az,
            role=MemberRole(node.role),
            data=folder / "data",
            seal=SealConfig(SealKind.KEY_FILE, path=folder / "seal.key"),
            peer=ListenerConfig(peer, peer, tls=True, connections_max=PEER_CONNECTIONS_MAX),
            native=ListenerConfig(*native, tls=True, connections_max=NATIVE_CONNECTIONS_MAX),
            aws=ListenerConfig(*aws, tls=self._settings.tls, connections_max=AWS_CONNECTIONS_MAX, is_dev=True),
            audit=AuditConfig(
                objects=self._objects,
                deliver_seconds=DELIVER_SECONDS,
                digest_seconds=DIGEST_SECONDS,
                prices=self._prices,
            ),
            metrics=MetricsConfig(f"{HOST}:{node.metrics_port}"),
            processes=self._settings.processes,
        )

    def _name(self, region: str, node: str) -> str:
        """Returns the node's name for messages."""
        return f"{node} of {region}"

    def _node_folder(self, region: str, node: DevNode) -> Path:
        return self._folder / region / node.id

    def _endpoints(self) -> Endpoints:
        return Endpoints(
            regions={
                region: [
                    EndpointNode.of(self._config(region, node), pid=self._pids[region, node.id])
                    for node in nodes
                    if (region, node.id) in self._pids
                ]
                for region, nodes in self._settings.regions.items()
            },
            account=self._settings.account,
            access_key_id=self._settings.access_key_id,
            secret_access_key=self._settings.secret_access_key,
            ca_file=str(self._folder / CA_FILE),
            hsm=None if self._hsms is None else self._hsms.endpoints(self._store),
        )

    def _is_made(self, config: NodeConfig) -> bool:
        return holds_node(config.data, self._environment.disk)

    def _client(self, region: str, nodes: Sequence[DevNode], *, timeout: float = PATIENCE_S_MAX) -> KeyClient:
        """An operator's client for these nodes."""
        settings = self._settings
        endpoints = ClientEndpoints(
            region=region,
            nodes=tuple(
                NodeAddress(NodeId(node.id), node.az, self._hosts.advertised, node.native_port) for node in nodes
            ),
            credentials=Credentials(settings.access_key_id, settings.secret_access_key),
            ca_file=str(self._folder / CA_FILE),
        )
        return KeyClient(endpoints, timeout=timeout)

    # Running and stopping.

    def _announce(self, console: DevConsole) -> None:
        endpoints = self._endpoints()
        path = self._folder / ENDPOINTS
        write_endpoints(path, endpoints, is_secret=False)  # `dev` is exempt from safety rule 7.
        lines = []
        for region, nodes in endpoints.regions.items():
            lines.append(f"region {region} serves")
            lines += [
                f"  {node.id}  {node.az}  {node.role:<8} native {node.native}   aws {node.aws}   pid {node.pid}"
                for node in nodes
            ]
        if self._hsms is not None:
            lines += self._hsms.lines(self._store)
        lines += [f"endpoints and credentials: {path}", console.line, "stop with Ctrl-C"]
        if self._hosts.is_exposed and not self._settings.tls:
            print(PLAIN_HTTP_WARNING.format(host=self._hosts.listen), file=sys.stderr, flush=True)
        self._output.result({"Endpoints": str(path)}, lines=lines)
        sys.stdout.flush()

    async def _watch(self, name: str) -> None:
        """Reports when a node exits. It isn't restarted."""
        status = await self._processes.ended(name)
        if not self._stop.is_set():
            print(f"node {name} has exited with status {status}", file=sys.stderr, flush=True)


def _first_failure(group: BaseExceptionGroup[BaseException]) -> BaseException:
    """The first error that nurseries wrapped, to be shown to the user. Returns the group itself if it has an unexpected
    error, for which the traceback is needed."""
    if group.split((CommandFailed, OSError))[1] is not None:
        return group
    error: BaseException = group
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error
