"""The commands on links to other regions (`links.py`), with tags 220 to 226."""

from typing import ClassVar

from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.links import SINCE, LinkKeys, LinkPeer
from keycluster.cluster.types import AccountId


class OfferRegionLink(Body, frozen=True, tag=220):
    """Creates this region's side of a link, with new keys. If it exists already, it keeps its keys."""

    since: ClassVar[int] = SINCE
    grows: ClassVar[bool] = True

    peer_region: str
    accounts: tuple[AccountId, ...]
    keys: LinkKeys
    private_keys_sealed: bytes

    def __repr__(self) -> str:
        return f"OfferRegionLink({self.peer_region})"


class AcceptRegionLink(Body, frozen=True, tag=221):
    """Pins the other region's keys. The proposer has verified its offer against `fingerprint`."""

    since: ClassVar[int] = SINCE
    grows: ClassVar[bool] = True

    peer_region: str
    fingerprint: str
    peer: LinkPeer
    addresses: tuple[str, ...]


class UpdateRegionLink(Body, frozen=True, tag=222):
    since: ClassVar[int] = SINCE

    peer_region: str
    add_accounts: tuple[AccountId, ...]
    remove_accounts: tuple[AccountId, ...]
    addresses: tuple[str, ...] | None  # None leaves them unchanged.


class RemoveRegionLink(Body, frozen=True, tag=223):
    since: ClassVar[int] = SINCE

    peer_region: str


class ConfirmRegionLink(Body, frozen=True, tag=224):
    """Starts a new incarnation of this side, which supersedes any other copy of this region."""

    since: ClassVar[int] = SINCE

    peer_region: str


class ActivateRegionLink(Body, frozen=True, tag=225):
    """Internal: this incarnation has caught up with the other region."""

    since: ClassVar[int] = SINCE

    peer_region: str
    incarnation: int


class UpdateLinkedRegion(Body, frozen=True, tag=226):
    """Internal: the other region has reported another incarnation, or other accounts or addresses."""

    since: ClassVar[int] = SINCE

    peer_region: str
    peer: LinkPeer
