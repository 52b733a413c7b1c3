"""Operators' requests and responses for the links between regions."""

from typing import Annotated

from keycluster.cluster.region_names import REGION_NAME
from keycluster.cluster.wire.admin.fields import AccountText
from keycluster.cluster.wire.constraints import Length, Pattern
from keycluster.cluster.wire.shape import Shape, UnixSeconds


class RegionLink(Shape, frozen=True, kw_only=True):
    """A link to another region."""

    peer_region: str
    peer_region_id: str | None = None
    state: str
    """`offered` until the other region's offer is accepted, `syncing` until this region has caught up with it, then
    `active`. After a restore or recovery it is `held` until it is confirmed."""
    accounts: tuple[str, ...]
    peer_accounts: tuple[str, ...] = ()
    """The accounts that the other region has last reported. Only those in both lists can replicate keys."""
    addresses: tuple[str, ...] = ()
    """The native ports at which this region connects to the other."""
    fixed_addresses: bool = False
    """Whether an operator has set `addresses`. If not, they follow the other region's membership."""
    fingerprint: str
    """The fingerprint of this region's offer."""
    peer_fingerprint: str | None = None
    created: UnixSeconds
    lag_seconds: float | None = None
    """The age of the oldest write that the other region hasn't acknowledged, or 0. Absent without cluster time."""
    connected: bool | None = None
    """Whether the other region responds. Only the leader reports this and the next two fields."""
    last_contact: UnixSeconds | None = None
    error: str | None = None
    """The reason why the link is down, or why replication fails."""


RegionText = Annotated[str, Length(1, 32), Pattern(REGION_NAME.pattern)]
LinkAccounts = Annotated[tuple[AccountText, ...], Length(0, 1_000)]
LinkAddresses = Annotated[tuple[Annotated[str, Length(3, 261)], ...], Length(0, 32)]


class OfferRegionLinkRequest(Shape, frozen=True, kw_only=True):
    """Creates this region's side of a link. If that exists, its offer is returned again."""

    peer_region: RegionText
    accounts: LinkAccounts | None = None
    """The accounts that may replicate keys over the link. Required for a new link."""


class OfferRegionLinkResponse(Shape, frozen=True, kw_only=True):
    offer: str
    """The offer for the other region's operator. It isn't secret."""
    fingerprint: str
    """The other operator must get this by another route than the offer."""


class AcceptRegionLinkRequest(Shape, frozen=True, kw_only=True):
    """Accepts another region's offer. This region must have created its own offer for that region."""

    peer_region: RegionText
    offer: Annotated[str, Length(1, 65_536)]
    fingerprint: Annotated[str, Length(1, 100)]
    """The fingerprint as the other region's operator has given it."""
    addresses: LinkAddresses | None = None
    """`HOST:PORT` of the other region's native ports, if its nodes' own addresses can't be reached from here."""


class AcceptRegionLinkResponse(Shape, frozen=True, kw_only=True):
    """The link becomes active once the other region has accepted this region's offer too."""


class UpdateRegionLinkRequest(Shape, frozen=True, kw_only=True):
    peer_region: RegionText
    add_accounts: LinkAccounts | None = None
    remove_accounts: LinkAccounts | None = None
    addresses: LinkAddresses | None = None
    """The only addresses at which to connect to the other region. If empty, those that it reports are used."""


class UpdateRegionLinkResponse(Shape, frozen=True, kw_only=True):
    """Every node enforces the new accounts."""


class RemoveRegionLinkRequest(Shape, frozen=True, kw_only=True):
    peer_region: Annotated[str, Length(1, 32)]  # Release 0.3.0 could offer a link to a name that no region can have.


class RemoveRegionLinkResponse(Shape, frozen=True, kw_only=True):
    """No node accepts messages from that region."""


class ConfirmRegionLinkRequest(Shape, frozen=True, kw_only=True):
    """Confirms that this is the only running copy of the region. The linked region then rejects any other copy."""

    peer_region: RegionText
    before_applications: bool | None = None
    """Allows it before the restore is confirmed. The lost removals of links and drops of replicas must be repeated."""


class ConfirmRegionLinkResponse(Shape, frozen=True, kw_only=True):
    """The link becomes active once this region has fetched the key material that it has missed."""


class ListRegionLinksRequest(Shape, frozen=True, kw_only=True):
    """Lists all links. A region has at most 64."""


class ListRegionLinksResponse(Shape, frozen=True, kw_only=True):
    links: tuple[RegionLink, ...]
