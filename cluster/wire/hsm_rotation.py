"""The requests and records of a rotation, which replaces the HSM cluster's CA and the masking keys."""

from typing import Annotated, ClassVar, Final

from msgspec import Meta

from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.hsm import Done, HsmMessage, HsmRequest, HsmRole
from keycluster.cluster.wire.hsm_facts import MEMBERS_EVER_MAX, MEMBERS_MAX, Fact

ROTATIONS_MAX: Final = 64
"""The maximum number of times that a cluster's CA can be replaced.

Each rotation adds a certificate to the members' chains, and OpenSSL verifies at most 100.
"""
REGIONS_MAX: Final = 64
CERTIFICATES_MAX: Final = 3_000
"""The maximum number of client certificates that one rotation can keep valid.

Their digests must fit into its record.
"""
DIGEST_BYTES: Final = 16
SET_ASIDE_LISTED_MAX: Final = 100

Der = Annotated[bytes, Meta(max_length=4_096)]
Nodes = Annotated[tuple[NodeId, ...], Meta(max_length=MEMBERS_MAX)]


class Rotation(HsmMessage, frozen=True, gc=False):
    """The content of a `ROTATION` record, which replaces the HSM cluster's CA. The old CA signs the record."""

    retired_ca: Der
    ca: Der
    link: Der
    """The new CA's key, certified by the retired CA. With it, clients that trust that CA can verify the members."""
    time: int
    """The time at which the officer signed the rotation, in nanoseconds since 1970."""
    present: Nodes
    """The members that took part in the rotation.

    The retired CA can still command any other member, which must therefore discard its later updates.
    """
    regions: Annotated[tuple[Annotated[bytes, Meta(max_length=128)], ...], Meta(max_length=REGIONS_MAX)]
    """The public keys of the regions that were logged in. Their certificates stay valid."""
    renew_by_s: Annotated[int, Meta(ge=0, le=2**37)]
    """Until this time, in seconds since 1970, the listed client certificates from earlier CAs stay valid."""
    certificates: Annotated[bytes, Meta(max_length=CERTIFICATES_MAX * DIGEST_BYTES)]
    """The truncated SHA-256 digests of the client certificates that the officer has confirmed, concatenated."""


class RotationAttempt(HsmMessage, frozen=True, gc=False):
    """An HSM node's notice that it is about to switch the cluster to a new CA, stored in a `ROTATION_ATTEMPT` record.

    The record's `version` field holds the attempt's status: 1 (open) while the switch may still happen, and 2 (closed)
    once it can't. Replication keeps a record's highest version, so the closed record replaces the open one on every
    node.
    """

    generation: int


class NextCa(HsmMessage, frozen=True, gc=False):
    """An HSM cluster's new CA after a rotation, with a cross-certificate by which a KMS region can verify it."""

    ca: Der
    link: Der


class BeginRotation(HsmRequest, frozen=True, gc=False):
    """Starts a rotation of the HSM cluster's CA at the receiving member, which passes the rotation on to the others.

    In one transaction, the member replaces the CA, the membership records that the CA signs, and the recovery key that
    protects backups. The response is empty (`Done`).
    """

    roles: ClassVar[tuple[HsmRole, ...]] = (HsmRole.OFFICER,)

    rotation: Fact
    members: Annotated[tuple[Fact, ...], Meta(max_length=MEMBERS_EVER_MAX + MEMBERS_MAX)]
    """The record of every member, removed ones included, signed by the new CA."""
    recovery_key: Fact


class ContinueRotation(HsmRequest, frozen=True, gc=False):
    """The second step of a CA rotation: installs the member's new certificate, and distributes new masking keys.

    The receiving member generates the new masking keys, or sends them to its peers. The cluster starts to wrap new keys
    with them once they have reached every member that took part in the rotation. The request is idempotent, and its
    response is empty (`Done`).
    """

    roles: ClassVar[tuple[HsmRole, ...]] = (HsmRole.OFFICER,)

    certificate: Der
    """The member's certificate from the new CA."""


class SettleSetAsideKeys(HsmRequest, frozen=True, gc=False):
    """Tells an HSM node that missed a CA rotation whether to keep or destroy the keys that no other node has.

    The node has withheld those keys from use ("set aside") pending this decision, because an attacker with the old CA's
    private key may have created them. The response is empty (`Done`).
    """

    roles: ClassVar[tuple[HsmRole, ...]] = (HsmRole.OFFICER,)

    keep: bool


class KeepSuspendedKeys(HsmRequest, frozen=True, gc=False):
    """Tells an HSM node to copy any missing keys from `node`, a former member that kept its keys when it was removed.

    The response is empty (`Done`).
    """

    roles: ClassVar[tuple[HsmRole, ...]] = (HsmRole.OFFICER,)

    node: NodeId


class ReadRotation(HsmRequest, frozen=True, gc=False):
    """Requests an HSM node's progress in replacing the cluster's CA and its masking keys.

    The officer may send it with a certificate from the current CA or an earlier one. The response is a `RotationState`.
    """

    roles: ClassVar[tuple[HsmRole, ...]] = (HsmRole.OFFICER, HsmRole.MEMBER)


class RegionSession(HsmMessage, frozen=True, gc=False):
    user: str
    address: str
    public_key: bytes


class RotationState(HsmMessage, frozen=True, gc=False):
    ca: bytes
    """The certificate of the CA that the member currently accepts as the tenant's."""
    certificate: bytes
    """The member's own certificate."""
    has_masking_keys: bool
    """Whether the member's token has the masking keys that belong to its current CA."""
    uses_masking_keys: bool
    """Whether the member wraps new keys under the masking keys that belong to its current CA."""
    regions: tuple[RegionSession, ...]
    """The clients that are logged in as a service user, such as `kmsuser`.

    Empty unless the caller has the member's CA.
    """
    set_aside: int = 0
    """The number of updates that the member withdrew after a rotation, and that await the officer's decision.

    It is 0 unless the caller has the member's CA.
    """
    set_aside_listed: tuple[str, ...] = ()
    """Descriptions of the first of the withdrawn updates that `set_aside` counts."""
    undone_removals: tuple[NodeId, ...] = ()
    """The members that this member knew as removed, but that the last rotation's list of members has brought back."""
    unlisted: tuple[Fact, ...] = ()
    """The records of the members that joined under the old CA, and that the rotation's list of members lacks.

    Empty unless the caller has the member's CA.
    """


ROTATION_ANSWERS: Final[dict[type[HsmRequest], type[HsmMessage]]] = {
    BeginRotation: Done,
    ContinueRotation: Done,
    SettleSetAsideKeys: Done,
    KeepSuspendedKeys: Done,
    ReadRotation: RotationState,
}
"""Maps each of these requests to its response type."""
