"""The commands on HSM clusters and custom key stores (`key_stores.py`), with tags from 90 on."""

from typing import ClassVar

from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.key_stores import SINCE, ConnectionErrorCode, HsmRecord
from keycluster.cluster.types import NodeId


class RegisterHsmCluster(Body, frozen=True, tag=90):
    """Registers an HSM cluster, or replaces the members of a registered one.

    The key pair is used only for a new cluster; a registered one keeps its own. `certificate` is empty, or certifies
    `public_key`.
    """

    since: ClassVar[int] = SINCE
    grows: ClassVar[bool] = True

    cluster_id: str
    trust_anchor: bytes
    members: tuple[HsmRecord, ...]
    public_key: bytes
    private_key_sealed: bytes
    certificate: bytes

    def __repr__(self) -> str:
        return f"RegisterHsmCluster({self.cluster_id})"


class DeregisterHsmCluster(Body, frozen=True, tag=91):
    since: ClassVar[int] = SINCE

    cluster_id: str


class CreateCustomKeyStore(Body, frozen=True, tag=92):
    since: ClassVar[int] = SINCE
    grows: ClassVar[bool] = True

    custom_key_store_id: str
    name: str
    cluster_id: str
    trust_anchor: bytes  # DER.
    password_sealed: bytes

    def __repr__(self) -> str:
        return f"CreateCustomKeyStore({self.custom_key_store_id})"


class UpdateCustomKeyStore(Body, frozen=True, tag=93):
    """Updates a custom key store. A field that is None is left unchanged."""

    since: ClassVar[int] = SINCE

    custom_key_store_id: str
    name: str | None
    cluster_id: str | None
    password_sealed: bytes | None

    def __repr__(self) -> str:
        return f"UpdateCustomKeyStore({self.custom_key_store_id})"


class DeleteCustomKeyStore(Body, frozen=True, tag=94):
    since: ClassVar[int] = SINCE

    custom_key_store_id: str


class ConnectCustomKeyStore(Body, frozen=True, tag=95):
    since: ClassVar[int] = SINCE

    custom_key_store_id: str


class DisconnectCustomKeyStore(Body, frozen=True, tag=96):
    since: ClassVar[int] = SINCE

    custom_key_store_id: str


class ChooseKeyStorePassword(Body, frozen=True, tag=97):
    """Internal: stores the next password of `kmsuser`, before it is sent to any HSM."""

    since: ClassVar[int] = SINCE

    custom_key_store_id: str
    attempt: int
    password_sealed: bytes

    def __repr__(self) -> str:
        return f"ChooseKeyStorePassword({self.custom_key_store_id}, attempt={self.attempt})"


class EndConnecting(Body, frozen=True, tag=98):
    """Internal: reports the result of an attempt to connect a custom key store.

    On success, the HSM user `kmsuser` has the password from `ChooseKeyStorePassword`.
    """

    since: ClassVar[int] = SINCE

    custom_key_store_id: str
    attempt: int
    error: ConnectionErrorCode | None


class ForgetHsmKeys(Body, frozen=True, tag=99):
    """Internal: drops pending deletions, because all HSMs have deleted these keys or their store no longer exists."""

    since: ClassVar[int] = SINCE

    custom_key_store_id: str
    names: tuple[bytes, ...]


class UpdateHsmMembers(Body, frozen=True, tag=100):
    """Internal: reports the HSMs that joined, moved or left a custom key store's cluster.

    The HSM cluster's administrator (its officer) signed these changes, and the leader has verified the signatures
    against the cluster's trust anchor.
    """

    since: ClassVar[int] = 3

    custom_key_store_id: str
    members: tuple[HsmRecord, ...]
    removed: tuple[NodeId, ...]


class NoteKeyStoreOutage(Body, frozen=True, tag=101):
    """Internal: reports why the leader can't use any HSM of a connected store. None means that the outage is over."""

    since: ClassVar[int] = 3

    custom_key_store_id: str
    attempt: int
    outage: ConnectionErrorCode | None
