"""Applies the commands on HSM clusters and custom key stores, and the special rules for keys in a store.

    DISCONNECTED ──Connect──▶ CONNECTING ──the leader──▶ CONNECTED or FAILED
         ▲──────────────────── Disconnect ──────────────────────┘

Error messages follow AWS's descriptions of its exceptions, because no recording of its actual messages is available.
"""

from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from keycluster.cluster.schema import commands
from keycluster.cluster.schema import key_store_commands as store_commands
from keycluster.cluster.schema.key_stores import (
    AZS_MIN,
    CLUSTER_ID_PATTERN,
    HSMS_MAX,
    KEY_STORE_ID_PATTERN,
    KEY_STORES_MAX,
    REMOVED_HSMS_MAX,
    ConnectionState,
    HsmClusterRecord,
    HsmRecord,
    KeyStoreRecord,
    account_key_store_row,
    hsm_cluster_row,
    hsm_deletion_row,
    hsm_key_name,
    key_store_row,
    key_stores_of,
    load_hsm_cluster,
    load_key_store,
    load_own_key_store,
    store_key_row,
)
from keycluster.cluster.schema.records import EMPTY_ROW, BackingKey, KeyRecord, RotationType, Table, store
from keycluster.cluster.state_machine.transition import Transition
from keycluster.cluster.wire import hsm_clusters, operations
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
    ValidationException,
)

FORGOTTEN_MAX: Final = 256
"""The maximum number of HSM keys in one `ForgetHsmKeys` command."""
NAME_CHARACTERS_MAX: Final = 256
CERTIFICATE_BYTES_MAX: Final = 4_096
PUBLIC_KEY_BYTES_MAX: Final = 1_024
ADDRESS_CHARACTERS_MAX: Final = 320

_STATE_TEXT: Final = "The ConnectionState of the custom key store is {}, which is not valid for this operation."


# HSM clusters.


def register_hsm_cluster(
    transition: Transition, body: store_commands.RegisterHsmCluster
) -> hsm_clusters.RegisterHsmClusterResponse:
    """Registers a new cluster with the command's key pair, or updates a known one, which keeps its own key pair."""
    transition.authorise(None)
    _check_cluster(body)
    account = transition.caller.account
    known = load_hsm_cluster(transition.state, account, body.cluster_id)
    if known is None:
        cluster = _new_cluster(transition, body)
    elif known.trust_anchor != body.trust_anchor:
        raise IncorrectTrustAnchorException("The HSM cluster is registered with another trust anchor certificate.")
    elif body.certificate and body.public_key != known.public_key:
        raise ConflictException("The certificate is not for the region's key for this HSM cluster.")
    else:
        cluster = replace(known, members=body.members, certificate=body.certificate or known.certificate)
    store(transition.state, Table.HSM_CLUSTERS, hsm_cluster_row(account, body.cluster_id), cluster)
    return hsm_clusters.RegisterHsmClusterResponse(
        cluster_id=cluster.cluster_id, public_key=cluster.public_key, active=bool(cluster.certificate)
    )


def _new_cluster(transition: Transition, body: store_commands.RegisterHsmCluster) -> HsmClusterRecord:
    account = transition.caller.account
    if body.certificate:
        raise CloudHsmClusterNotFoundException(
            f"{body.cluster_id} isn't registered, so the region has no key for it: register it without a certificate"
        )
    registered = transition.state.scan(Table.HSM_CLUSTERS, prefix=account.encode(), limit=KEY_STORES_MAX)
    if len(registered) == KEY_STORES_MAX:
        raise LimitExceededException(f"An account has at most {KEY_STORES_MAX} HSM clusters")
    transition.check_sealed(body.private_key_sealed, "private key")
    return HsmClusterRecord(
        cluster_id=body.cluster_id,
        account=account,
        registered=transition.now,
        trust_anchor=body.trust_anchor,
        members=body.members,
        public_key=body.public_key,
        private_key_sealed=body.private_key_sealed,
    )


