"""A tenant's HSM cluster, and the officer's operations on it.

Usage:

    cluster = TenantCluster(region, azs=("a", "b"))
    await cluster.found()
    await cluster.make_store(step)  # Also connects it.
    …
    await cluster.recover(step)
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Final

import trio

from keycluster.cluster.environment import Environment
from keycluster.cluster.types import NodeId
from keycluster.cluster.wire import hsm_clusters
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.hsm import KMS_USER, HsmRefusal, Spread
from keycluster.cluster.wire.hsm_officer import SetPassword
from keycluster.node.common.hsm_protocol.link_client import HsmMember, LinkLost
from keycluster.node.common.identity.pki import to_pem
from keycluster.node.common.settings.listeners import ListenerConfig
from keycluster.node.common.settings.seals import SealConfig, SealKind
from keycluster.node.hsm.config import HsmConfig, TokenConfig
from keycluster.node.hsm.tenant import certify, new_tenant
from keycluster.node.hsm.token.interface import TokenKind
from keycluster.node.kms.serving.key_stores.member_link import PAUSE_S_MAX, LinkState
from keycluster.officer import Officer, OfficerFailed
from keycluster.officer.ceremony import found_cluster, join_cluster
from keycluster.simulations.region.hsms.machine import SimHsm
from keycluster.simulations.region.region import SimRegion
from keycluster.simulations.workload.step_context import StepContext

CHECKER: Final = "key-stores"
PASSWORD: Final = "as the officer said"  # noqa: S105
PORT: Final = 7400
CONNECTIONS_MAX: Final = 64
ASK_S: Final = 10.0
CONNECTED_S_MAX: Final = 60.0
"""The time limit for a store to connect. An unresponsive HSM is given up on after half of it."""
SERVES_S_MAX: Final = 30.0
JOINED_S_MAX: Final = 30.0
LINKED_S_MAX: Final = 2 * PAUSE_S_MAX
LOOK_AGAIN_S: Final = 0.1

CONNECTED, CONNECTING, FAILED = "CONNECTED", "CONNECTING", "FAILED"


class TenantCluster:
    """A tenant's HSM cluster, with the operations of its security officer. The tenant's credentials are assumed to be
    available on every machine that becomes a member."""

    def __init__(self, region: SimRegion, azs: Sequence[str]) -> None:
        self.azs = azs
        self.members: list[HsmMember] = []
        self.store = ""
        """The id of the custom key store, once there is one."""
        self.region = region
        self.is_well = False
        """Whether `recover` found all members serving and the store connected."""
        self._made = 0
        first = region.add_hsm(self._new_config(azs[0]))
        self._first = first
        environment = first.environment("tenant")
        self._tenant = new_tenant(entropy=environment.entropy, now=environment.clock.wall())

    @property
    def hsms(self) -> list[SimHsm]:
        """The machines of the current members."""
        return [self.region.hsms[member.node] for member in self.members]

    # Members.

    async def found(self) -> None:
        """Creates the cluster, with one member in each AZ."""
        config = self._first.config
        environment = self._first.environment("founding")
        self.members = [await found_cluster(config, self._tenant, password=PASSWORD, environment=environment)]
        self._first.start()
        await self.all_serve()
        for az in self.azs[1:]:
            await self._join(az)
            await self.all_serve()

    async def _join(self, az: str) -> None:
        """Adds a member in this AZ, after removing a lost one if there is any. Raises `TooSlowError`."""
        hsm = self.region.add_hsm(self._new_config(az))
        environment = hsm.environment("joining")
        officer = Officer(self._tenant, self.members, environment=environment)
        with trio.fail_after(JOINED_S_MAX):
            while not await self._has_joined(hsm.config, officer, environment):  # noqa: ASYNC110
                await trio.sleep(LOOK_AGAIN_S)
        hsm.start()

    async def _has_joined(self, config: HsmConfig, officer: Officer, environment: Environment) -> bool:
        """Attempts a join. Returns False if the others can't admit the member yet, as just after they start. The next
        attempt resumes it."""
        try:
            for lost in [one.name for one in self.hsms if one.is_lost]:
                if lost in [member.node for member in officer.members]:
                    await officer.remove(lost)
            others = officer.members
            self.members = [*others, await join_cluster(config, officer, environment=environment)]
        except OfficerFailed, LinkLost, HsmRefusal:
            return False
        return True

    def _new_config(self, az: str) -> HsmConfig:
        self._made += 1
        name = NodeId(f"hsm{self._made}")
        folder, address = Path("/sim") / name, f"{name}:{PORT}"
        return HsmConfig(
            node=name,
            az=az,
            data=folder / "data",
            seal=SealConfig(SealKind.KEY_FILE, path=folder / "seal.key"),
            token=TokenConfig(TokenKind.SOFTWARE, name),
            link=ListenerConfig(address, address, tls=True, connections_max=CONNECTIONS_MAX),
        )

    # The custom key store. `step` must belong to a client that faults don't affect.

    async def make_store(self, step: StepContext) -> None:
        """Registers the cluster, creates a store on it and connects the store."""
        told = await self._register(step, None)
        if told is None:
            return
        environment = self._first.environment("certifying")
        certificate = certify(
            self._tenant, "kms", told.public_key, entropy=environment.entropy, now=environment.clock.wall()
        )
        await self._register(step, certificate)
        made = await step.ask(
            wire.CreateCustomKeyStoreRequest(
                custom_key_store_name="in HSMs",
                cloud_hsm_cluster_id=self._tenant.cluster_id,
                trust_anchor_certificate=to_pem(self._tenant.ca),
                key_store_password=PASSWORD,
            ),
            seconds=ASK_S,
        )
        if isinstance(made, wire.CreateCustomKeyStoreResponse):
            self.store = made.custom_key_store_id or ""
            await self.connect(step)

    async def _register(
        self, step: StepContext, certificate: bytes | None
    ) -> hsm_clusters.RegisterHsmClusterResponse | None:
        request = hsm_clusters.RegisterHsmClusterRequest(
            cluster_id=self._tenant.cluster_id,
            trust_anchor=self._tenant.ca,
            hsms=tuple(
                hsm_clusters.Hsm(node_id=one.node, az=one.az, address=one.address, identity_key=one.identity_key)
                for one in self.members
            ),
            client_certificate=certificate,
        )
        told = await step.ask(request, seconds=ASK_S)
        return told if isinstance(told, hsm_clusters.RegisterHsmClusterResponse) else None

    async def connect(self, step: StepContext) -> str:
        """Connects the store if necessary. Returns its final state: `CONNECTED`, or another state with its error
        code."""
        state = ""
        with trio.move_on_after(CONNECTED_S_MAX):
            while state != CONNECTED:
                if state.startswith(FAILED):
                    return state
                if state != CONNECTING:
                    await step.ask(wire.ConnectCustomKeyStoreRequest(custom_key_store_id=self.store), seconds=ASK_S)
                await trio.sleep(LOOK_AGAIN_S)
                state = await self._state(step)
        return state

    async def _state(self, step: StepContext) -> str:
        request = wire.DescribeCustomKeyStoresRequest(custom_key_store_id=self.store)
        told = await step.ask(request, seconds=ASK_S)
        if not isinstance(told, wire.DescribeCustomKeyStoresResponse) or not told.custom_key_stores:
            return ""
        [store] = told.custom_key_stores
        return " ".join(filter(None, (store.connection_state, store.connection_error_code)))

    # After the faults.

    async def recover(self, step: StepContext) -> None:
        """Starts all members, replaces a lost one and connects the store. Any failure is a finding."""
        lost = [hsm for hsm in self.hsms if hsm.is_lost]
        for hsm in self.hsms:
            hsm.resume()
            hsm.start()
        for hsm in lost:
            try:
                await self._join(hsm.config.az)
            except trio.TooSlowError:
                self.region.checks.found(CHECKER, f"all is healed, and nobody can join in the place of {hsm.name}")
                return
            await self._register(step, None)
        with trio.move_on_after(SERVES_S_MAX):
            await self.all_serve()
        if not all(hsm.serves for hsm in self.hsms):
            away = ", ".join(hsm.name for hsm in self.hsms if not hsm.serves)
            self.region.checks.found(CHECKER, f"all is healed, and HSMs don't serve: {away}")
        state = await self.connect(step)
        if state.startswith(FAILED):  # An earlier attempt has failed, or the leader still reports an outage.
            await self._disconnect(step)
            state = await self.connect(step)
        if state != CONNECTED and lost:  # Only the lost member may have known the newest password.
            await self._disconnect(step)
            await self._set_password(step)
            state = await self.connect(step)
        self.is_well = state == CONNECTED and all(hsm.serves for hsm in self.hsms)
        if state != CONNECTED:
            self.region.checks.found(CHECKER, f"all HSMs serve, and the custom key store is {state or 'unknown'}")

    async def all_serve(self) -> None:
        """Returns once all members have caught up with each other."""
        while not all(hsm.serves for hsm in self.hsms):  # noqa: ASYNC110  # No event signals this, so poll.
            await trio.sleep(LOOK_AGAIN_S)

    async def all_linked(self) -> None:
        """Waits until all members serve and every process of the region's nodes is logged in to each. A timeout is a
        finding."""
        with trio.move_on_after(LINKED_S_MAX):
            await self.all_serve()
            while self._unlinked():  # noqa: ASYNC110
                await trio.sleep(LOOK_AGAIN_S)
        if unlinked := self._unlinked():
            self.region.checks.found(CHECKER, f"all is well, and HSMs aren't used: {'; '.join(unlinked)}")

    def _unlinked(self) -> list[str]:
        return [
            f"{link.member} by {node.name}, {link.trouble}"
            for node in self.region.serving()
            for server in node.servers
            for link in server.key_stores.statistics()
            if link.state is not LinkState.READY
        ]

    async def _disconnect(self, step: StepContext) -> None:
        await step.ask(wire.DisconnectCustomKeyStoreRequest(custom_key_store_id=self.store), seconds=ASK_S)

    async def _set_password(self, step: StepContext) -> None:
        officer = Officer(self._tenant, self.members, environment=self.hsms[0].environment("officer"))
        async with officer.any_link() as link:
            await link.ask(SetPassword(KMS_USER, PASSWORD), Spread)
        request = wire.UpdateCustomKeyStoreRequest(custom_key_store_id=self.store, key_store_password=PASSWORD)
        await step.ask(request, seconds=ASK_S)
