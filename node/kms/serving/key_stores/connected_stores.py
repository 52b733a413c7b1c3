"""Reads the custom key stores, and the credentials for each of their HSMs, from the applied state."""

from collections.abc import Mapping

import structlog

from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.schema.key_stores.records import ConnectionState, load_key_store
from keycluster.cluster.schema.records import SCAN_ROWS, StateReader, Table
from keycluster.cluster.types import NodeId
from keycluster.node.kms.serving.key_stores.access import NoAccess, open_access
from keycluster.node.kms.serving.key_stores.member_link import HsmAccess

log = structlog.get_logger(__name__)


def all_stores(state: StateReader) -> list[str]:
    """Returns the ids of all the region's custom key stores, connected or not."""
    found: list[str] = []
    after: bytes | None = None
    while True:
        rows = state.scan(Table.KEY_STORES, after=after, limit=SCAN_ROWS)
        found += [row.decode() for row, _ in rows]
        if len(rows) < SCAN_ROWS:
            return found
        after = rows[-1][0]


def accesses(state: StateReader, keyring: Keyring, store_id: str) -> Mapping[NodeId, HsmAccess]:
    """Returns the address and credentials for each of a store's HSMs. Empty unless the store is connected."""
    store = load_key_store(state, store_id)
    if store is None or store.state is not ConnectionState.CONNECTED:
        return {}
    try:
        access = open_access(state, keyring, store)
    except NoAccess as reason:
        log.warning("a custom key store can't be used at this node", store=store_id, reason=f"{reason}")
        return {}
    return {
        member.node: HsmAccess(member, access.tenant_ca, access.identity, access.passwords[0])
        for member in access.members
    }
