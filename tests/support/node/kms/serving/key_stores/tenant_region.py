"""A region that applies commands immediately, with a tenant whose HSM nodes run in this process.

    async with tenant_region(tmp_path) as region:
        store = region.create_store()
        assert await region.connect(store) == ("CONNECTED", None)

Only the key store connector runs, as on the leader. Its logins are real.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import trio
from msgspec.structs import replace

from keycluster.cluster.environment import TlsIdentity
from keycluster.cluster.raft.messages import EntryKind, encode_version
from keycluster.cluster.schema.commands import Outcome, decode_command
from keycluster.cluster.schema.key_stores.records import KeyStoreRecord, load_key_store
from keycluster.cluster.types import KeyId
from keycluster.cluster.versions import KNOWN
from keycluster.cluster.wire import hsm_clusters
from keycluster.cluster.wire import operations as wire
from keycluster.node.common.identity.pki import to_pem
from keycluster.node.hsm.tenant import certify
from keycluster.node.kms.serving.framework.key_store_request import KeyStoreRequest
from keycluster.node.kms.serving.handlers.key_stores.stores import create_key_in_store
from keycluster.node.kms.serving.key_stores.access import open_access
from keycluster.node.kms.serving.key_stores.connector import KeyStoreConnector
from keycluster.node.kms.serving.key_stores.member_link import LinkState
from keycluster.node.kms.serving.key_stores.sessions import KeyStoreSessions
from tests.support.applying_context import NODE, ApplyingContext
from tests.support.node.hsm.cluster_in_process import HsmCluster, hsm_cluster


class TenantRegion(ApplyingContext):
    def __init__(self, cluster: HsmCluster) -> None:
        super().__init__()
        self.machine.apply_payload(encode_version(KNOWN.newest), EntryKind.VERSION)
        self.cluster = cluster
        self.sessions: list[KeyStoreSessions] = []
        self.leader_lost = trio.Event()
        self._last = ""
        self._nursery: trio.Nursery | None = None
        self._scope = trio.CancelScope()
        self._apply_at_once = self.consensus.propose
        self.consensus.propose = self._propose  # type: ignore[method-assign]
        self.connector = self._new_connector()

    async def _propose(self, command: bytes) -> Outcome:
        """Can lose the leader at a chosen command: after it chooses a password, or before it finishes connecting."""
        body = type(decode_command(command).body).__name__
        if body == self._last == "EndConnecting":
            await self._lose_leader()
        outcome = await self._apply_at_once(command)
        if body == self._last:
            await self._lose_leader()
        self.tell()
        return outcome

    async def _lose_leader(self) -> None:
        self._last = ""
        self._scope.cancel()
        self.leader_lost.set()
        await trio.sleep_forever()

    def lose_leader_at(self, last: str) -> None:
        """Arranges to lose the leader at the command named `last`."""
        self._last = last

    async def next_leader(self) -> None:
        """Starts a new connector from the replicated state, as a new leader would."""
        self.connector = self._new_connector()
        await self.start()

    async def start(self, nursery: trio.Nursery | None = None) -> None:
        self._nursery = nursery or self._nursery
        assert self._nursery is not None
        self._scope = trio.CancelScope()
        await self._nursery.start(self._run)

    async def _run(self, task_status: trio.TaskStatus[None]) -> None:
        with self._scope:
            await self.connector.run(task_status)

    def _new_connector(self) -> KeyStoreConnector:
        return KeyStoreConnector(
            node=NODE,
            consensus=self.consensus,
            keyring=self.keyring,
            entropy=self.cluster.environment.entropy,
            network=self.cluster.environment.network,
        )

    def new_sessions(self) -> KeyStoreSessions:
        """Returns a node's HSM sessions for the connected stores. The test must run them."""
        environment = self.cluster.environment
        sessions = KeyStoreSessions(
            az="a",
            consensus=self.consensus,
            keyring=self.keyring,
            network=environment.network,
            entropy=environment.entropy,
        )
        self.sessions.append(sessions)
        return sessions

    def tell(self) -> None:
        """Notifies the listeners of the changed rows, as a node does when it makes them visible."""
        touched, self.machine.state.touched = self.machine.state.touched, set()
        for listener in (self.connector, *self.sessions):
            listener.invalidate(touched)

    def write(self, operation: str, request: Any, **how: Any) -> Any:
        response = super().write(operation, request, **how)
        self.tell()
        return response

    def register(self, *, cluster_id: str = "") -> None:
        """Performs both steps of the registration, like `keycluster hsm register`."""
        cluster, entropy = self.cluster, self.cluster.environment.entropy
        asked = hsm_clusters.RegisterHsmClusterRequest(
            cluster_id=cluster_id or cluster.cluster_id,
            trust_anchor=cluster.tenant_ca,
            hsms=tuple(
                hsm_clusters.Hsm(node_id=one.node, az=one.az, address=one.address, identity_key=one.identity_key)
                for one in cluster.members
            ),
        )
        told = self.write("RegisterHsmCluster", asked)
        now = cluster.environment.clock.wall()
        certificate = certify(cluster.tenant, "kms", told.public_key, entropy=entropy, now=now)
        assert self.write("RegisterHsmCluster", replace(asked, client_certificate=certificate)).active

    def create_store(self, *, password: str = "", cluster_id: str = "") -> str:
        """Registers the cluster and creates a key store on it."""
        self.register(cluster_id=cluster_id)
        created = self.write(
            "CreateCustomKeyStore",
            wire.CreateCustomKeyStoreRequest(
                custom_key_store_name="store",
                cloud_hsm_cluster_id=cluster_id or self.cluster.cluster_id,
                trust_anchor_certificate=to_pem(self.cluster.tenant_ca),
                key_store_password=password or self.cluster.password,
            ),
        )
        return str(created.custom_key_store_id)

    def stored(self, store_id: str) -> KeyStoreRecord:
        store = load_key_store(self.machine.state, store_id)
        assert store is not None
        return store

    def passwords(self, store_id: str) -> tuple[str, ...]:
        """Returns the store's candidate passwords, one of which is correct."""
        return open_access(self.machine.state, self.keyring, self.stored(store_id)).passwords

    def identity(self, store_id: str) -> TlsIdentity:
        return open_access(self.machine.state, self.keyring, self.stored(store_id)).identity

    async def connect(self, store_id: str) -> tuple[str, str | None]:
        """Returns the connection state and error code, once there is a result."""
        self.write("ConnectCustomKeyStore", wire.ConnectCustomKeyStoreRequest(custom_key_store_id=store_id))
        return await self.result(store_id)

    async def result(self, store_id: str) -> tuple[str, str | None]:
        await self.cluster.until(lambda: self.describe(store_id)[0] != "CONNECTING")
        return self.describe(store_id)

    def describe(self, store_id: str) -> tuple[str, str | None]:
        asked = wire.DescribeCustomKeyStoresRequest(custom_key_store_id=store_id)
        [store] = self.read("DescribeCustomKeyStores", asked).custom_key_stores
        return store.connection_state, store.connection_error_code

    def disconnect(self, store_id: str) -> None:
        self.write("DisconnectCustomKeyStore", wire.DisconnectCustomKeyStoreRequest(custom_key_store_id=store_id))


