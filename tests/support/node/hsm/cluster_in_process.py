"""HSM nodes in this process, on loopback, with real sockets, TLS, disks and software tokens.

    async with hsm_cluster(tmp_path, azs=("a", "b")) as cluster:
        async with cluster.link(0) as link:                      # Logged in as kmsuser.
            await link.ask(MakeKey(name), KeyMade)
        await cluster.stop(0)                                    # As if its process had died.
        await cluster.start(0)

A client needs `cluster.members` (`HsmMember`s), `cluster.tenant_ca`, `cluster.client` (a region's identity, issued by
the tenant's CA), `cluster.password` (for `kmsuser`) and `cluster.cluster_id`. Members are addressed by index (`place`).

In a test that is marked `virtual_time`, the clock and network are simulated (`tests/support/virtual_time.py`).
"""

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import trio

from keycluster.cluster.environment import DialError, Environment, TlsIdentity
from keycluster.cluster.types import SECOND, NodeId
from keycluster.cluster.wire.hsm import KMS_USER
from keycluster.cluster.wire.hsm_facts import OFFICER
from keycluster.node.common.hsm_protocol.link_client import HsmLink, HsmMember, connected
from keycluster.node.common.object_stores.directory_archive import open_archive
from keycluster.node.common.seals.source import open_seal
from keycluster.node.common.settings.listeners import ListenerConfig
from keycluster.node.common.settings.seals import SealConfig, SealKind
from keycluster.node.hsm.config import HsmConfig, TokenConfig
from keycluster.node.hsm.monitoring.listener import add_monitoring
from keycluster.node.hsm.run import HsmNode
from keycluster.node.hsm.state.replicated_state import ENCRYPTIONS_MAX
from keycluster.node.hsm.state.secrets import open_hsm_secrets, open_records
from keycluster.node.hsm.tenant import Tenant, new_client, new_tenant
from keycluster.node.hsm.token.interface import TokenKind
from keycluster.officer import Officer
from keycluster.officer.ceremony import found_cluster, join_cluster
from tests.support.node.hsm.token.tokens import settings
from tests.support.virtual_time import current_environment, unused_address
from tests.support.waiting import until

PASSWORD = "kmsuser's password"
UNTIL_S = 20.0
"""Generous, because a busy machine can be slow and tests only wait until their condition holds."""


class RunningHsm:
    """A running HSM node."""

    def __init__(self, node: HsmNode, close: Callable[[], None]) -> None:
        self.node = node
        self.scope = trio.CancelScope()
        self.ended = trio.Event()
        self._close = close

    async def run(self, task_status: trio.TaskStatus[None]) -> None:
        try:
            with self.scope:
                await self.node.run(trio.Event(), task_status)
        finally:
            self._close()
            self.ended.set()


class Partitioned:
    """One member's network, without the connections that the test has cut."""

    def __init__(self, cluster: HsmCluster, node: NodeId) -> None:
        self._cluster, self._node, self._network = cluster, node, cluster.environment.network

    def __getattr__(self, name: str) -> object:
        return getattr(self._network, name)

    async def dial_peer(self, address, **how):
        peer = next((member.node for member in self._cluster.members if member.address == address), None)
        if {self._node, peer} in self._cluster.cuts:
            raise DialError("the test has cut this connection")
        stream = await self._network.dial_peer(address, **how)
        self._cluster.dialled.append(({self._node, peer}, stream))
        if {self._node, peer} in self._cluster.cuts:
            await stream.aclose()
        return stream


class OffsetClock:
    """One machine's clock, whose time of day is off by its entry in `errors_s`."""

    def __init__(self, clock, errors_s: dict[str, int], machine: str) -> None:
        self._clock, self._errors_s, self._machine = clock, errors_s, machine

    def __getattr__(self, name: str) -> object:
        return getattr(self._clock, name)

    def wall(self) -> int:
        return self._clock.wall() + self._errors_s.get(self._machine, 0) * SECOND


