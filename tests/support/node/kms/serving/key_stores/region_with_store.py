"""A one-node region (`../api/region.py`) with a custom key store, whose HSM nodes run in this process.

async with region_with_store(tmp_path) as region, region.native() as client:
    await client.ask_for("Encrypt", EncryptRequest(key_id=region.key.key_id, plaintext=b"x"), EncryptResponse)
    await region.cluster.stop(0)       # An HSM dies,
    region.relays[1].stall()           # and another hangs.
"""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any
from uuid import UUID

import trio
from msgspec.structs import replace

from keycluster.cluster import features
from keycluster.cluster.crypto.hierarchy import Purpose
from keycluster.cluster.crypto.token import seal_secret
from keycluster.cluster.schema.key_stores.records import (
    AWS_CLOUDHSM,
    ConnectionState,
    HsmClusterRecord,
    HsmRecord,
    KeyStoreRecord,
    account_key_store_row,
    hsm_cluster_row,
    hsm_key_name,
    key_store_row,
)
from keycluster.cluster.schema.keys.records import BackingKey, KeyRecord, KeyState, RotationType
from keycluster.cluster.schema.records import ONLY_ROW, Record, Table
from keycluster.cluster.types import AccountId, KeyId, LogIndex
from keycluster.cluster.wire.hsm import KeyMade, MakeKey
from keycluster.node.kms.serving.key_stores.member_link import LinkState
from tests.support.context_on_memory import ACCOUNT, NOW
from tests.support.node.hsm.cluster_in_process import HsmCluster, hsm_cluster
from tests.support.node.kms.serving.api.region import ServingRegion
from tests.support.node.kms.serving.key_stores.relay import Relay

STORE = "cks-0123456789abcdef0"


class RegionWithStore(ServingRegion):
    """A region in which `key` belongs to the custom key store and `own` is an ordinary key."""

    key: KeyRecord
    own: KeyRecord

    def __init__(self, cluster: HsmCluster, relays: dict[str, Relay], **fields: Any) -> None:
        super().__init__(**fields)
        self.cluster = cluster
        self.own = self.add_key()
        self.relays = list(relays.values())
        """The relay in front of each HSM, in member order."""
        self.members = [
            HsmRecord(one.node, one.az, address, one.identity_key)
            for one, address in zip(cluster.members, relays, strict=True)
        ]
        self.put(Table.REGION, ONLY_ROW, replace(self.context.region_record, version=features.CUSTOM_KEY_STORES.since))
        self.add_store(STORE)

    def put(self, table: Table, key: bytes, record: Record | None) -> None:
        super().put(table, key, record)
        if hasattr(self, "key_stores"):
            self.key_stores.invalidate([(table, key)])

    def add_store(self, store: str, *, account: AccountId = ACCOUNT, password: str = "") -> None:
        """Adds a connected key store on the cluster."""
        cluster_id, owner = self.cluster.cluster_id, hsm_cluster_row(account, self.cluster.cluster_id)
        client = self.cluster.client
        self.put(
            Table.HSM_CLUSTERS,
            owner,
            HsmClusterRecord(
                cluster_id=cluster_id,
                account=account,
                registered=NOW,
                trust_anchor=self.cluster.tenant_ca,
                members=tuple(self.members),
                public_key=b"",
                private_key_sealed=self._seal(Purpose.HSM_CLIENT, client.private_key, owner),
                certificate=client.certificate,
            ),
        )
        secret = (password or self.cluster.password).encode()
        sealed = self._seal(Purpose.HSM_PASSWORD, secret, key_store_row(store))
        record = KeyStoreRecord(store, account, store, cluster_id, NOW, sealed, state=ConnectionState.CONNECTED)
        self.put(Table.ACCOUNT_KEY_STORES, account_key_store_row(account, store), None)
        self.put(Table.KEY_STORES, key_store_row(store), record)

    def set_state(self, state: ConnectionState = ConnectionState.CONNECTED, *, store: str = STORE) -> None:
        """Sets the store's state, as `apply` would."""
        record = self.context.key_store(store)
        assert record is not None
        self.put(Table.KEY_STORES, key_store_row(store), replace(record, state=state))

    def disconnect(self) -> None:
        self.set_state(ConnectionState.DISCONNECTED)

    async def add_store_key(self, *, store: str = STORE, account: AccountId = ACCOUNT) -> KeyRecord:
        """Creates a key whose material is in the HSMs."""
        key_id = KeyId(str(UUID(bytes=self.entropy.random_bytes(16), version=4)))
        name = hsm_key_name(key_id)
        place = next(iter(self.cluster.running))
        async with self.cluster.link(place) as link:
            await link.ask(MakeKey(name), KeyMade)
        record = KeyRecord(
            key_id=key_id,
            account=account,
            created=NOW,
            state=KeyState.ENABLED,
            backing_keys=(BackingKey(name, b"", NOW, RotationType.INITIAL, LogIndex(1)),),
            origin=AWS_CLOUDHSM,
            custom_key_store_id=store,
        )
        self.put_key(record)
        return record

    async def until_ready(self, count: int = 2) -> None:
        """Returns once `count` HSMs are ready."""
        await self.until_states({LinkState.READY: count})

    async def until_states(self, wanted: dict[LinkState, int]) -> None:
        def states() -> list[LinkState]:
            return [hsm.state for hsm in self.key_stores.statistics()]

        await self.cluster.until(lambda: all(states().count(state) == count for state, count in wanted.items()))

    def _seal(self, purpose: Purpose, secret: bytes, owner: bytes) -> bytes:
        return seal_secret(self.keyring, 1, purpose, secret=secret, owner=owner, nonce=self.entropy.random_bytes(12))


@asynccontextmanager
async def region_with_store(folder: Path, **fields: Any) -> AsyncIterator[RegionWithStore]:
    """Yields a region with both HSMs ready."""
    failure = None
    async with AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(hsm_cluster(folder))
        nursery = await stack.enter_async_context(trio.open_nursery())
        relays = {}
        for member in cluster.members:
            relay = Relay(member.address)
            relays[await nursery.start(relay.run)] = relay
        region = RegionWithStore(cluster, relays, **fields)
        region.key = await region.add_store_key()
        await nursery.start(region.key_stores.run)
        try:
            await region.until_ready()
            yield region
        except Exception as error:  # noqa: BLE001  # Raised below: the nursery would wrap it into a group.
            failure = error
        nursery.cancel_scope.cancel()
    if failure is not None:
        raise failure
