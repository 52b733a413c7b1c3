"""Applies the commands for custom key stores.

    DISCONNECTED ──Connect──▶ CONNECTING ──the leader──▶ CONNECTED or FAILED
         ▲──────────────────── Disconnect ──────────────────────┘

Error messages follow AWS's descriptions of its exceptions, because no recording of its actual messages is available.
"""

from typing import Final

from msgspec.structs import replace

from keycluster.cluster.schema.accounts.records import is_erased
from keycluster.cluster.schema.key_stores.records import (
    AZS_MIN,
    KEY_STORE_ID_PATTERN,
    KEY_STORES_MAX,
    ConnectionErrorCode,
    ConnectionState,
    HsmClusterRecord,
    KeyStoreRecord,
    account_key_store_row,
    hsm_cluster_row,
    hsm_clusters_of,
    hsm_deletion_row,
    hsm_key_name,
    key_store_row,
    key_stores_of,
    load_hsm_cluster,
    load_key_store,
    load_own_key_store,
    store_key_row,
)
from keycluster.cluster.schema.key_stores.stores import (
    AbandonKeyStore,
    ChooseKeyStorePassword,
    ConnectCustomKeyStore,
    CreateCustomKeyStore,
    DeleteCustomKeyStore,
    DisconnectCustomKeyStore,
    EndConnecting,
    ForgetHsmKeys,
    NoteKeyStoreOutage,
    UpdateCustomKeyStore,
)
from keycluster.cluster.schema.keys.lifecycle import CreateKey
from keycluster.cluster.schema.keys.records import BackingKey, KeyRecord, RotationType
from keycluster.cluster.schema.records import EMPTY_ROW, Table, store
from keycluster.cluster.schema.region.copies import key_store_name, load_former_place
from keycluster.cluster.state_machine.region.copies import note_former_key_store
from keycluster.cluster.state_machine.transition import Handlers, Transition, check_field
from keycluster.cluster.types import AccountId
from keycluster.cluster.wire import admin, operations
from keycluster.cluster.wire.errors import (
    CloudHsmClusterInUseException,
    CloudHsmClusterInvalidConfigurationException,
    CloudHsmClusterNotActiveException,
    CloudHsmClusterNotFoundException,
    CloudHsmClusterNotRelatedException,
    ConflictException,
    CustomKeyStoreHasCMKsException,
    CustomKeyStoreInvalidStateException,
    CustomKeyStoreNameInUseException,
    CustomKeyStoreNotFoundException,
    IncorrectTrustAnchorException,
    KMSInternalException,
    KMSInvalidStateException,
    LimitExceededException,
)

FORGOTTEN_MAX: Final = 256
"""The maximum number of HSM keys in one `ForgetHsmKeys` command."""
NAME_CHARACTERS_MAX: Final = 256

_PASSING_ERRORS: Final = frozenset(ConnectionErrorCode) - {
    ConnectionErrorCode.INVALID_CREDENTIALS,
    ConnectionErrorCode.USER_LOCKED_OUT,
}
_STATE_TEXT: Final = "The ConnectionState of the custom key store is {}, which is not valid for this operation."


def create_custom_key_store(
    transition: Transition, body: CreateCustomKeyStore
) -> operations.CreateCustomKeyStoreResponse:
    transition.authorise(None)
    account = transition.caller.account
    check_field(KEY_STORE_ID_PATTERN.fullmatch(body.custom_key_store_id) is not None, "custom key store id")
    transition.check_sealed(body.password_sealed, "password")
    if len(list(key_stores_of(transition.state, account))) >= KEY_STORES_MAX:
        raise LimitExceededException(f"An account has at most {KEY_STORES_MAX} custom key stores")
    _check_name(transition, body.name)
    cluster = find_cluster(transition, body.cluster_id)
    if not cluster.certificate:
        raise CloudHsmClusterNotActiveException(
            "The CloudHSM cluster is not active: its CA has not certified the region's key. Finish its registration."
        )
    if cluster.trust_anchor != body.trust_anchor:
        raise IncorrectTrustAnchorException(
            "The trust anchor certificate in the request is not the trust anchor certificate of the CloudHSM cluster."
        )
    check_unused(transition, body.cluster_id)
    if len(cluster.azs) < AZS_MIN:
        raise CloudHsmClusterInvalidConfigurationException(
            "The CloudHSM cluster must have at least two HSMs, each in a different Availability Zone."
        )
    if load_key_store(transition.state, body.custom_key_store_id) is not None:
        raise KMSInternalException("The new custom key store's id is taken: try again")
    new = KeyStoreRecord(
        store_id=body.custom_key_store_id,
        account=account,
        name=body.name,
        cluster_id=body.cluster_id,
        created=transition.now,
        password_sealed=body.password_sealed,
        lock_outs=transition.region.lock_outs,
    )
    _put(transition, new)
    transition.state.put(Table.ACCOUNT_KEY_STORES, account_key_store_row(account, new.store_id), EMPTY_ROW)
    return operations.CreateCustomKeyStoreResponse(custom_key_store_id=new.store_id)


