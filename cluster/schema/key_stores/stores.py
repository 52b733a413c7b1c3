"""The commands and operations for custom key stores."""

from typing import ClassVar, Final, override

from keycluster.cluster import features
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import (
    AfterRestore,
    Effect,
    SentBy,
    no_details,
    read,
    request_only,
    size_only,
    unaudited_internal,
    write,
)
from keycluster.cluster.schema.key_stores.records import ConnectionErrorCode
from keycluster.cluster.schema.operation import kms_operation, operator_operation
from keycluster.cluster.types import AccountId
from keycluster.cluster.wire.errors import KMSInternalException

STORE_ADVICE: Final = "the custom key store is disconnected: its owner must repeat this before connecting it"


class CreateCustomKeyStore(Body, frozen=True, tag=92):
    since: ClassVar[int] = features.CUSTOM_KEY_STORES.since

    custom_key_store_id: str
    name: str
    cluster_id: str
    trust_anchor: bytes  # DER.
    password_sealed: bytes

    @override
    def __repr__(self) -> str:
        return f"CreateCustomKeyStore({self.custom_key_store_id})"


class UpdateCustomKeyStore(Body, frozen=True, tag=93):
    """Updates a custom key store. A field that is None is left unchanged."""

    since: ClassVar[int] = features.CUSTOM_KEY_STORES.since

    custom_key_store_id: str
    name: str | None
    cluster_id: str | None
    password_sealed: bytes | None

    @override
    def __repr__(self) -> str:
        return f"UpdateCustomKeyStore({self.custom_key_store_id})"


class DeleteCustomKeyStore(Body, frozen=True, tag=94):
    since: ClassVar[int] = features.CUSTOM_KEY_STORES.since

    custom_key_store_id: str


class ConnectCustomKeyStore(Body, frozen=True, tag=95):
    since: ClassVar[int] = features.CUSTOM_KEY_STORES.since

    custom_key_store_id: str


class DisconnectCustomKeyStore(Body, frozen=True, tag=96):
    since: ClassVar[int] = features.CUSTOM_KEY_STORES.since

    custom_key_store_id: str


class ChooseKeyStorePassword(Body, frozen=True, tag=97):
    """Internal: stores the next password of `kmsuser`, before it is sent to any HSM."""

    since: ClassVar[int] = features.CUSTOM_KEY_STORES.since

    custom_key_store_id: str
    attempt: int
    password_sealed: bytes

    @override
    def __repr__(self) -> str:
        return f"ChooseKeyStorePassword({self.custom_key_store_id}, attempt={self.attempt})"


class EndConnecting(Body, frozen=True, tag=98):
    """Internal: reports the result of an attempt to connect a custom key store.

    On success, the HSM user `kmsuser` has the password from `ChooseKeyStorePassword`.
    """

    since: ClassVar[int] = features.CUSTOM_KEY_STORES.since

    custom_key_store_id: str
    attempt: int
    error: ConnectionErrorCode | None


class AbandonKeyStore(Body, frozen=True, tag=189):
    """An operator ends the attempts to delete an erased account's key material in a custom key store."""

    since: ClassVar[int] = features.ERASURE_EVIDENCE.since

    account: AccountId
    custom_key_store_id: str


class ForgetHsmKeys(Body, frozen=True, tag=99):
    """Internal: drops pending deletions, because all HSMs have deleted these keys or their store no longer exists."""

    since: ClassVar[int] = features.CUSTOM_KEY_STORES.since

    custom_key_store_id: str
    names: tuple[bytes, ...]


class NoteKeyStoreOutage(Body, frozen=True, tag=101):
    """Internal: reports why the leader can't use any HSM of a connected store. None means that the outage is over."""

    since: ClassVar[int] = features.HSM_MONITORING.since

    custom_key_store_id: str
    attempt: int
    outage: ConnectionErrorCode | None


DECLARATIONS: Final = (
    write(
        CreateCustomKeyStore,
        kms_operation(
            "CreateCustomKeyStore",
            "Creates a custom key store on one of the account's HSM clusters. It starts disconnected.",
            None,
            KMSInternalException,
        ),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=size_only,
        recorded={
            "custom_key_store_name": lambda body: body.name,
            "cloud_hsm_cluster_id": lambda body: body.cluster_id,
            "custom_key_store_type": request_only,
        },
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.GRANTS, has_steps=False),
    ),
    read(
        kms_operation(
            "DescribeCustomKeyStores",
            "Describes the account's custom key stores, or one (paginated).",
            None,
            KMSInternalException,
        ),
        recorded=("custom_key_store_id", "custom_key_store_name", "limit", "marker"),
        resources=(),
    ),
    write(
        UpdateCustomKeyStore,
        kms_operation(
            "UpdateCustomKeyStore",
            "Changes a custom key store's name, or the `kmsuser` password that the region logs in with.",
            None,
            KMSInternalException,
        ),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=size_only,
        recorded={
            "custom_key_store_id": lambda body: body.custom_key_store_id,
            "new_custom_key_store_name": lambda body: body.name,
            "cloud_hsm_cluster_id": lambda body: body.cluster_id,
        },
        resources=(),
        details=lambda body: {"PasswordChanged": body.password_sealed is not None},
        restore=AfterRestore(Effect.NEITHER, has_steps=False, advice=STORE_ADVICE),
    ),
    write(
        DeleteCustomKeyStore,
        kms_operation(
            "DeleteCustomKeyStore",
            "Deletes an empty, disconnected custom key store, but not its HSMs.",
            None,
            KMSInternalException,
        ),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=size_only,
        recorded={"custom_key_store_id": lambda body: body.custom_key_store_id},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=False, advice=STORE_ADVICE),
    ),
    write(
        ConnectCustomKeyStore,
        kms_operation(
            "ConnectCustomKeyStore",
            "Starts connecting a custom key store. Poll `describe_custom_key_stores` for the result.",
            None,
            KMSInternalException,
        ),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=size_only,
        recorded={"custom_key_store_id": lambda body: body.custom_key_store_id},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.GRANTS, has_steps=False),
    ),
    write(
        DisconnectCustomKeyStore,
        kms_operation(
            "DisconnectCustomKeyStore",
            "Disconnects a custom key store. On return, no node of the region uses its HSMs.",
            None,
            KMSInternalException,
        ),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=size_only,
        recorded={"custom_key_store_id": lambda body: body.custom_key_store_id},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=False),
    ),
    # Like ConfirmWipe, it needs the scope `all` and no approval.
    write(
        AbandonKeyStore,
        operator_operation(
            "AbandonKeyStore",
            "Gives up an erased account's custom key store, whose HSMs haven't confirmed the deletion of its keys.",
            custody=False,
            scopes=(),
            shown=(),
            is_daily=False,
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={"account": lambda body: body.account, "custom_key_store_id": lambda body: body.custom_key_store_id},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.NEITHER, has_steps=False, advice="the key store is back: give it up again"),
    ),
    unaudited_internal(ChooseKeyStorePassword, grows=False, cost=size_only),
    unaudited_internal(EndConnecting, grows=False, cost=size_only),
    unaudited_internal(ForgetHsmKeys, grows=False, cost=size_only),
    unaudited_internal(NoteKeyStoreOutage, grows=False, cost=size_only),
)
