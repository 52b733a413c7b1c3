"""Operators' requests and responses for the audit trail's delivery and digests."""

from typing import Annotated

from keycluster.cluster.wire.admin.fields import AccountText
from keycluster.cluster.wire.constraints import Range
from keycluster.cluster.wire.shape import Shape, UnixSeconds


class DeliverAuditRecordsRequest(Shape, frozen=True, kw_only=True):
    """Asks a node to deliver its audit spool now. It responds within five seconds, and continues if it isn't done."""


class DeliverAuditRecordsResponse(Shape, frozen=True, kw_only=True):
    is_delivered: bool
    """Whether all records from before the request are in the object store."""
    records: int
    """The number of records that are still in the spool, newer ones included."""
    trouble: str | None = None
    """The reason why delivery fails. Absent if it works, or is only slow."""
    directory: str | None = None
    """The directory that the node delivers to. Absent if it delivers to a bucket."""


class ListAuditHeadsRequest(Shape, frozen=True, kw_only=True):
    limit: Annotated[int, Range(1, 1000)] | None = None
    """The maximum number of entries in the response. The default is 100."""
    marker: AccountText | None = None
    """The previous response's `next_marker`."""


class AuditHead(Shape, frozen=True, kw_only=True):
    """The newest signed digest of one account's audit trail."""

    account: str
    bucket: str
    name: str
    """The digest's object name in the bucket."""
    ended: UnixSeconds
    """The digest's end time. It covers files that were delivered until then."""
    sha256: bytes
    """The SHA-256 of the uncompressed digest."""
    signature: bytes


class ListAuditHeadsResponse(Shape, frozen=True, kw_only=True):
    heads: tuple[AuditHead, ...]
    public_key: bytes | None = None
    """The key that signs all digests (PKCS #1, DER). Absent until there is one."""
    next_marker: str | None = None
    """Absent on the last page."""
