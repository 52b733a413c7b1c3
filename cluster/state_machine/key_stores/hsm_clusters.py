"""Applies the commands for the HSM clusters behind custom key stores."""

from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from keycluster.cluster.schema.key_stores.hsm_clusters import DeregisterHsmCluster, RegisterHsmCluster, UpdateHsmMembers
from keycluster.cluster.schema.key_stores.records import (
    CLUSTER_ID_PATTERN,
    HSMS_MAX,
    KEY_STORES_MAX,
    REMOVED_HSMS_MAX,
    HsmClusterRecord,
    HsmRecord,
    hsm_cluster_row,
    load_hsm_cluster,
    load_key_store,
)
from keycluster.cluster.schema.records import Table, store
from keycluster.cluster.state_machine.key_stores.stores import check_unused, find_cluster, no_key_store
from keycluster.cluster.state_machine.transition import Handlers, Transition, check_field
from keycluster.cluster.wire import hsm_clusters
from keycluster.cluster.wire.errors import (
    CloudHsmClusterNotFoundException,
    ConflictException,
    IncorrectTrustAnchorException,
    LimitExceededException,
    ValidationException,
)

CERTIFICATE_BYTES_MAX: Final = 4_096
PUBLIC_KEY_BYTES_MAX: Final = 1_024
ADDRESS_CHARACTERS_MAX: Final = 320


def register_hsm_cluster(transition: Transition, body: RegisterHsmCluster) -> hsm_clusters.RegisterHsmClusterResponse:
    """Registers a new cluster with the command's key pair, or updates a known one, which keeps its own key pair."""
    transition.authorise(None)
    _check_cluster(body)
    account = transition.caller.account
    known = load_hsm_cluster(transition.state, account, body.cluster_id)
    if known is None:
        cluster = _new_cluster(transition, body)
    elif known.trust_anchor not in (body.trust_anchor, body.previous_anchor):
        raise IncorrectTrustAnchorException("The HSM cluster is registered with another trust anchor certificate.")
    elif body.certificate and body.public_key != known.public_key:
        raise ConflictException("The certificate is not for the region's key for this HSM cluster.")
    else:
        cluster = replace(known, members=body.members, certificate=body.certificate or known.certificate)
        cluster = _with_anchor(cluster, body.trust_anchor)
    store(transition.state, Table.HSM_CLUSTERS, hsm_cluster_row(account, body.cluster_id), cluster)
    return hsm_clusters.RegisterHsmClusterResponse(
        cluster_id=cluster.cluster_id, public_key=cluster.public_key, active=bool(cluster.certificate)
    )


def _with_anchor(cluster: HsmClusterRecord, anchor: bytes) -> HsmClusterRecord:
    if anchor == cluster.trust_anchor:
        return cluster
    return replace(cluster, trust_anchor=anchor, first_anchor=cluster.tls_anchor)


def _new_cluster(transition: Transition, body: RegisterHsmCluster) -> HsmClusterRecord:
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
    transition: Transition, body: DeregisterHsmCluster
) -> hsm_clusters.DeregisterHsmClusterResponse:
    transition.authorise(None)
    find_cluster(transition, body.cluster_id)
    check_unused(transition, body.cluster_id)
    transition.state.delete(Table.HSM_CLUSTERS, hsm_cluster_row(transition.caller.account, body.cluster_id))
    return hsm_clusters.DeregisterHsmClusterResponse()


def update_hsm_members(transition: Transition, body: UpdateHsmMembers) -> None:
    """Merges HSM members by version, so that a delayed or repeated command can't undo a newer one."""
    check_field(len(body.members) <= HSMS_MAX and len(body.removed) <= HSMS_MAX, "number of HSMs")
    check_field(len(body.trust_anchor) <= CERTIFICATE_BYTES_MAX, "trust anchor certificate")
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
    if body.trust_anchor and body.previous_anchor == cluster.trust_anchor:
        changed = _with_anchor(changed, body.trust_anchor)
    store(transition.state, Table.HSM_CLUSTERS, hsm_cluster_row(cluster.account, cluster.cluster_id), changed)


def _check_cluster(body: RegisterHsmCluster) -> None:
    check_field(CLUSTER_ID_PATTERN.fullmatch(body.cluster_id) is not None, "HSM cluster id")
    check_field(1 <= len(body.trust_anchor) <= CERTIFICATE_BYTES_MAX, "trust anchor certificate")
    check_field(len(body.certificate) <= CERTIFICATE_BYTES_MAX, "certificate")
    check_field(1 <= len(body.public_key) <= PUBLIC_KEY_BYTES_MAX, "public key")
    check_field(1 <= len(body.members) <= HSMS_MAX, "number of HSMs")
    _check_distinct(body, lambda member: member.node)
    _check_distinct(body, lambda member: member.identity_key)
    _check_members(body.members)


def _check_members(members: tuple[HsmRecord, ...]) -> None:
    for member in members:
        check_field(1 <= len(member.node) <= 64 and 1 <= len(member.az) <= 64, "HSM")
        check_field(len(member.address) <= ADDRESS_CHARACTERS_MAX, "HSM's address")
        check_field(1 <= len(member.identity_key) <= PUBLIC_KEY_BYTES_MAX, "HSM's identity key")


def _check_distinct(body: RegisterHsmCluster, of: Callable[[HsmRecord], str | bytes]) -> None:
    if len({of(member) for member in body.members}) != len(body.members):
        raise ValidationException("Two of the HSMs have the same node id or identity key")


HANDLERS: Final[Handlers] = {
    RegisterHsmCluster: register_hsm_cluster,
    DeregisterHsmCluster: deregister_hsm_cluster,
    UpdateHsmMembers: update_hsm_members,
}
