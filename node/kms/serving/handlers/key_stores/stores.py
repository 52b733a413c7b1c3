"""Request handlers for custom key stores.

Handlers reject requests that are invalid regardless of the state, and leave the rest to `apply`.
They also seal the secrets: the region's private key for a cluster, and the password of `kmsuser`.
"""

import uuid
from collections.abc import Sequence
from functools import partial
from hashlib import sha256
from typing import Final

import msgspec

from keycluster.cluster.crypto.hierarchy import Purpose
from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.schema.command_parts import NewBackingKey
from keycluster.cluster.schema.key_stores.records import (
    AWS_CLOUDHSM,
    KEY_STORES_MAX,
    ConnectionState,
    KeyStoreRecord,
    hsm_key_name,
    key_store_row,
    key_stores_of,
    load_hsm_cluster,
    load_own_key_store,
)
from keycluster.cluster.schema.key_stores.stores import (
    AbandonKeyStore,
    ConnectCustomKeyStore,
    CreateCustomKeyStore,
    DeleteCustomKeyStore,
    DisconnectCustomKeyStore,
    UpdateCustomKeyStore,
)
from keycluster.cluster.schema.keys.lifecycle import CreateKey
from keycluster.cluster.state_machine.keys.descriptions import unix_seconds
from keycluster.cluster.types import AccountId, KeyId
from keycluster.cluster.wire import admin
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.errors import (
    CustomKeyStoreNotFoundException,
    IncorrectTrustAnchorException,
    KMSInternalException,
    UnsupportedOperationException,
    ValidationException,
)
from keycluster.cluster.wire.hsm import HsmMessage, MakeKey
from keycluster.node.common.identity.pki import CertificateRefused, from_pem, to_pem
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.framework.key_store_request import KeyStoreRequest
from keycluster.node.kms.serving.framework.operator_context import OperatorCall, OperatorContext, OperatorFunction
from keycluster.node.kms.serving.handlers.key_stores.hsm_clusters import seal_for_hsms
from keycluster.node.kms.serving.handlers.pagination import Listing, page_of, page_size, position_of

STORE_ID_BYTES: Final = 9
_KEY_ID_LABEL: Final = b"keycluster/hsm-key-id/1"
_NOT_ASKED: Final = NewBackingKey(b"", b"")
"""Placeholder key material for a CreateKey that wasn't sent to an HSM. `apply` rejects the command with the reason, or
tells the caller to retry."""


def create_custom_key_store(call: Invocation, request: wire.CreateCustomKeyStoreRequest) -> CreateCustomKeyStore:
    if request.custom_key_store_type not in (None, AWS_CLOUDHSM):
        raise UnsupportedOperationException("External key stores are not supported")
    _refuse_external(request)
    cluster_id, anchor, password = (
        request.cloud_hsm_cluster_id,
        request.trust_anchor_certificate,
        request.key_store_password,
    )
    if cluster_id is None or anchor is None or password is None:
        raise ValidationException(
            "You must specify a CloudHsmClusterId, a TrustAnchorCertificate and a KeyStorePassword when the "
            "CustomKeyStoreType is AWS_CLOUDHSM"
        )
    try:
        trust_anchor = from_pem(anchor)
    except CertificateRefused:
        raise IncorrectTrustAnchorException("The trust anchor certificate is not a valid PEM certificate.") from None
    store_id = f"cks-{call.node.entropy.random_bytes(STORE_ID_BYTES).hex()[:17]}"
    return CreateCustomKeyStore(
        custom_key_store_id=store_id,
        name=request.custom_key_store_name,
        cluster_id=cluster_id,
        trust_anchor=trust_anchor,
        password_sealed=_seal_password(call, store_id, password),
    )


def update_custom_key_store(call: Invocation, request: wire.UpdateCustomKeyStoreRequest) -> UpdateCustomKeyStore:
    _refuse_external(request)
    password = request.key_store_password
    return UpdateCustomKeyStore(
        custom_key_store_id=request.custom_key_store_id,
        name=request.new_custom_key_store_name,
        cluster_id=request.cloud_hsm_cluster_id,
        password_sealed=None if password is None else _seal_password(call, request.custom_key_store_id, password),
    )


def delete_custom_key_store(call: Invocation, request: wire.DeleteCustomKeyStoreRequest) -> DeleteCustomKeyStore:
    return DeleteCustomKeyStore(request.custom_key_store_id)


def connect_custom_key_store(call: Invocation, request: wire.ConnectCustomKeyStoreRequest) -> ConnectCustomKeyStore:
    return ConnectCustomKeyStore(request.custom_key_store_id)


def disconnect_custom_key_store(
    call: Invocation, request: wire.DisconnectCustomKeyStoreRequest
) -> DisconnectCustomKeyStore:
    return DisconnectCustomKeyStore(request.custom_key_store_id)


