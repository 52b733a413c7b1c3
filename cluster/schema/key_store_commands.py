"""The commands on HSM clusters and custom key stores (`key_stores.py`), with tags from 90 on."""

from typing import ClassVar

from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.key_stores import SINCE, ConnectionErrorCode, HsmRecord
from keycluster.cluster.types import NodeId


class RegisterHsmCluster(Body, frozen=True, tag=90):
    """Registers a cluster, or replaces the members of one that is registered.

    The key pair counts for a new cluster only: another one keeps its own. `certificate` is empty, or for `public_key`.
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
    """None leaves that part as it is."""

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
    """The region's own: the password that `kmsuser` shall get next. No HSM has heard of it yet."""

    since: ClassVar[int] = SINCE

    custom_key_store_id: str
    attempt: int
    password_sealed: bytes

    def __repr__(self) -> str:
        return f"ChooseKeyStorePassword({self.custom_key_store_id}, attempt={self.attempt})"


class EndConnecting(Body, frozen=True, tag=98):
    """The region's own: how an attempt to connect ended. Without an error `kmsuser` has the next password."""

    since: ClassVar[int] = SINCE

    custom_key_store_id: str
    attempt: int
    error: ConnectionErrorCode | None


class ForgetHsmKeys(Body, frozen=True, tag=99):
    """The region's own: all HSMs have deleted these keys, or nobody can ask them any more."""

    since: ClassVar[int] = SINCE

    custom_key_store_id: str
    names: tuple[bytes, ...]


class UpdateHsmMembers(Body, frozen=True, tag=100):
    """Sent by the leader: members of a store's cluster that joined, moved or were removed, by the officer's records.

    The leader has verified their signatures against the cluster's trust anchor.
    """

    since: ClassVar[int] = 3

    custom_key_store_id: str
    members: tuple[HsmRecord, ...]
    removed: tuple[NodeId, ...]


class NoteKeyStoreOutage(Body, frozen=True, tag=101):
    """Sent by the leader: why it can use no HSM of a connected store, or None once it can again."""

    since: ClassVar[int] = 3

    custom_key_store_id: str
    attempt: int
    outage: ConnectionErrorCode | None
