"""The quorums, approval requests and approvals that regions and HSM clusters share."""

from typing import Annotated, Final

from msgspec import Meta, Struct

OFFICERS_MAX: Final = 20
OFFICER_NAME_PATTERN: Final = r"\A[A-Za-z0-9][A-Za-z0-9_.@-]{0,39}\Z"
APPROVAL_S_MIN, APPROVAL_S_DEFAULT, APPROVAL_S_MAX = 300, 1_800, 86_400
"""With less than the minimum, officers might be unable to approve anything, even the command that corrects it."""
CHALLENGES_MAX: Final = 32
"""One command has a challenge for each member that it is sent to."""
NONCE_BYTES: Final = 16
DESCRIPTION_CHARACTERS_MAX: Final = 131_072
"""The longest description has a key policy and 50 tags, with their quotes escaped."""

Nonce = Annotated[bytes, Meta(min_length=NONCE_BYTES, max_length=NONCE_BYTES)]


class Approver(Struct, frozen=True, array_like=True, gc=False):
    """One officer of a quorum."""

    name: Annotated[str, Meta(pattern=OFFICER_NAME_PATTERN)]
    public_key: Annotated[bytes, Meta(max_length=256)]
    """EC P-256 (SubjectPublicKeyInfo, DER)."""


class Quorum(Struct, frozen=True, array_like=True, gc=False):
    """The people whose approval a command needs. In an HSM cluster it is the content of the `QUORUM` record."""

    threshold: Annotated[int, Meta(ge=0, le=OFFICERS_MAX)] = 0
    """The number of officers who must approve a command. 0 turns quorum approval off."""
    officers: Annotated[tuple[Approver, ...], Meta(max_length=OFFICERS_MAX)] = ()
    valid_s: Annotated[int, Meta(ge=1, le=APPROVAL_S_MAX)] = APPROVAL_S_DEFAULT
    """The time from a challenge until it expires. A stored quorum may have less than `APPROVAL_S_MIN`."""
    has_unattended_backups: bool = False
    """Whether an HSM cluster's backup needs no approval. Replacing the recovery key always does."""


class Challenge(Struct, frozen=True, array_like=True, gc=False):
    """A member's demand for approval of one request. The member remembers which request the nonce stands for."""

    member: Annotated[str, Meta(max_length=64)]
    """An HSM member's id, or a region's."""
    nonce: Nonce
    command: Annotated[str, Meta(max_length=DESCRIPTION_CHARACTERS_MAX)]
    """The member's description of the request, which the officers read and sign."""
    expires_s: Annotated[int, Meta(ge=0, le=2**37)]
    """In seconds since 1970. This is for display: the member uses its monotonic clock."""
    quorums: Annotated[tuple[Quorum, ...], Meta(max_length=2)]
    """The quorums that must approve."""


class ApprovalRequest(Struct, frozen=True, array_like=True, gc=False):
    """The statement that officers sign: one command's challenges."""

    cluster_id: Annotated[str, Meta(max_length=64)]
    """An HSM cluster's id, or `region` and a region's name."""
    challenges: Annotated[tuple[Challenge, ...], Meta(min_length=1, max_length=CHALLENGES_MAX)]


class Approval(Struct, frozen=True, array_like=True, gc=False):
    """One officer's signature of an `ApprovalRequest`."""

    public_key: Annotated[bytes, Meta(max_length=256)]
    request_digest: Annotated[bytes, Meta(max_length=32)]
    signature: Annotated[bytes, Meta(max_length=80)]
