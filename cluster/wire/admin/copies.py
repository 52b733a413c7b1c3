"""Operators' requests and responses for the places where deleted keys may remain."""

from typing import Annotated

from keycluster.cluster.wire.admin.fields import AccountText
from keycluster.cluster.wire.constraints import Length, Pattern, Range
from keycluster.cluster.wire.shape import Shape, UnixSeconds

PlaceName = Annotated[str, Length(1, 4200)]


class FormerPlace(Shape, frozen=True, kw_only=True):
    """A machine, archive or key store that once had keys of the region, and is now out of its reach."""

    name: str
    """The name for `confirm_wipe`."""
    kind: str
    """`removed-node`, `replaced-node`, `lost-history`, `former-archive`, `changed-archive` or `former-key-store`."""
    text: str
    wiped: UnixSeconds | None = None
    """The time at which an operator attested its wipe."""
    wiped_by: str | None = None
    """The id of that operator's access key."""


class ListFormerPlacesRequest(Shape, frozen=True, kw_only=True):
    limit: Annotated[int, Range(1, 100)] | None = None
    """The maximum number of entries in the response. The default is 100."""
    marker: PlaceName | None = None
    """The previous response's `next_marker`."""


class ListFormerPlacesResponse(Shape, frozen=True, kw_only=True):
    places: tuple[FormerPlace, ...]
    next_marker: str | None = None
    """Absent on the last page."""


class ConfirmWipeRequest(Shape, frozen=True, kw_only=True):
    name: PlaceName
    """A name from `list_former_places`."""


class ConfirmWipeResponse(Shape, frozen=True, kw_only=True):
    """The evidence of erasures shows the place as wiped."""


class AbandonKeyStoreRequest(Shape, frozen=True, kw_only=True):
    account: AccountText
    custom_key_store_id: Annotated[str, Length(1, 64), Pattern(r"^[a-z0-9-]+$")]


class AbandonKeyStoreResponse(Shape, frozen=True, kw_only=True):
    """The region doesn't connect to the store any more, and lists it as a former place."""
