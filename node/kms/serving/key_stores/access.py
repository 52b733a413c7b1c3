"""Loads the addresses and credentials for a custom key store's HSMs from the region's state, and decrypts them."""

from dataclasses import dataclass

from keycluster.cluster.crypto.hierarchy import GenerationUnknown, Keyring, Purpose
from keycluster.cluster.crypto.token import TokenInvalid, open_secret
from keycluster.cluster.environment import TlsIdentity
from keycluster.cluster.schema.key_stores.records import (
    KeyStoreRecord,
    hsm_cluster_row,
    key_store_row,
    load_hsm_cluster,
)
from keycluster.cluster.schema.records import StateReader
from keycluster.node.common.hsm_protocol.link_client import HsmMember


class NoAccess(Exception):
    """This node can't get the credentials for the store's HSMs. The message says why, and contains no secrets."""


@dataclass(frozen=True, slots=True, repr=False)
class StoreAccess:
    """A store's HSMs, and the credentials with which the region authenticates to them."""

    cluster_id: str
    members: tuple[HsmMember, ...]
    identity: TlsIdentity
    tenant_ca: bytes
    """X.509, DER."""
    passwords: tuple[str, ...]
    """The passwords of `kmsuser`. While the store is connecting there can be two; the first is the more likely."""


def open_access(view: StateReader, keyring: Keyring, store: KeyStoreRecord) -> StoreAccess:
    """Loads a store's credentials. Raises `NoAccess` if its cluster isn't registered or a secret can't be decrypted."""
    cluster = load_hsm_cluster(view, store.account, store.cluster_id)
    if cluster is None:
        raise NoAccess(f"{store.cluster_id} isn't registered")
    owner = hsm_cluster_row(store.account, store.cluster_id)
    sealed = [password for password in (store.next_password_sealed, store.password_sealed) if password]
    try:
        private_key = open_secret(keyring, Purpose.HSM_CLIENT, cluster.private_key_sealed, owner=owner)
        passwords = [
            open_secret(keyring, Purpose.HSM_PASSWORD, password, owner=key_store_row(store.store_id)).decode()
            for password in sealed
        ]
    except (GenerationUnknown, TokenInvalid) as error:
        raise NoAccess(str(error)) from None
    return StoreAccess(
        cluster_id=store.cluster_id,
        members=tuple(HsmMember(one.node, one.az, one.address, one.identity_key) for one in cluster.members),
        identity=TlsIdentity(cluster.certificate, private_key),
        tenant_ca=cluster.tls_anchor,
        passwords=tuple(passwords),
    )
