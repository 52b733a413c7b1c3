"""A handler context with an HSM cluster and a custom key store."""

from typing import Any

from msgspec.structs import replace

from keycluster.cluster.raft.messages import EntryKind, encode_version
from keycluster.cluster.versions import KNOWN
from keycluster.cluster.wire import hsm_clusters
from keycluster.cluster.wire import operations as wire
from keycluster.node.common.identity.pki import new_private_key, public_key_of_private, to_pem
from keycluster.node.common.system.environment import real_environment
from keycluster.node.hsm.tenant import Tenant, certify, new_tenant
from tests.support.applying_context import ApplyingContext

PASSWORD = "topsecret topsecret"


class TenantContext(ApplyingContext):
    """A context with a tenant whose HSMs are never contacted."""

    def __init__(self) -> None:
        super().__init__()
        self.machine.apply_payload(encode_version(KNOWN.newest), EntryKind.VERSION)
        self.environment = real_environment()
        self.tenant = self.new_tenant()
        hsms = tuple(self.hsm(az) for az in "ab")
        self.asked = hsm_clusters.RegisterHsmClusterRequest(
            cluster_id=self.tenant.cluster_id, trust_anchor=self.tenant.ca, hsms=hsms
        )

    def new_tenant(self) -> Tenant:
        return new_tenant(entropy=self.environment.entropy, now=self.environment.clock.wall())

    def hsm(self, az: str) -> hsm_clusters.Hsm:
        key = public_key_of_private(new_private_key(self.environment.entropy))
        return hsm_clusters.Hsm(node_id=f"hsm-{az}", az=az, address="127.0.0.1:1", identity_key=key)

    def certificate(self, public_key: bytes, *, by: Tenant | None = None) -> bytes:
        now = self.environment.clock.wall()
        return certify(by or self.tenant, "kms", public_key, entropy=self.environment.entropy, now=now)

    def register(self) -> None:
        told = self.write("RegisterHsmCluster", self.asked)
        certificate = self.certificate(told.public_key)
        self.write("RegisterHsmCluster", replace(self.asked, client_certificate=certificate))

    def new_store(self, **members: Any) -> wire.CreateCustomKeyStoreRequest:
        asked = {
            "custom_key_store_name": "store",
            "cloud_hsm_cluster_id": self.tenant.cluster_id,
            "trust_anchor_certificate": to_pem(self.tenant.ca),
            "key_store_password": PASSWORD,
            **members,
        }
        return wire.CreateCustomKeyStoreRequest(**asked)

    def create_store(self) -> str:
        self.register()
        return str(self.write("CreateCustomKeyStore", self.new_store()).custom_key_store_id)
