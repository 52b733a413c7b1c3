"""Control-plane writes on HSM clusters and custom key stores, and CreateKey in a store.

As in `writes.py`, handlers reject requests that are invalid regardless of the state, and leave the rest to `apply`.
They also seal the secrets: the region's private key for a cluster, and the password of `kmsuser`.
"""

import uuid
from collections.abc import Sequence
from functools import partial
from hashlib import sha256
from typing import Final

import msgspec

from keycluster.cluster.crypto.hierarchy import GenerationUnknown, Purpose
from keycluster.cluster.crypto.token import NONCE_BYTES, seal_secret
from keycluster.cluster.schema import commands, key_store_commands
from keycluster.cluster.schema.command_parts import NewBackingKey
from keycluster.cluster.schema.key_stores import (
    AWS_CLOUDHSM,
    ConnectionState,
    HsmRecord,
    hsm_cluster_row,
    hsm_key_name,
    key_store_row,
    load_own_key_store,
)
from keycluster.cluster.types import KeyId, NodeId
from keycluster.cluster.wire import hsm_clusters
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.errors import (
    IncorrectTrustAnchorException,
    KMSInternalException,
    UnsupportedOperationException,
    ValidationException,
)
from keycluster.cluster.wire.hsm import HsmMessage, MakeKey
from keycluster.node.identity.pki import (
    CertificateRefused,
    check_public_key,
    from_pem,
    is_issued_by,
    new_private_key,
    public_key_of,
    public_key_of_private,
)
from keycluster.node.operations.framework.invocation import Invocation
from keycluster.node.operations.framework.key_store_request import KeyStoreRequest

STORE_ID_BYTES: Final = 9
_KEY_ID_LABEL: Final = b"keycluster/hsm-key-id/1"
_NOT_ASKED: Final = NewBackingKey(b"", b"")
"""Placeholder key material for a CreateKey that wasn't sent to an HSM. `apply` rejects the command with the reason, or
tells the caller to retry."""


# HSM clusters.


def register_hsm_cluster(
    call: Invocation, request: hsm_clusters.RegisterHsmClusterRequest
) -> key_store_commands.RegisterHsmCluster:
    """Generates the region's key pair for a new cluster, or checks the certificate for its existing key pair."""
    try:
        public_key_of(request.trust_anchor)
        members = tuple(_member(hsm) for hsm in request.hsms)
        if request.client_certificate is None:
            private_key = new_private_key(call.node.entropy)
            public_key = public_key_of_private(private_key)
            owner = hsm_cluster_row(call.caller.account, request.cluster_id)
            sealed = _seal(call, Purpose.HSM_CLIENT, private_key, owner=owner)
        else:
            public_key, sealed = public_key_of(request.client_certificate), b""
    except CertificateRefused as refusal:
        raise ValidationException(str(refusal)) from None
    if request.client_certificate is not None and not is_issued_by(request.client_certificate, request.trust_anchor):
        raise IncorrectTrustAnchorException("The region's certificate was not issued by the trust anchor.")
    return key_store_commands.RegisterHsmCluster(
        cluster_id=request.cluster_id,
        trust_anchor=request.trust_anchor,
        members=members,
        public_key=public_key,
        private_key_sealed=sealed,
        certificate=request.client_certificate or b"",
    )


def _member(hsm: hsm_clusters.Hsm) -> HsmRecord:
    check_public_key(hsm.identity_key)
    return HsmRecord(NodeId(hsm.node_id), hsm.az, hsm.address, hsm.identity_key)


def deregister_hsm_cluster(
    call: Invocation, request: hsm_clusters.DeregisterHsmClusterRequest
) -> key_store_commands.DeregisterHsmCluster:
    return key_store_commands.DeregisterHsmCluster(request.cluster_id)


# Custom key stores.


def create_custom_key_store(
    call: Invocation, request: wire.CreateCustomKeyStoreRequest
) -> key_store_commands.CreateCustomKeyStore:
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
    return key_store_commands.CreateCustomKeyStore(
        custom_key_store_id=store_id,
        name=request.custom_key_store_name,
        cluster_id=cluster_id,
        trust_anchor=trust_anchor,
        password_sealed=_seal_password(call, store_id, password),
    )


def update_custom_key_store(
    call: Invocation, request: wire.UpdateCustomKeyStoreRequest
) -> key_store_commands.UpdateCustomKeyStore:
    _refuse_external(request)
    password = request.key_store_password
    return key_store_commands.UpdateCustomKeyStore(
        custom_key_store_id=request.custom_key_store_id,
        name=request.new_custom_key_store_name,
        cluster_id=request.cloud_hsm_cluster_id,
        password_sealed=None if password is None else _seal_password(call, request.custom_key_store_id, password),
    )


def delete_custom_key_store(
    call: Invocation, request: wire.DeleteCustomKeyStoreRequest
) -> key_store_commands.DeleteCustomKeyStore:
    return key_store_commands.DeleteCustomKeyStore(request.custom_key_store_id)


def connect_custom_key_store(
    call: Invocation, request: wire.ConnectCustomKeyStoreRequest
) -> key_store_commands.ConnectCustomKeyStore:
    return key_store_commands.ConnectCustomKeyStore(request.custom_key_store_id)


def disconnect_custom_key_store(
    call: Invocation, request: wire.DisconnectCustomKeyStoreRequest
) -> key_store_commands.DisconnectCustomKeyStore:
    return key_store_commands.DisconnectCustomKeyStore(request.custom_key_store_id)


def _refuse_external(request: msgspec.Struct) -> None:
    """Raises ValidationException if the request sets a field that only applies to external key stores."""
    for field in msgspec.structs.fields(request):
        if field.name.startswith("xks_") and getattr(request, field.name) is not None:
            raise ValidationException(f"{field.encode_name} is not valid when the CustomKeyStoreType is AWS_CLOUDHSM")


# Keys in a store.


def create_key_in_store(
    call: Invocation,
    store_id: str,
    description: str,
    policy: str | None,
    tags: tuple[tuple[str, str], ...],
    *,
    bypasses_lockout_check: bool = False,
) -> KeyStoreRequest | commands.CreateKey:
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
        commands.CreateKey,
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

    def made(answers: Sequence[HsmMessage]) -> commands.CreateKey:
        return make(backing=NewBackingKey(name, b""))

    return KeyStoreRequest(store_id, (MakeKey(name),), made)


def _seal_password(call: Invocation, store_id: str, password: str) -> bytes:
    return _seal(call, Purpose.HSM_PASSWORD, password.encode(), owner=key_store_row(store_id))


def _seal(call: Invocation, purpose: Purpose, secret: bytes, *, owner: bytes) -> bytes:
    node = call.node
    nonce, generation = node.entropy.random_bytes(NONCE_BYTES), node.region_record.generation
    try:
        return seal_secret(node.keyring, generation, purpose, secret=secret, owner=owner, nonce=nonce)
    except GenerationUnknown as unknown:
        raise KMSInternalException("", detail=f"cannot seal the secret: {unknown}") from None
