"""A region of complete nodes in one process.

    async with region_in_process(tmp_path) as region:
        await region.found("n0")
        await region.join("n1", az="b")
        await region.all_serve()
        key = await region.create_key("n1")

Mark the test `virtual_time`, unless it needs real sockets, TLS or threads. Waits for the region's state are driven by
the nodes' own steps (`until`) and have deadlines.
"""

import math
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import trio
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509 import load_pem_x509_certificate

from keycluster import Credentials, Endpoints, KeyClient, NodeAddress
from keycluster.client.endpoints import split_address
from keycluster.client.environment import ClientEnvironment
from keycluster.cluster.environment import Environment
from keycluster.cluster.schema.commands import CommandBody, Outcome, encode_command
from keycluster.cluster.schema.keys.records import KeyRecord, key_row, load_key
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.schema.records import decode_record
from keycluster.cluster.schema.region.members import BeginRemoveMember, JoinTokenRecord, MemberRole
from keycluster.cluster.schema.region.rotation import load_authority
from keycluster.cluster.types import MILLISECOND, AccountId, KeyId, NodeId
from keycluster.cluster.versions import Versions
from keycluster.cluster.wire.operations import CreateKeyRequest
from keycluster.cluster.wire.struct_types import learn_struct_types
from keycluster.node.common.identity.pki import AuthorityName, to_pem
from keycluster.node.common.seals.sealing import open_secrets
from keycluster.node.common.seals.source import open_seal
from keycluster.node.common.settings.listeners import ListenerConfig
from keycluster.node.common.settings.seals import SealConfig, SealKind
from keycluster.node.common.system.hardening import Hardening
from keycluster.node.kms.config import ArchiveConfig, AuditConfig, NodeConfig, TimingConfig, load_config, write_config
from keycluster.node.kms.member import Member
from keycluster.node.kms.monitoring.snapshot import MetricsSnapshot
from keycluster.node.kms.run import Node
from keycluster.node.kms.serving.framework.invocation import Invocation
from keycluster.node.kms.serving.handlers.keys.lifecycle import create_key
from keycluster.node.kms.upkeep.backup.format import OpenedBackup
from keycluster.node.kms.upkeep.data_directory import lock_data, open_stores
from keycluster.node.kms.upkeep.identity.access_keys import AccessKeySecret
from keycluster.node.kms.upkeep.membership.bootstrap import found_region
from keycluster.node.kms.upkeep.membership.join_token import parse_join_token
from keycluster.node.kms.upkeep.membership.joining import join_region
from keycluster.node.kms.upkeep.membership.release import THIS_RELEASE, Release
from keycluster.node.kms.upkeep.membership.restoring import RestoredRegion, restore_region
from keycluster.node.kms.upkeep.membership.token_issue import join_token_text, new_join_token
from keycluster.simulations.region.clients import client_environment
from tests.support.virtual_time import current_environment, is_virtual_time, run_blocking, unused_address
from tests.support.waiting import until

ACCOUNT = AccountId("123456789012")
ACCESS_KEY = AccessKeySecret("AKIAEXAMPLEEXAMPLE12", "secretsecretsecretsecret")
UNTIL_S = 60.0  # Generous, because a busy machine can be slow.
# Slow enough that a busy machine causes no elections. Virtual time has the product's timing.
REAL_TIMING = TimingConfig(election_ns=600 * MILLISECOND, heartbeat_ns=100 * MILLISECOND)


class WatchedMember(Member):
    """A member that reports each of its steps."""

    on_step: Callable[[], None] = staticmethod(lambda: None)

    def stepped(self) -> None:
        super().stepped()
        self.on_step()


class WatchedNode(Node):
    member_type = WatchedMember
    member: WatchedMember


@dataclass
class StartedNode:
    """A started node, and the exception that stopped it, if any."""

    node: WatchedNode
    environment: Environment
    close: Callable[[], None]
    stop: trio.Event
    scope: trio.CancelScope
    ended: trio.Event
    failure: BaseException | None = None

    async def gone(self) -> None:
        """Waits until the node has ended and nothing writes its files any more.

        A node doesn't wait for its writes to an object store (`RealDisk`'s `abandons`). A real node's threads end with
        its process, but here they would go on while the test copies or moves the directory.
        """
        await self.ended.wait()
        disks = [disk for disk in (self.environment.objects_disk, self.environment.archive_disk) if disk]
        await until(lambda: not any(disk.statistics().borrowed_tokens for disk in disks), seconds_max=UNTIL_S)