def update_custom_key_store(
    transition: Transition, body: UpdateCustomKeyStore
) -> operations.UpdateCustomKeyStoreResponse:
    """Updates a store. A connected store can only be renamed; any other update requires a disconnected one."""
    known = _own(transition, body.custom_key_store_id)
    only_renames = body.cluster_id is None and body.password_sealed is None
    _check_state(known, ConnectionState.DISCONNECTED, *([ConnectionState.CONNECTED] if only_renames else []))
    changed = known
    if body.name is not None and body.name != known.name:
        _check_name(transition, body.name)
        changed = replace(changed, name=body.name)
    if body.cluster_id is not None and find_cluster(transition, body.cluster_id).cluster_id != known.cluster_id:
        # Clusters are related if they share a backup history. A restored cluster keeps its id, so no other is.
        raise CloudHsmClusterNotRelatedException(
            "The CloudHSM cluster does not share a backup history with the cluster of the custom key store."
        )
    if body.password_sealed is not None:
        transition.check_sealed(body.password_sealed, "password")
        changed = replace(changed, password_sealed=body.password_sealed, next_password_sealed=b"")
        changed = replace(changed, lock_outs=transition.region.lock_outs)
    _put(transition, changed)
    return operations.UpdateCustomKeyStoreResponse()


def delete_custom_key_store(
    transition: Transition, body: DeleteCustomKeyStore
) -> operations.DeleteCustomKeyStoreResponse:
    """Deletes a store. Keys whose deletion is still pending stay in its HSMs.

    The leader drops the rows of those pending deletions (`node/kms/serving/key_stores/deletions.py`).
    """
    known = _own(transition, body.custom_key_store_id)
    _check_state(known, ConnectionState.DISCONNECTED)
    if transition.state.scan(Table.STORE_KEYS, prefix=key_store_row(known.store_id), limit=1):
        raise CustomKeyStoreHasCMKsException(
            "The custom key store contains KMS keys. Schedule their deletion, and delete it once they are gone."
        )
    _drop(transition, known)
    return operations.DeleteCustomKeyStoreResponse()


def abandon_key_store(transition: Transition, body: AbandonKeyStore) -> admin.AbandonKeyStoreResponse:
    """Deletes an erased account's store, as its owner could have. A repetition changes nothing."""
    state, store_id = transition.state, body.custom_key_store_id
    if not is_erased(state, body.account):  # Until then the store may have keys, and the account may be resumed.
        raise ConflictException(f"Account {body.account} isn't erased")
    if (known := load_own_key_store(state, body.account, store_id)) is not None:
        _drop(transition, known)
        retire_stores(transition, body.account)
    elif (former := load_former_place(state, key_store_name(store_id))) is None or former.account != body.account:
        raise no_key_store(store_id)
    return admin.AbandonKeyStoreResponse()


def _has_deletions(transition: Transition, known: KeyStoreRecord) -> bool:
    return bool(transition.state.scan(Table.HSM_DELETIONS, prefix=key_store_row(known.store_id), limit=1))


def _drop(transition: Transition, known: KeyStoreRecord) -> None:
    # After a restore or a rollback, the HSMs still have the keys that the lost writes created.
    if _has_deletions(transition, known) or transition.region.backup_time:
        note_former_key_store(transition, known)
    transition.state.delete(Table.KEY_STORES, key_store_row(known.store_id))
    transition.state.delete(Table.ACCOUNT_KEY_STORES, account_key_store_row(known.account, known.store_id))