def deregister_hsm_cluster(
    transition: Transition, body: store_commands.DeregisterHsmCluster
) -> hsm_clusters.DeregisterHsmClusterResponse:
    transition.authorise(None)
    _cluster(transition, body.cluster_id)
    _check_unused(transition, body.cluster_id)
    transition.state.delete(Table.HSM_CLUSTERS, hsm_cluster_row(transition.caller.account, body.cluster_id))
    return hsm_clusters.DeregisterHsmClusterResponse()


# Custom key stores.


def create_custom_key_store(
    transition: Transition, body: store_commands.CreateCustomKeyStore
) -> operations.CreateCustomKeyStoreResponse:
    transition.authorise(None)
    account = transition.caller.account
    _check(KEY_STORE_ID_PATTERN.fullmatch(body.custom_key_store_id) is not None, "custom key store id")
    transition.check_sealed(body.password_sealed, "password")
    if len(list(key_stores_of(transition.state, account))) >= KEY_STORES_MAX:
        raise LimitExceededException(f"An account has at most {KEY_STORES_MAX} custom key stores")
    _check_name(transition, body.name)
    cluster = _cluster(transition, body.cluster_id)
    if not cluster.certificate:
        raise CloudHsmClusterNotActiveException(
            "The CloudHSM cluster is not active: its CA has not certified the region's key. Finish its registration."
        )
    if cluster.trust_anchor != body.trust_anchor:
        raise IncorrectTrustAnchorException(
            "The trust anchor certificate in the request is not the trust anchor certificate of the CloudHSM cluster."
        )
    _check_unused(transition, body.cluster_id)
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
    )
    _put(transition, new)
    transition.state.put(Table.ACCOUNT_KEY_STORES, account_key_store_row(account, new.store_id), EMPTY_ROW)
    return operations.CreateCustomKeyStoreResponse(custom_key_store_id=new.store_id)


def update_custom_key_store(
    transition: Transition, body: store_commands.UpdateCustomKeyStore
) -> operations.UpdateCustomKeyStoreResponse:
    """Updates a store. A connected store can only be renamed; any other update requires a disconnected one."""
    known = _own(transition, body.custom_key_store_id)
    only_renames = body.cluster_id is None and body.password_sealed is None
    _check_state(known, ConnectionState.DISCONNECTED, *([ConnectionState.CONNECTED] if only_renames else []))
    changed = known
    if body.name is not None and body.name != known.name:
        _check_name(transition, body.name)
        changed = replace(changed, name=body.name)
    if body.cluster_id is not None and _cluster(transition, body.cluster_id).cluster_id != known.cluster_id:
        # Clusters are related if they share a backup history. A restored cluster keeps its id, so no other is.
        raise CloudHsmClusterNotRelatedException(
            "The CloudHSM cluster does not share a backup history with the cluster of the custom key store."
        )
    if body.password_sealed is not None:
        transition.check_sealed(body.password_sealed, "password")
        changed = replace(changed, password_sealed=body.password_sealed, next_password_sealed=b"")
    _put(transition, changed)
    return operations.UpdateCustomKeyStoreResponse()


def delete_custom_key_store(
    transition: Transition, body: store_commands.DeleteCustomKeyStore
) -> operations.DeleteCustomKeyStoreResponse:
    """Deletes a store. Keys whose deletion is still pending stay in its HSMs.

    The leader drops the rows of those pending deletions (`node/key_stores/deletions.py`).
    """
    known = _own(transition, body.custom_key_store_id)
    _check_state(known, ConnectionState.DISCONNECTED)
    if transition.state.scan(Table.STORE_KEYS, prefix=key_store_row(known.store_id), limit=1):
        raise CustomKeyStoreHasCMKsException(
            "The custom key store contains KMS keys. Schedule their deletion, and delete it once they are gone."
        )
    transition.state.delete(Table.KEY_STORES, key_store_row(known.store_id))
    transition.state.delete(Table.ACCOUNT_KEY_STORES, account_key_store_row(known.account, known.store_id))
    return operations.DeleteCustomKeyStoreResponse()