class RegionInProcess:
    """A region's nodes, keyed by id. Create it with `region_in_process`."""

    def __init__(self, folder: Path, nursery: trio.Nursery, name: str = "us-east-1") -> None:
        self.name = name
        self._folder = folder
        self._nursery = nursery
        self._configs: dict[str, NodeConfig] = {}
        self._moved = trio.Event()
        self.running: dict[str, StartedNode] = {}
        self.environments: dict[str, Environment] = {}
        """A test may replace a node's environment here before the node starts."""
        self.versions: dict[str, Versions] = {}
        """Overrides the versions that a node supports, from its next start."""
        self.archive: ArchiveConfig | None = None
        """The archive's settings for the nodes that are configured from now on."""
        self.adjust: Callable[[NodeConfig], NodeConfig] = lambda config: config
        """Edits the configuration of each new node."""
        self.has_config_files = False
        """Whether nodes start from a configuration file, as real ones do, and so test themselves and their seals."""

    # Nodes

    async def found(self, name: str, *, az: str = "a", version: int | None = None) -> None:
        """Founds the region and starts its first node.

        By default the region starts in the newest version that the node allows, as a real one does. In an older
        `version`, the test's requests race with the leader, which soon raises it.
        """
        config = self._config(name, az, MemberRole.VOTER)
        version = version or config.hold_version or self.versions.get(name, THIS_RELEASE.versions).newest
        operator = {"account": ACCOUNT, "access_key": ACCESS_KEY}
        await run_blocking(
            partial(found_region, config, **operator, environment=current_environment(), version=version)
        )
        await self.start(name)
        await self.until(self.node(name).member.consensus.may_serve)

    async def restore(self, name: str, backup: OpenedBackup, access_key: AccessKeySecret) -> RestoredRegion:
        """Restores the region on a new node, with a new operator's access key, and starts it."""
        operator = {"account": ACCOUNT, "access_key": access_key}
        restore = partial(restore_region, self.configure(name), backup, **operator, environment=current_environment())
        restored = await run_blocking(restore)
        await self.start(name)
        await self.all_serve()
        return restored

    def configure(self, name: str, *, az: str = "a") -> NodeConfig:
        """Returns the configuration for a voter that the test creates itself."""
        return self._config(name, az, MemberRole.VOTER)

    async def join(self, name: str, *, az: str, role: MemberRole = MemberRole.VOTER) -> None:
        """Admits a node through any running node, and starts it."""
        config = self._config(name, az, role)
        asked = next(iter(self.running.values())).node
        context = asked.request_server.context
        issue = new_join_token(role=role, az=az, keyring=context.keyring, entropy=context.entropy)
        record = decode_record(await self._carry_out(asked, issue), JoinTokenRecord)
        text = join_token_text(record, view=context.view, keyring=context.keyring)
        await join_region(config, parse_join_token(text), environment=current_environment())
        await self.start(name)

    async def start(self, name: str) -> None:
        """Starts a node from its directory. Returns once it is up."""
        file = self.config_file(name) if self.has_config_files else None
        if file is not None:
            if not file.exists():
                file.write_text(write_config(self._configs[name]))
            self._configs[name] = load_config(file)
        config = self._configs[name]
        environment = self.environments.get(name) or current_environment()
        release = replace(THIS_RELEASE, versions=self.versions.get(name, THIS_RELEASE.versions))
        node, close = await run_blocking(partial(self._open, config, environment, release, file))
        node.member.on_step = self._step
        running = StartedNode(node, environment, close, trio.Event(), trio.CancelScope(), trio.Event())
        self.running[name] = running
        await self._nursery.start(self._run, running)

    async def restart_with_hold(self, name: str, version: int | None) -> None:
        await self.stop(name)
        self._configs[name] = replace(self._configs[name], hold_version=version)
        await self.start(name)

    def move(self, name: str, *, host: str = "127.0.0.1") -> NodeConfig:
        """Changes a stopped node's addresses, as an operator would in its configuration."""
        peer, native, aws = (unused_address().replace("127.0.0.1", host) for _ in range(3))
        old = self._configs[name]
        self._configs[name] = replace(
            old,
            peer=replace(old.peer, listen=peer, advertised=peer),
            native=replace(old.native, listen=native, advertised=native),
            aws=replace(old.aws, listen=aws, advertised=aws),
        )
        return self._configs[name]

    async def kill(self, name: str) -> None:
        """Stops a node abruptly, without transferring leadership or notifying its peers."""
        running = self.running.pop(name)
        running.scope.cancel()
        await running.gone()

    async def stop(self, name: str) -> None:
        """Stops a node gracefully, as SIGTERM does."""
        running = self.running.pop(name)
        running.stop.set()
        await running.gone()

    async def failure_of(self, name: str) -> BaseException:
        """Waits for a node to fail, and returns its exception."""
        running = self.running[name]
        with trio.fail_after(UNTIL_S):
            await running.gone()
        del self.running[name]
        assert running.failure is not None, f"{name} ended in peace"
        return running.failure

    def node(self, name: str) -> WatchedNode:
        return self.running[name].node

    def config(self, name: str) -> NodeConfig:
        return self._configs[name]

    def config_file(self, name: str) -> Path:
        return self._folder / name / "node.toml"

    def data(self, name: str) -> Path:
        return self._configs[name].data

    # Waiting

    async def until(self, condition: Callable[[], bool]) -> None:
        """Waits for the condition, checking it after each step of any node."""
        with trio.fail_after(UNTIL_S):
            while not condition():
                await self._moved.wait()

    async def all_serve(self, *, voters: int | None = None) -> None:
        """Waits until all running nodes hold a lease and the region has `voters` voters."""

        def holds() -> bool:
            nodes = [running.node for running in self.running.values()]
            count = len(nodes) if voters is None else voters
            return all(
                node.member.consensus.may_serve() and len(node.member.replica.core.committed_membership.voters) == count
                for node in nodes
            )

        await self.until(holds)

    async def leader(self) -> str:
        """Waits until a running node leads, and returns its id."""
        found: list[str] = []

        def leads() -> bool:
            found[:] = [name for name, running in self.running.items() if running.node.member.replica.core.is_leader]
            return bool(found)

        await self.until(leads)
        return found[0]

    # Commands

    async def create_key(self, name: str, *, request_id: bytes | None = None) -> KeyId:
        """Creates a key at a node. Returns once the node may send the response."""
        context = self.node(name).request_server.context
        credential = context.credential(ACCESS_KEY.access_key_id)
        assert credential is not None
        invocation = Invocation(OPERATIONS["CreateKey"], credential.caller("test"), context)

        async def create() -> KeyId:
            body = create_key(invocation, CreateKeyRequest())
            await self._carry_out(self.node(name), body, request_id=request_id)
            return body.key_id

        return await self.node(name).request_server.native.dispatch._under_active_key(create)

    async def carry_out(self, name: str, body: CommandBody) -> None:
        """Proposes a command at a node as the region's operator. Returns once the node may send the response."""
        await self._carry_out(self.node(name), body)

    async def remove(self, name: str, *, at: str) -> None:
        await self._carry_out(self.node(at), BeginRemoveMember(NodeId(name)))

    def has(self, name: str, key_id: KeyId) -> bool:
        """Whether the node can find the key through its request context."""
        return self.node(name).request_server.context.key(key_id) is not None

    def stored(self, name: str, key_id: KeyId) -> KeyRecord | None:
        """Reads the key's row, bypassing all caches."""
        assert key_row(key_id)
        return load_key(self.node(name).member.stores.state.view, key_id)

    async def _carry_out(self, node: Node, body: CommandBody, *, request_id: bytes | None = None) -> bytes:
        credential = node.request_server.context.credential(ACCESS_KEY.access_key_id)
        assert credential is not None
        command = encode_command(
            body,
            credential.caller("test"),
            request_id=request_id or node.request_server.context.entropy.random_bytes(16),
            asked=node.member.consensus.running_time,
        )
        with trio.fail_after(UNTIL_S):
            outcome: Outcome = await node.member.consensus.propose(command)
        if (refusal := outcome.error()) is not None:
            raise refusal
        return outcome.ok or b""

    # Internals

    def _config(self, name: str, az: str, role: MemberRole) -> NodeConfig:
        folder = self._folder / name
        folder.mkdir()
        addresses = (unused_address() for _ in range(3))
        peer, native, aws = (ListenerConfig(address, address, True, 100) for address in addresses)
        config = NodeConfig(
            region=self.name,
            node=NodeId(name),
            az=az,
            role=role,
            data=folder / "data",
            seal=SealConfig(SealKind.KEY_FILE, path=folder / "seal.key"),
            peer=peer,
            native=native,
            aws=replace(aws, tls=False),
            timing=TimingConfig() if is_virtual_time() else REAL_TIMING,
            audit=AuditConfig(digest_seconds=1),
            archive=self.archive,
        )
        self._configs[name] = self.adjust(config)
        return self._configs[name]

    @staticmethod
    def _open(
        config: NodeConfig, environment: Environment, release: Release, file: Path | None = None
    ) -> tuple[WatchedNode, Callable[[], None]]:
        unlock = lock_data(config.data, environment.disk)
        seal = open_seal(config, disk=environment.disk)
        secrets = open_secrets(seal, region=config.region, node=config.node, data=config.data, disk=environment.disk)
        stores = open_stores(config, secrets, environment=environment)
        node = WatchedNode(
            config,
            environment=environment,
            secrets=secrets,
            seal=seal,
            stores=stores,
            hardening=Hardening(True),
            release=release,
            config_file=file,
        )

        def close() -> None:
            stores.log.close()
            stores.state.close()
            unlock()

        return node, close

    async def _run(self, running: StartedNode, task_status: trio.TaskStatus[None]) -> None:
        up = _Once(task_status)
        try:
            with running.scope:
                await running.node.run(running.stop, task_status=up)
        except Exception as failure:  # noqa: BLE001  # Tests inspect the exception that stopped a node.
            running.failure = failure
        finally:
            running.close()
            running.ended.set()
            up.started()
            self._step()

    def _step(self) -> None:
        self._moved.set()
        self._moved = trio.Event()