class HsmCluster:
    """An in-process HSM cluster. Create it with `hsm_cluster`."""

    def __init__(
        self,
        folder: Path,
        tenant: Tenant,
        nursery: trio.Nursery,
        environment: Environment,
        token_kind: TokenKind = TokenKind.SOFTWARE,
    ) -> None:
        self.clock_errors_s: dict[str, int] = {}
        """The amount by which a clock is fast, by the member's name or `OFFICER`."""
        self._clock = environment.clock
        self.environment = replace(environment, clock=OffsetClock(self._clock, self.clock_errors_s, OFFICER))
        self.tenant = tenant
        self.cluster_id = tenant.cluster_id
        self.tenant_ca = tenant.ca
        self.client = self.new_client("region")
        self.password = PASSWORD
        self.members: list[HsmMember] = []
        self.running: dict[int, HsmNode] = {}
        self.encryptions_max = ENCRYPTIONS_MAX
        """Limit on encryptions per key, for members that start from now on."""
        self.configs: list[HsmConfig] = []
        self.cuts: list[set[NodeId]] = []
        self.dialled: list[tuple[set[NodeId], object]] = []
        self._folder = folder
        self._token_kind = token_kind
        self._nursery = nursery
        self._scopes: dict[int, RunningHsm] = {}

    @property
    def officer(self) -> Officer:
        return Officer(self.tenant, self.members, environment=self.environment)

    def new_client(self, name: str) -> TlsIdentity:
        """Another client's identity, certified by the tenant's CA."""
        now = self.environment.clock.wall()
        return new_client(self.tenant, name, entropy=self.environment.entropy, now=now)

    def config(self, az: str, name: str, *, folder: str = "", **changes: object) -> HsmConfig:
        """Returns the configuration for a new node."""
        address = unused_address()
        return HsmConfig(
            node=NodeId(name),
            az=az,
            data=self._folder / (folder or name),
            seal=SealConfig(SealKind.KEY_FILE, self._folder / f"{folder or name}.key"),
            token=self._token(name),
            link=ListenerConfig(address, address, tls=True, connections_max=64),
            **changes,  # type: ignore[arg-type]
        )

    def _token(self, name: str) -> TokenConfig:
        if self._token_kind is TokenKind.SOFTWARE:
            return TokenConfig(TokenKind.SOFTWARE, name)
        module = settings(self._folder / f"{name}-softhsm")
        return TokenConfig(TokenKind.PKCS11, name, Path(module.path), tuple(module.variables.items()))

    async def add(self, az: str, *, name: str = "", **changes: object) -> int:
        """Creates and starts another member. Returns its index."""
        config = self.config(az, name or f"hsm-{az}", **changes)
        if not self.members:
            member = await found_cluster(config, self.tenant, password=self.password, environment=self.environment)
        else:
            member = await join_cluster(config, self.officer, environment=self.environment)
        self.members.append(member)
        self.configs.append(config)
        await self.start(len(self.members) - 1)
        return len(self.members) - 1

    async def start(self, place: int) -> None:
        """Starts a member from its directory. Returns once it listens, which may be before it serves."""
        running = await self.environment.disk.run(lambda: self._open(self.configs[place]))
        await self._nursery.start(running.run)
        self.running[place], self._scopes[place] = running.node, running

    async def stop(self, place: int) -> None:
        """Stops a member abruptly."""
        del self.running[place]
        running = self._scopes.pop(place)
        running.scope.cancel()
        await running.ended.wait()

    async def cut(self, one: int, other: int) -> None:
        """Keeps two members from reaching each other until `cuts` is cleared. Clients and the officer reach both."""
        pair = {self.members[one].node, self.members[other].node}
        self.cuts.append(pair)
        for ends, stream in list(self.dialled):
            if ends == pair:
                await stream.aclose()
        nodes = [self.running[place] for place in (one, other) if place in self.running]
        await self.until(lambda: not any(node.others.reached & pair for node in nodes))

    async def until(self, condition: Callable[[], bool]) -> None:
        await until(condition, seconds_max=UNTIL_S, every=0.01)

    async def until_all_serve(self) -> None:
        """Returns once all running members have caught up and can reach each other."""
        names = {self.members[place].node for place in self.running}
        await self.until(
            lambda: all(
                node.others.has_caught_up and node.others.reached >= names - {node.config.node}
                for node in self.running.values()
            )
        )

    @asynccontextmanager
    async def link(
        self, place: int, *, identity: TlsIdentity | None = None, log_in: bool = True
    ) -> AsyncIterator[HsmLink]:
        """A connection to this member, logged in as kmsuser."""
        async with connected(
            self.members[place],
            network=self.environment.network,
            identity=identity or self.client,
            tenant_ca=self.tenant_ca,
        ) as link:
            if log_in:
                await link.log_in(KMS_USER, self.password)
            yield link

    def _open(self, config: HsmConfig) -> RunningHsm:
        clock = OffsetClock(self._clock, self.clock_errors_s, config.node)
        environment = replace(self.environment, network=Partitioned(self, config.node), clock=clock)
        disk, entropy = environment.disk, environment.entropy
        secrets = open_hsm_secrets(open_seal(config, disk=disk), data=config.data, disk=disk)
        store = open_records(config, secrets, disk=disk, entropy=entropy)
        node = HsmNode(
            config,
            environment=environment,
            secrets=secrets,
            store=store,
            encryptions_max=self.encryptions_max,
            open_store=open_archive,
        )
        add_monitoring(node, environment=environment)
        return RunningHsm(node, store.close)


@asynccontextmanager
async def hsm_cluster(
    folder: Path,
    *,
    azs: Sequence[str] = ("a", "b"),
    encryptions_max: int = ENCRYPTIONS_MAX,
    token_kind: TokenKind = TokenKind.SOFTWARE,
) -> AsyncIterator[HsmCluster]:
    """Yields a cluster with one serving member in each AZ."""
    environment = current_environment()
    tenant = new_tenant(entropy=environment.entropy, now=environment.clock.wall())
    failure = None
    async with trio.open_nursery() as nursery:
        cluster = HsmCluster(folder, tenant, nursery, environment, token_kind)
        cluster.encryptions_max = encryptions_max
        try:
            for az in azs:
                await cluster.add(az)
            await cluster.until_all_serve()
            yield cluster
        except Exception as error:  # noqa: BLE001  # Raised below: the nursery would wrap it into a group.
            failure = error
        nursery.cancel_scope.cancel()
    if failure is not None:
        raise failure