def connect_custom_key_store(
    transition: Transition, body: store_commands.ConnectCustomKeyStore
) -> operations.ConnectCustomKeyStoreResponse:
    """Marks a store as CONNECTING, for the leader to connect. Does nothing if it is connecting or connected."""
    known = _own(transition, body.custom_key_store_id)
    _check_state(known, ConnectionState.DISCONNECTED, ConnectionState.CONNECTING, ConnectionState.CONNECTED)
    if known.state is ConnectionState.DISCONNECTED:
        _put(transition, replace(known, state=ConnectionState.CONNECTING, attempt=known.attempt + 1))
    return operations.ConnectCustomKeyStoreResponse()


def disconnect_custom_key_store(
    transition: Transition, body: store_commands.DisconnectCustomKeyStore
) -> operations.DisconnectCustomKeyStoreResponse:
    known = _own(transition, body.custom_key_store_id)
    _check_state(known, ConnectionState.CONNECTED, ConnectionState.CONNECTING, ConnectionState.FAILED)
    _put(transition, replace(known, state=ConnectionState.DISCONNECTED, error=None, outage=None))
    return operations.DisconnectCustomKeyStoreResponse()


# Results that the leader reports.


def choose_key_store_password(transition: Transition, body: store_commands.ChooseKeyStorePassword) -> None:
    """Stores the next password of `kmsuser`. It can't be replaced until it is known whether the HSMs have it."""
    transition.check_sealed(body.password_sealed, "password")
    known = _connecting(transition, body)
    if known.next_password_sealed:
        raise KMSInvalidStateException("The next password is chosen")
    _put(transition, replace(known, next_password_sealed=body.password_sealed))


def end_connecting(transition: Transition, body: store_commands.EndConnecting) -> None:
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


def forget_hsm_keys(transition: Transition, body: store_commands.ForgetHsmKeys) -> None:
    _check(len(body.names) <= FORGOTTEN_MAX, "number of HSM keys")
    for name in body.names:
        transition.state.delete(Table.HSM_DELETIONS, hsm_deletion_row(body.custom_key_store_id, name))


def update_hsm_members(transition: Transition, body: store_commands.UpdateHsmMembers) -> None:
    """Merges HSM members by version, so that a delayed or repeated command can't undo a newer one."""
    _check(len(body.members) <= HSMS_MAX and len(body.removed) <= HSMS_MAX, "number of HSMs")
    _check_members(body.members)
    known = load_key_store(transition.state, body.custom_key_store_id)
    cluster = None if known is None else load_hsm_cluster(transition.state, known.account, known.cluster_id)
    if cluster is None:
        raise no_key_store(body.custom_key_store_id)
    members = {member.node: member for member in cluster.members}
    gone = [node for node in body.removed if members.pop(node, None) is not None]
    removed = (*(node for node in cluster.removed if node not in gone), *gone)[-REMOVED_HSMS_MAX:]
    for member in body.members:
        old = members.get(member.node)
        is_new = old is None and member.node not in removed and len(members) < HSMS_MAX
        if is_new or (old is not None and member.version > old.version):
            members[member.node] = member
    changed = replace(cluster, members=tuple(members.values()), removed=removed)
    store(transition.state, Table.HSM_CLUSTERS, hsm_cluster_row(cluster.account, cluster.cluster_id), changed)


def note_key_store_outage(transition: Transition, body: store_commands.NoteKeyStoreOutage) -> None:
    known = load_key_store(transition.state, body.custom_key_store_id)
    if known is None or known.state is not ConnectionState.CONNECTED or known.attempt != body.attempt:
        raise KMSInvalidStateException("The custom key store has been disconnected since")
    _put(transition, replace(known, outage=body.outage))


# Keys in a store.


def accept_store_key(transition: Transition, body: commands.CreateKey) -> BackingKey:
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
    _check(body.backing.id == hsm_key_name(body.key_id) and not body.backing.token, "backing key")
    transition.state.put(Table.STORE_KEYS, store_key_row(known.store_id, body.key_id), EMPTY_ROW)
    return BackingKey(body.backing.id, b"", transition.now, RotationType.INITIAL, transition.index)