async def create_key(region: TenantRegion, sessions: KeyStoreSessions, store: str) -> KeyId:
    """Creates a key at the HSMs and then in the region."""
    call = region.call("CreateKey", None)
    call.request_id = region.cluster.environment.entropy.random_bytes(16)
    ask = create_key_in_store(call, store, "", None, ())
    assert isinstance(ask, KeyStoreRequest)
    deadline = trio.current_time() + 20
    while not sessions.is_ready(store):  # `until_ready` also returns once there are links at all.
        await sessions.until_ready(store, deadline=deadline)
    _, answers = await sessions.ask_all(store, ask.requests, request_ids=[call.request_id], deadline=deadline)
    body = ask.then(answers)  # type: ignore[arg-type]
    region.machine.ok(body)
    return KeyId(body.key_id)


def are_ready(sessions: KeyStoreSessions, count: int) -> bool:
    """Returns whether there are exactly `count` links, all ready. A store that has just been connected has none yet."""
    return [hsm.state for hsm in sessions.statistics()] == [LinkState.READY] * count


@asynccontextmanager
async def tenant_region(folder: Path) -> AsyncIterator[TenantRegion]:
    """Yields a region with two serving HSM nodes and a running connector."""
    failure = None
    async with hsm_cluster(folder) as cluster, trio.open_nursery() as nursery:
        region = TenantRegion(cluster)
        await region.start(nursery)
        try:
            yield region
        except Exception as error:  # noqa: BLE001  # Raised below: the nursery would wrap it into a group.
            failure = error
        nursery.cancel_scope.cancel()
    if failure is not None:
        raise failure