def connect_custom_key_store(
    transition: Transition, body: ConnectCustomKeyStore
) -> operations.ConnectCustomKeyStoreResponse:
    """Marks a store as CONNECTING, for the leader to connect. Does nothing if it is connecting or connected."""
    known = _own(transition, body.custom_key_store_id)
    _check_state(known, ConnectionState.DISCONNECTED, ConnectionState.CONNECTING, ConnectionState.CONNECTED)
    if known.state is ConnectionState.DISCONNECTED:
        _put(transition, replace(known, state=ConnectionState.CONNECTING, attempt=known.attempt + 1))
    return operations.ConnectCustomKeyStoreResponse()


def disconnect_custom_key_store(
    transition: Transition, body: DisconnectCustomKeyStore
) -> operations.DisconnectCustomKeyStoreResponse:
    known = _own(transition, body.custom_key_store_id)
    _check_state(known, ConnectionState.CONNECTED, ConnectionState.CONNECTING, ConnectionState.FAILED)
    _put(transition, replace(known, state=ConnectionState.DISCONNECTED, error=None, outage=None))
    return operations.DisconnectCustomKeyStoreResponse()


def choose_key_store_password(transition: Transition, body: ChooseKeyStorePassword) -> None:
    """Stores the next password of `kmsuser`. It can't be replaced until it is known whether the HSMs have it."""
    transition.check_sealed(body.password_sealed, "password")
    known = _connecting(transition, body)
    if known.next_password_sealed:
        raise KMSInvalidStateException("The next password is chosen")
    _put(transition, replace(known, next_password_sealed=body.password_sealed))


def end_connecting(transition: Transition, body: EndConnecting) -> None:
    known = _connecting(transition, body)
    if body.error is not None:
        _put(transition, replace(known, state=ConnectionState.FAILED, error=body.error))
        return
    if not known.next_password_sealed:
        raise KMSInvalidStateException("The password was not changed")
    connected = replace(
        known,
        state=ConnectionState.CONNECTED,
        password_sealed=known.next_password_sealed,
        next_password_sealed=b"",
        outage=None,  # A restore disconnects a store without clearing this.
    )
    _put(transition, connected)


def forget_hsm_keys(transition: Transition, body: ForgetHsmKeys) -> None:
    check_field(len(body.names) <= FORGOTTEN_MAX, "number of HSM keys")
    for name in body.names:
        transition.state.delete(Table.HSM_DELETIONS, hsm_deletion_row(body.custom_key_store_id, name))
    known = load_key_store(transition.state, body.custom_key_store_id)
    if known is not None and is_erased(transition.state, known.account):
        retire_stores(transition, known.account)


def retire_stores(transition: Transition, account: AccountId) -> None:
    """Deletes an erased account's stores and HSM clusters, each once its HSMs have deleted the keys' material.

    Until then it connects a store, because the account can't. A wrong password isn't sent again, because that would
    lock `kmsuser` out. An outage ends the connection until the leader's next attempt: the former tenant may have
    dismantled its HSMs, and nobody could end the alerts about them.
    """
    state = transition.state
    for known in list(key_stores_of(state, account)):
        if not _has_deletions(transition, known):
            _drop(transition, known)
        elif known.state is ConnectionState.CONNECTED and known.outage is not None:
            _put(transition, replace(known, state=ConnectionState.FAILED, error=known.outage, outage=None))
        elif known.state is ConnectionState.DISCONNECTED or known.error in _PASSING_ERRORS:
            _put(transition, replace(known, state=ConnectionState.CONNECTING, attempt=known.attempt + 1, error=None))
    used = {known.cluster_id for known in key_stores_of(state, account)}
    for cluster in list(hsm_clusters_of(state, account)):
        if cluster.cluster_id not in used:
            state.delete(Table.HSM_CLUSTERS, hsm_cluster_row(account, cluster.cluster_id))


def note_key_store_outage(transition: Transition, body: NoteKeyStoreOutage) -> None:
    known = load_key_store(transition.state, body.custom_key_store_id)
    if known is None or known.state is not ConnectionState.CONNECTED or known.attempt != body.attempt:
        raise KMSInvalidStateException("The custom key store has been disconnected since")
    _put(transition, replace(known, outage=body.outage))
    if is_erased(transition.state, known.account):
        retire_stores(transition, known.account)