class _Once:
    """Reports the start only once, so that a node which exits before it is up doesn't leave its starter waiting."""

    def __init__(self, status: trio.TaskStatus[None]) -> None:
        self._status = status
        self._told = False

    def started(self, value: None = None) -> None:
        if not self._told:
            self._told = True
            self._status.started(value)


@asynccontextmanager
async def region_in_process(
    folder: Path, name: str = "us-east-1", *, seconds_max: float = 100
) -> AsyncIterator[RegionInProcess]:
    """Yields an empty region, and stops all of its nodes on exit."""
    with trio.fail_after(math.inf if is_virtual_time() else seconds_max):  # Virtual time has its own deadline.
        async with trio.open_nursery() as nursery:
            region = RegionInProcess(folder, nursery, name)
            yield region
            for running in region.running.values():
                running.scope.cancel()
            for running in list(region.running.values()):
                await running.gone()


async def endpoints_of(region: RegionInProcess, name: str, access_key: AccessKeySecret = ACCESS_KEY) -> Endpoints:
    config = region.config(name)
    ca_file = config.data.parent / "ca.pem"
    authority = load_authority(region.node(name).member.stores.state.view, AuthorityName.CLIENT)
    assert authority is not None
    ca_file.write_text(to_pem(authority.certificate))
    address = NodeAddress(NodeId(name), config.az, *split_address(config.native.advertised))
    credentials = Credentials(access_key.access_key_id, access_key.secret)
    return Endpoints(config.region, (address,), credentials, str(ca_file))