def release_store_key(transition: Transition, key: KeyRecord) -> None:
    """Queues a destroyed key's material for deletion in the HSMs. Each HSM deletes it as soon as it is reachable."""
    store_id = key.custom_key_store_id
    transition.state.delete(Table.STORE_KEYS, store_key_row(store_id, key.key_id))
    transition.state.put(Table.HSM_DELETIONS, hsm_deletion_row(store_id, key.current.id), EMPTY_ROW)


def no_key_store(store_id: str) -> CustomKeyStoreNotFoundException:
    return CustomKeyStoreNotFoundException(f"There is no custom key store {store_id}")


# Validation.


def _own(transition: Transition, store_id: str) -> KeyStoreRecord:
    transition.authorise(None)
    known = load_own_key_store(transition.state, transition.caller.account, store_id)
    if known is None:
        raise no_key_store(store_id)
    return known


def _connecting(
    transition: Transition, body: store_commands.ChooseKeyStorePassword | store_commands.EndConnecting
) -> KeyStoreRecord:
    """Returns the store, if the connection attempt that the command refers to is still in progress."""
    known = load_key_store(transition.state, body.custom_key_store_id)
    if known is None or known.state is not ConnectionState.CONNECTING or known.attempt != body.attempt:
        raise KMSInvalidStateException("This attempt to connect the custom key store is over")
    return known


def _check_state(known: KeyStoreRecord, *allowed: ConnectionState) -> None:
    if known.state not in allowed:
        raise CustomKeyStoreInvalidStateException(_STATE_TEXT.format(known.state))


def _cluster(transition: Transition, cluster_id: str) -> HsmClusterRecord:
    cluster = load_hsm_cluster(transition.state, transition.caller.account, cluster_id)
    if cluster is None:
        raise CloudHsmClusterNotFoundException(f"There is no CloudHSM cluster {cluster_id}")
    return cluster


def _check_unused(transition: Transition, cluster_id: str) -> None:
    if any(known.cluster_id == cluster_id for known in key_stores_of(transition.state, transition.caller.account)):
        raise CloudHsmClusterInUseException("The CloudHSM cluster is already associated with a custom key store.")


def _check_name(transition: Transition, name: str) -> None:
    _check(1 <= len(name) <= NAME_CHARACTERS_MAX, "custom key store name")
    if any(known.name == name for known in key_stores_of(transition.state, transition.caller.account)):
        raise CustomKeyStoreNameInUseException(f"The account has another custom key store with the name {name}")


def _put(transition: Transition, changed: KeyStoreRecord) -> None:
    store(transition.state, Table.KEY_STORES, key_store_row(changed.store_id), changed)


def _check_cluster(body: store_commands.RegisterHsmCluster) -> None:
    _check(CLUSTER_ID_PATTERN.fullmatch(body.cluster_id) is not None, "HSM cluster id")
    _check(1 <= len(body.trust_anchor) <= CERTIFICATE_BYTES_MAX, "trust anchor certificate")
    _check(len(body.certificate) <= CERTIFICATE_BYTES_MAX, "certificate")
    _check(1 <= len(body.public_key) <= PUBLIC_KEY_BYTES_MAX, "public key")
    _check(1 <= len(body.members) <= HSMS_MAX, "number of HSMs")
    _check_distinct(body, lambda member: member.node)
    _check_distinct(body, lambda member: member.identity_key)
    _check_members(body.members)


def _check_members(members: tuple[HsmRecord, ...]) -> None:
    for member in members:
        _check(1 <= len(member.node) <= 64 and 1 <= len(member.az) <= 64, "HSM")
        _check(len(member.address) <= ADDRESS_CHARACTERS_MAX, "HSM's address")
        _check(1 <= len(member.identity_key) <= PUBLIC_KEY_BYTES_MAX, "HSM's identity key")


def _check_distinct(body: store_commands.RegisterHsmCluster, of: Callable[[HsmRecord], str | bytes]) -> None:
    if len({of(member) for member in body.members}) != len(body.members):
        raise ValidationException("Two of the HSMs have the same node id or identity key")


def _check(holds: bool, what: str) -> None:
    if not holds:
        raise ValidationException(f"The command's {what} is malformed")
