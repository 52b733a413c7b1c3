"""Request handlers for the HSM clusters behind custom key stores."""

from typing import Final

from keycluster.cluster.crypto.hierarchy import GenerationUnknown, Purpose
from keycluster.cluster.crypto.token import NONCE_BYTES, seal_secret
from keycluster.cluster.schema.key_stores.hsm_clusters import DeregisterHsmCluster, RegisterHsmCluster
from keycluster.cluster.schema.key_stores.records import (
    HsmRecord,
    hsm_cluster_row,
    hsm_clusters_of,
    key_stores_of,
    load_hsm_cluster,
)
from keycluster.cluster.types import NodeId
from keycluster.cluster.wire import hsm_clusters
from keycluster.cluster.wire.errors import IncorrectTrustAnchorException, KMSInternalException, ValidationException
from keycluster.cluster.wire.hsm_rotation import NextCa
from keycluster.node.common.hsm_protocol.ca_chain import succeeds
from keycluster.node.common.identity.pki import (
    CertificateRefused,
    check_public_key,
    is_issued_by,
    new_private_key,
    public_key_of,
    public_key_of_private,
)
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.framework.slow import Cost, result_of


def register_hsm_cluster(call: Invocation, request: hsm_clusters.RegisterHsmClusterRequest) -> RegisterHsmCluster:
    """Generates the region's key pair for a new cluster, or checks the certificate for its existing key pair."""
    try:
        public_key_of(request.trust_anchor)
        members = tuple(_member(hsm) for hsm in request.hsms)
        if request.client_certificate is None:
            private_key = new_private_key(call.node.entropy)
            public_key = public_key_of_private(private_key)
            owner = hsm_cluster_row(call.caller.account, request.cluster_id)
            sealed = seal_for_hsms(call, Purpose.HSM_CLIENT, private_key, owner=owner)
        else:
            public_key, sealed = public_key_of(request.client_certificate), b""
    except CertificateRefused as refusal:
        raise ValidationException(str(refusal)) from None
    if request.client_certificate is not None and not is_issued_by(request.client_certificate, request.trust_anchor):
        raise IncorrectTrustAnchorException("The region's certificate was not issued by the trust anchor.")
    return RegisterHsmCluster(
        cluster_id=request.cluster_id,
        trust_anchor=request.trust_anchor,
        members=members,
        public_key=public_key,
        private_key_sealed=sealed,
        certificate=request.client_certificate or b"",
        previous_anchor=_replaced_anchor(call, request),
    )


def _replaced_anchor(call: Invocation, request: hsm_clusters.RegisterHsmClusterRequest) -> bytes:
    """Returns the registered trust anchor if the request may replace it, and otherwise b""."""
    known = load_hsm_cluster(call.node.view, call.caller.account, request.cluster_id)
    if known is None:
        return b""
    link = request.link_certificate
    is_next = link is not None and succeeds(NextCa(request.trust_anchor, link), known.trust_anchor)
    is_first = bool(request.roll_back) and request.trust_anchor == known.first_anchor
    return known.trust_anchor if is_next or is_first else b""


def _member(hsm: hsm_clusters.Hsm) -> HsmRecord:
    check_public_key(hsm.identity_key)
    return HsmRecord(NodeId(hsm.node_id), hsm.az, hsm.address, hsm.identity_key)


def deregister_hsm_cluster(call: Invocation, request: hsm_clusters.DeregisterHsmClusterRequest) -> DeregisterHsmCluster:
    return DeregisterHsmCluster(request.cluster_id)


def seal_for_hsms(call: Invocation, purpose: Purpose, secret: bytes, *, owner: bytes) -> bytes:
    node = call.node
    nonce, generation = node.entropy.random_bytes(NONCE_BYTES), node.region_record.generation
    try:
        return seal_secret(node.keyring, generation, purpose, secret=secret, owner=owner, nonce=nonce)
    except GenerationUnknown as unknown:
        raise KMSInternalException("", detail=f"cannot seal the secret: {unknown}") from None


def list_hsm_clusters(
    call: Invocation, request: hsm_clusters.ListHsmClustersRequest
) -> hsm_clusters.ListHsmClustersResponse:
    call.authorise()
    used_by = {store.cluster_id: store.store_id for store in key_stores_of(call.node.view, call.caller.account)}
    health: tuple[hsm_clusters.HsmHealth, ...] = ()
    if (store := used_by.get(request.health_of or "")) is not None:
        health = result_of(call, store, Cost.HSM_HEALTH, lambda _helpers: call.node.read_hsm_health(store))
    return hsm_clusters.ListHsmClustersResponse(
        hsm_clusters=tuple(
            hsm_clusters.HsmCluster(
                cluster_id=cluster.cluster_id,
                trust_anchor=cluster.trust_anchor,
                hsms=tuple(
                    hsm_clusters.Hsm(node_id=hsm.node, az=hsm.az, address=hsm.address, identity_key=hsm.identity_key)
                    for hsm in cluster.members
                ),
                active=bool(cluster.certificate),
                custom_key_store_id=used_by.get(cluster.cluster_id),
                health=health if cluster.cluster_id == request.health_of else None,
            )
            for cluster in hsm_clusters_of(call.node.view, call.caller.account)
        )
    )


HANDLERS: Final[dict[str, Handler]] = {
    "RegisterHsmCluster": register_hsm_cluster,
    "DeregisterHsmCluster": deregister_hsm_cluster,
    "ListHsmClusters": list_hsm_clusters,
}