def new_client(endpoints: Endpoints, **options) -> KeyClient:
    """Returns a client on the test's network."""
    if is_virtual_time():
        here = current_environment()

        def on_network(ca_file: str) -> ClientEnvironment:
            client_ca = load_pem_x509_certificate(Path(ca_file).read_bytes()).public_bytes(Encoding.DER)
            return client_environment(here.network, client_ca=client_ca, seed=here.entropy.random_bytes(8).hex())

        def connect_by(ca_file: str):
            return on_network(ca_file).connect_by(ca_file)

        options["environment"] = replace(on_network(endpoints.ca_file), connect_by=connect_by)
    return KeyClient(endpoints, **options)


@asynccontextmanager
async def client_of(
    region: RegionInProcess, name: str, access_key: AccessKeySecret = ACCESS_KEY
) -> AsyncIterator[KeyClient]:
    """Yields a client that is connected to one node."""
    async with new_client(await endpoints_of(region, name, access_key)) as client:
        yield client


def why_not_ready(region: RegionInProcess, name: str) -> str:
    """Returns the reason that `/ready` gives."""
    node = region.node(name)
    parts = {"member": node.member, "server": node.request_server, "duties": node.duties}
    clock = region.running[name].environment.clock
    return MetricsSnapshot(node.config, release="", commit=None, clock=clock, restarts=lambda: 0, **parts).not_ready()


learn_struct_types()  # As a node's process does, because these nodes decode in threads too.
