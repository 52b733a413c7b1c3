"""Operators' requests and responses for the grants that came from one access key."""

from typing import Annotated, Final

from keycluster.cluster.wire.admin.fields import AccessKeyIdText
from keycluster.cluster.wire.constraints import Length, Pattern
from keycluster.cluster.wire.shape import Shape, UnixSeconds

REVOKED_GRANTS_MAX: Final = 100


class ListGrantsMadeByRequest(Shape, frozen=True, kw_only=True):
    access_key_id: AccessKeyIdText
    """A long-term or temporary access key, or a person's id. It needn't exist any more."""
    marker: Annotated[bytes, Length(1, 128)] | None = None
    """The previous response's `next_marker`."""


class FoundGrant(Shape, frozen=True, kw_only=True):
    key_arn: str
    grant_id: str
    created: UnixSeconds
    grantee_principal: str | None = None
    """This and `operations` are absent unless the caller has the scope `all`."""
    operations: tuple[str, ...] | None = None


class ListGrantsMadeByResponse(Shape, frozen=True, kw_only=True):
    """The result for a part of the region's grants. It may be empty although further pages aren't."""

    grants: tuple[FoundGrant, ...]
    examined: int
    unknown: int
    """The number of examined grants that may have come from the access key, but don't record their whole origin."""
    is_known: bool
    """Whether the region has the access key or person. It lacks a mistyped id, an expired session and a deleted key,
    except for the latest that operators have deactivated."""
    next_marker: bytes | None = None


class RevokeGrantsMadeByRequest(Shape, frozen=True, kw_only=True):
    access_key_id: AccessKeyIdText
    key_id: Annotated[str, Length(1, 64)] | None = None
    """The key's id, in any account."""
    grant_ids: (
        Annotated[tuple[Annotated[str, Pattern(r"^[0-9a-f]{64}$")], ...], Length(1, REVOKED_GRANTS_MAX)] | None
    ) = None
    """Without this and `key_id`, the call stops all the access key's present grants from allowing CreateGrant."""


class RevokeGrantsMadeByResponse(Shape, frozen=True, kw_only=True):
    grant_ids: tuple[str, ...]
    """The grants that were revoked. The others were gone, or came from elsewhere."""
