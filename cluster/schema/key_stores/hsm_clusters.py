"""The commands and operations for the HSM clusters behind custom key stores."""

from typing import Annotated, Any, ClassVar, Final, override

from keycluster.cluster import features
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import (
    AfterRestore,
    Effect,
    SentBy,
    no_details,
    read,
    size_only,
    unaudited_internal,
    write,
)
from keycluster.cluster.schema.key_stores.records import HsmRecord
from keycluster.cluster.schema.key_stores.stores import STORE_ADVICE
from keycluster.cluster.schema.operation import native_operation
from keycluster.cluster.types import NodeId
from keycluster.cluster.versions import Since


class RegisterHsmCluster(Body, frozen=True, tag=90):
    """Registers an HSM cluster, or replaces the members of a registered one.

    The key pair is used only for a new cluster; a registered one keeps its own. `certificate` is empty, or certifies
    `public_key`.
    """

    since: ClassVar[int] = features.CUSTOM_KEY_STORES.since

    cluster_id: str
    trust_anchor: bytes
    members: tuple[HsmRecord, ...]
    public_key: bytes
    private_key_sealed: bytes
    certificate: bytes
    previous_anchor: Annotated[bytes, Since(features.TRUST_ANCHOR_CHANGES.since)] = b""
    """The registered trust anchor, if the handler has verified that `trust_anchor` may replace it."""

    @override
    def __repr__(self) -> str:
        return f"RegisterHsmCluster({self.cluster_id})"


class DeregisterHsmCluster(Body, frozen=True, tag=91):
    since: ClassVar[int] = features.CUSTOM_KEY_STORES.since

    cluster_id: str


class UpdateHsmMembers(Body, frozen=True, tag=100):
    """Internal: reports the HSMs that joined, moved or left a custom key store's cluster.

    The HSM cluster's officer signed these changes, and the leader has verified the signatures against the cluster's
    trust anchor.
    """

    since: ClassVar[int] = features.HSM_MONITORING.since

    custom_key_store_id: str
    members: tuple[HsmRecord, ...]
    removed: tuple[NodeId, ...]
    previous_anchor: Annotated[bytes, Since(features.TRUST_ANCHOR_CHANGES.since)] = b""
    trust_anchor: Annotated[bytes, Since(features.TRUST_ANCHOR_CHANGES.since)] = b""
    """The CA that `previous_anchor` has certified as its successor, or empty."""


def _hsms_details(body: RegisterHsmCluster) -> dict[str, Any]:
    return {"Hsms": [{"NodeId": hsm.node, "Az": hsm.az, "Address": hsm.address} for hsm in body.members]}


DECLARATIONS: Final = (
    # In AWS these belong to a separate service, CloudHSM.
    write(
        RegisterHsmCluster,
        native_operation(
            "RegisterHsmCluster",
            "Registers an HSM cluster for the account, or updates its members.",
            action="keycluster:RegisterHsmCluster",
        ),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=size_only,
        recorded={"cluster_id": lambda body: body.cluster_id},
        resources=(),
        details=_hsms_details,
        restore=AfterRestore(Effect.BOTH, has_steps=False, advice=STORE_ADVICE),
    ),
    write(
        DeregisterHsmCluster,
        native_operation(
            "DeregisterHsmCluster",
            "Deregisters an HSM cluster that no custom key store uses.",
            action="keycluster:DeregisterHsmCluster",
        ),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=size_only,
        recorded={"cluster_id": lambda body: body.cluster_id},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=False, advice=STORE_ADVICE),
    ),
    read(
        native_operation("ListHsmClusters", "Lists the account's HSM clusters.", action="keycluster:ListHsmClusters"),
        recorded=(),
        resources=(),
    ),
    unaudited_internal(UpdateHsmMembers, grows=False, cost=size_only),
)