def _refuse_external(request: msgspec.Struct) -> None:
    """Raises ValidationException if the request sets a field that only applies to external key stores."""
    for field in msgspec.structs.fields(request):
        if field.name.startswith("xks_") and getattr(request, field.name) is not None:
            raise ValidationException(f"{field.encode_name} is not valid when the CustomKeyStoreType is AWS_CLOUDHSM")


def create_key_in_store(
    call: Invocation,
    store_id: str,
    description: str,
    policy: str | None,
    tags: tuple[tuple[str, str], ...],
    *,
    bypasses_lockout_check: bool = False,
) -> KeyStoreRequest | CreateKey:
    """Has the store's HSMs generate the key, and then builds the command.

    If the command fails after that, the key is left in the HSMs for the HSMs' crypto officer to clean up. The key id is
    derived from the caller and the request id, so all retries of one request create the same key.
    """
    if not call.request_id:  # Different requests would get the same key id.
        raise KMSInternalException("", detail="a CreateKey without a request id")
    asked_by = call.caller.request_scope(call.node.region_record.version).encode()
    digest = sha256(b"\0".join((_KEY_ID_LABEL, call.request_id, asked_by))).digest()
    key_id = KeyId(str(uuid.UUID(bytes=digest[:16], version=4)))
    name = hsm_key_name(key_id)
    make = partial(
        CreateKey,
        key_id=key_id,
        description=description,
        policy=policy,
        tags=tags,
        custom_key_store_id=store_id,
        bypasses_lockout_check=bypasses_lockout_check,
    )
    known = load_own_key_store(call.node.view, call.caller.account, store_id)
    if known is None or known.state is not ConnectionState.CONNECTED:
        return make(backing=_NOT_ASKED)

    def made(responses: Sequence[HsmMessage]) -> CreateKey:
        return make(backing=NewBackingKey(name, b""))

    return KeyStoreRequest(store_id, (MakeKey(name),), made)


def _seal_password(call: Invocation, store_id: str, password: str) -> bytes:
    return seal_for_hsms(call, Purpose.HSM_PASSWORD, password.encode(), owner=key_store_row(store_id))


def describe_custom_key_stores(
    call: Invocation, request: wire.DescribeCustomKeyStoresRequest
) -> wire.DescribeCustomKeyStoresResponse:
    """Describes the account's stores in the order of their ids, or the one that is named."""
    call.authorise()
    if request.custom_key_store_id is not None and request.custom_key_store_name is not None:
        raise ValidationException("You can specify a CustomKeyStoreId or a CustomKeyStoreName, but not both")
    wanted = request.custom_key_store_id or request.custom_key_store_name
    listing = Listing("DescribeCustomKeyStores", call.caller, wanted or "")
    after = position_of(call, listing, request.marker)
    found = [
        store
        for store in key_stores_of(call.node.view, call.caller.account)
        if wanted in (None, store.store_id if request.custom_key_store_id is not None else store.name)
    ]
    if wanted is not None and not found:
        raise CustomKeyStoreNotFoundException(f"There is no custom key store {wanted}")
    left = [store for store in found if after is None or store.store_id > after]
    limit = page_size(request.limit, KEY_STORES_MAX, KEY_STORES_MAX)
    page = page_of(call, listing, left, limit, position=lambda store: store.store_id)
    return wire.DescribeCustomKeyStoresResponse(
        custom_key_stores=tuple(_key_store_entry(call, store) for store in page.entries),
        next_marker=page.next_marker,
        truncated=page.truncated,
    )


def _key_store_entry(call: Invocation, store: KeyStoreRecord) -> wire.CustomKeyStoresListEntry:
    cluster = load_hsm_cluster(call.node.view, store.account, store.cluster_id)
    if cluster is None:
        raise InvariantBroken(f"{store} uses {store.cluster_id}, which isn't registered")
    return wire.CustomKeyStoresListEntry(
        custom_key_store_id=store.store_id,
        custom_key_store_name=store.name,
        cloud_hsm_cluster_id=store.cluster_id,
        trust_anchor_certificate=to_pem(cluster.trust_anchor),
        connection_state=store.shown_state,
        connection_error_code=store.shown_error,
        creation_date=unix_seconds(store.created),
        custom_key_store_type=AWS_CLOUDHSM,
    )


async def abandon_key_store(
    node: OperatorContext, call: OperatorCall[admin.AbandonKeyStoreRequest]
) -> admin.AbandonKeyStoreResponse:
    await node.propose(call, AbandonKeyStore(AccountId(call.request.account), call.request.custom_key_store_id))
    return admin.AbandonKeyStoreResponse()


HANDLERS: Final[dict[str, Handler]] = {
    "CreateCustomKeyStore": create_custom_key_store,
    "DescribeCustomKeyStores": describe_custom_key_stores,
    "UpdateCustomKeyStore": update_custom_key_store,
    "DeleteCustomKeyStore": delete_custom_key_store,
    "ConnectCustomKeyStore": connect_custom_key_store,
    "DisconnectCustomKeyStore": disconnect_custom_key_store,
}

OPERATOR_HANDLERS: Final[dict[str, OperatorFunction]] = {"AbandonKeyStore": abandon_key_store}