def accept_store_key(transition: Transition, body: CreateKey) -> BackingKey:
    """Returns the backing key that the store's HSMs generated for a new key.

    Raises KmsError unless the store belongs to the caller's account and is connected.
    """
    store_id = body.custom_key_store_id or ""
    known = load_own_key_store(transition.state, transition.caller.account, store_id)
    if known is None:
        raise no_key_store(store_id)
    _check_state(known, ConnectionState.CONNECTED)
    if not body.backing.id:
        raise KMSInternalException("The node that was asked had not heard of the custom key store yet: try again")
    check_field(body.backing.id == hsm_key_name(body.key_id) and not body.backing.token, "backing key")
    transition.state.put(Table.STORE_KEYS, store_key_row(known.store_id, body.key_id), EMPTY_ROW)
    return BackingKey(body.backing.id, b"", transition.now, RotationType.INITIAL, transition.index)


def release_store_key(transition: Transition, key: KeyRecord) -> None:
    """Queues a destroyed key's material for deletion in the HSMs. Each HSM deletes it as soon as it is reachable."""
    store_id = key.custom_key_store_id
    transition.state.delete(Table.STORE_KEYS, store_key_row(store_id, key.key_id))
    transition.state.put(Table.HSM_DELETIONS, hsm_deletion_row(store_id, key.current.id), EMPTY_ROW)


def no_key_store(store_id: str) -> CustomKeyStoreNotFoundException:
    return CustomKeyStoreNotFoundException(f"There is no custom key store {store_id}")


def _own(transition: Transition, store_id: str) -> KeyStoreRecord:
    transition.authorise(None)
    known = load_own_key_store(transition.state, transition.caller.account, store_id)
    if known is None:
        raise no_key_store(store_id)
    return known


def _connecting(transition: Transition, body: ChooseKeyStorePassword | EndConnecting) -> KeyStoreRecord:
    """Returns the store, if the connection attempt that the command refers to is still in progress."""
    known = load_key_store(transition.state, body.custom_key_store_id)
    if known is None or known.state is not ConnectionState.CONNECTING or known.attempt != body.attempt:
        raise KMSInvalidStateException("This attempt to connect the custom key store is over")
    return known


def _check_state(known: KeyStoreRecord, *allowed: ConnectionState) -> None:
    if known.state not in allowed:
        raise CustomKeyStoreInvalidStateException(_STATE_TEXT.format(known.state))


def find_cluster(transition: Transition, cluster_id: str) -> HsmClusterRecord:
    cluster = load_hsm_cluster(transition.state, transition.caller.account, cluster_id)
    if cluster is None:
        raise CloudHsmClusterNotFoundException(f"There is no CloudHSM cluster {cluster_id}")
    return cluster


def check_unused(transition: Transition, cluster_id: str) -> None:
    if any(known.cluster_id == cluster_id for known in key_stores_of(transition.state, transition.caller.account)):
        raise CloudHsmClusterInUseException("The CloudHSM cluster is already associated with a custom key store.")


def _check_name(transition: Transition, name: str) -> None:
    check_field(1 <= len(name) <= NAME_CHARACTERS_MAX, "custom key store name")
    if any(known.name == name for known in key_stores_of(transition.state, transition.caller.account)):
        raise CustomKeyStoreNameInUseException(f"The account has another custom key store with the name {name}")


def _put(transition: Transition, changed: KeyStoreRecord) -> None:
    store(transition.state, Table.KEY_STORES, key_store_row(changed.store_id), changed)


HANDLERS: Final[Handlers] = {
    CreateCustomKeyStore: create_custom_key_store,
    UpdateCustomKeyStore: update_custom_key_store,
    DeleteCustomKeyStore: delete_custom_key_store,
    ConnectCustomKeyStore: connect_custom_key_store,
    DisconnectCustomKeyStore: disconnect_custom_key_store,
    ChooseKeyStorePassword: choose_key_store_password,
    EndConnecting: end_connecting,
    AbandonKeyStore: abandon_key_store,
    ForgetHsmKeys: forget_hsm_keys,
    NoteKeyStoreOutage: note_key_store_outage,
}
