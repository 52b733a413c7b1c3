"""The stored records and commands for links, over which two regions replicate multi-Region keys.

Links exist from region version 3 on (docs/internals/decisions/region-links.md). A link has these states, of which HELD
means that it is paused until an operator confirms it:

    OFFERED ── accept ──▶ SYNCING ── caught up ──▶ ACTIVE
                           ▲   └──── restore, recover ──┴──▶ HELD
                           └────────────── confirm ───────────┘

A link's row is keyed by the other region's name, because that is all that an ARN says about a region.
"""

import re
from enum import StrEnum
from typing import Annotated, Any, ClassVar, Final, override

from keycluster.cluster import features
from keycluster.cluster.cluster_time import STANDSTILL_NS_MAX
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import (
    AfterRestore,
    Effect,
    SentBy,
    audited_internal,
    no_details,
    read,
    size_only,
    write,
)
from keycluster.cluster.schema.operation import Scope, operator_operation
from keycluster.cluster.schema.records import Record, StateReader, Table, decode_record, load
from keycluster.cluster.types import AccountId, ClusterTime, LogIndex
from keycluster.cluster.versions import Since
from keycluster.cluster.wire.errors import ValidationException

REPLACED_INCARNATIONS_MAX: Final = 16
LINKS_MAX: Final = 64
ACCOUNTS_MAX: Final = 1_000
ADDRESSES_MAX: Final = 32
ADDRESS_CHARACTERS_MAX: Final = 261  # The longest host name in brackets, and a port.
SIGNING_KEY_BYTES: Final = 32
WRAP_KEY_BYTES: Final = 1_216
REGION_ID_PATTERN: Final = re.compile(r"[0-9a-f]{32}", re.ASCII)


class LinkState(StrEnum):
    OFFERED = "offered"  # The other region's offer hasn't been accepted yet.
    SYNCING = "syncing"  # The leader must reach the other region, and fetch the writes that this one has missed.
    ACTIVE = "active"
    HELD = "held"  # This region was restored or recovered. The link carries nothing until an operator confirms it.


class LinkKeys(Record, frozen=True):
    """The public keys that one region uses on a link to another region.

    One key verifies the owning region's messages. The other key wraps key material that is sent to the owning region.
    """

    signing: bytes  # Ed25519.
    wrap: bytes  # The hybrid of X25519 and ML-KEM-768, for HPKE.


class LinkPeer(Record, frozen=True):
    """The stored description of the region at the other end of a link.

    Its id and public keys are fixed when the operators set the link up. That region keeps the other fields, such as its
    accounts and addresses, up to date through messages over the link.
    """

    region_id: str
    keys: LinkKeys
    accounts: tuple[AccountId, ...]
    addresses: tuple[str, ...]  # Its nodes' native ports.
    incarnation: int = 0  # Its `LinkRecord.incarnation`; 0 until the first contact.
    index: LogIndex = LogIndex(0)  # The index in its log at which it reported these fields.


class LinkRecord(Record, frozen=True):
    """This region's stored keys, settings and state for a link, over which it replicates keys with another region."""

    region: str  # The other region's name.
    state: LinkState
    accounts: tuple[AccountId, ...]  # Sorted.
    keys: LinkKeys
    private_keys_sealed: bytes  # Purpose LINK, owner = `region`.
    created: ClusterTime
    addresses: tuple[str, ...] = ()  # Set by an operator. If there are any, they are used instead of the peer's own.
    incarnation: int = 0
    """A number that tells a restored copy of this region from its original.

    It rises whenever an operator accepts or confirms the link.
    """
    peer: LinkPeer | None = None  # None if and only if the state is OFFERED.
    is_restoring: bool = False
    """Whether this region may have lost acknowledged writes, and has yet to fetch them from the linked region.

    It is true from when a restore pauses the link, or an operator confirms it, until the link is active.
    """
    replaced_incarnations: Annotated[tuple[int, ...], Since(5)] = ()  # The peer's latest former ones, oldest first.
    lock_outs: Annotated[int, Since(8)] = 0  # `RegionRecord.lock_outs` when its keys were generated.

    @property
    def is_open(self) -> bool:
        """Whether this link to another region is in a state that allows sending and receiving messages."""
        return self.state in (LinkState.SYNCING, LinkState.ACTIVE)

    @property
    def peer_addresses(self) -> tuple[str, ...]:
        """The network addresses at which this region connects to the linked region."""
        return self.addresses or (() if self.peer is None else self.peer.addresses)

    def is_superseded(self, incarnation: int) -> bool:
        """Whether a message with this incarnation number comes from an outdated copy of the linked region.

        A region gets a new incarnation number whenever its operator confirms the link, for example after restoring the
        region from a backup. That makes any other running copy of the region outdated.
        """
        return incarnation in self.replaced_incarnations or (
            self.peer is not None and incarnation < self.peer.incarnation
        )

    def yields_to(self, incarnation: int, *, now: int, version: int) -> bool:
        """Whether to accept a new instance of the linked region, such as a restored one, in place of the known one.

        `incarnation` identifies the new instance: it is the time at which that instance's operator accepted or
        confirmed the link. The instance with the later time wins, unless it is recorded as already replaced.

        If the known instance's time lies in the future, an earlier time wins too. Otherwise, confirming a link with
        clocks a year fast would lock out any restored copy of that region for a year.
        """
        if self.peer is None or incarnation in (self.peer.incarnation, *self.replaced_incarnations):
            return False
        is_misdated = self.peer.incarnation > now + STANDSTILL_NS_MAX
        return incarnation > self.peer.incarnation or (is_misdated and version >= features.REPLACED_INCARNATIONS.since)

    def allows(self, account: str) -> bool:
        """Whether this region's operators allow the link to replicate the account's keys."""
        return account in self.accounts

    def carries(self, account: str) -> bool:
        """Whether the operators of both regions allow the link to replicate the account's keys."""
        return self.allows(account) and self.peer is not None and account in self.peer.accounts

    @override
    def __repr__(self) -> str:
        return f"LinkRecord({self.region}, state={self.state})"


def link_row(region: str) -> bytes:
    return region.encode()


def load_link(state: StateReader, region: str) -> LinkRecord | None:
    return load(state, Table.LINKS, link_row(region), LinkRecord)


def load_links(state: StateReader) -> list[LinkRecord]:
    """Returns this region's links to other regions, sorted by the other region's name."""
    return [decode_record(row, LinkRecord) for _, row in state.scan(Table.LINKS, limit=LINKS_MAX)]


def replica_regions(state: StateReader, account: str) -> list[str]:
    """Returns the regions that pass `check_link`."""
    return [link.region for link in load_links(state) if link.carries(account) and link.state is LinkState.ACTIVE]


def check_link(state: StateReader, region: str, account: str) -> LinkRecord:
    """Returns the link to `region`, after checking that the link can carry the account's keys.

    The link must be active, and both regions must allow the account on it. Otherwise ValidationException is raised.
    Tenants see that error, so its message doesn't reveal whether a link exists for other accounts.
    """
    link = load_link(state, region)
    if link is None or link.peer is None or not link.allows(account):
        raise ValidationException(
            f"Region {region} isn't linked to this region for account {account}. An operator can link it."
        )
    if account not in link.peer.accounts:
        raise ValidationException(f"The operators of region {region} haven't listed account {account} for the link.")
    if link.state is not LinkState.ACTIVE:
        raise ValidationException(
            f"The link to region {region} isn't active: it is {link.state}. An operator can see why with "
            "`keycluster region link list`."
        )
    return link


class OfferRegionLink(Body, frozen=True, tag=220):
    """An operator's command that begins to link this region to another, by storing new key pairs for the link.

    If a link to that region exists already, it keeps its key pairs.
    """

    since: ClassVar[int] = features.REGION_LINKS.since

    peer_region: str
    accounts: tuple[AccountId, ...]
    keys: LinkKeys
    private_keys_sealed: bytes

    @override
    def __repr__(self) -> str:
        return f"OfferRegionLink({self.peer_region})"


class AcceptRegionLink(Body, frozen=True, tag=221):
    """An operator's command that accepts another region's offer of a link, and pins that region's public keys.

    The node that proposes the command has already checked the offer against the operator's `fingerprint`.
    """

    since: ClassVar[int] = features.REGION_LINKS.since

    peer_region: str
    fingerprint: str
    peer: LinkPeer
    addresses: tuple[str, ...]


class UpdateRegionLink(Body, frozen=True, tag=222):
    since: ClassVar[int] = features.REGION_LINKS.since

    peer_region: str
    add_accounts: tuple[AccountId, ...]
    remove_accounts: tuple[AccountId, ...]
    addresses: tuple[str, ...] | None  # None leaves them unchanged.

    @property
    @override
    def only_revokes(self) -> bool:
        return not self.add_accounts and self.addresses is None


class RemoveRegionLink(Body, frozen=True, tag=223):
    since: ClassVar[int] = features.REGION_LINKS.since

    peer_region: str


class ConfirmRegionLink(Body, frozen=True, tag=224):
    """An operator's command that resumes the link to another region, as is needed after a restore of this region.

    It gives this side of the link a new incarnation number, which acts as a fencing token: the linked region then
    rejects any other copy of this region that is still running.
    """

    since: ClassVar[int] = features.REGION_LINKS.since

    peer_region: str
    before_applications: Annotated[bool, Since(5)] = False  # Whether the restore may still be unconfirmed.


class ActivateRegionLink(Body, frozen=True, tag=225):
    """An internal Raft command that marks the link to another region as active.

    It is proposed once this region has fetched the updates that it had missed from the other region.
    """

    since: ClassVar[int] = features.REGION_LINKS.since

    peer_region: str
    incarnation: int


class UpdateLinkedRegion(Body, frozen=True, tag=226):
    """An internal command that stores the details which a linked region has reported about itself.

    These are the accounts that it replicates, its addresses, and its incarnation number, which tells a restored copy of
    that region from the original.
    """

    since: ClassVar[int] = features.REGION_LINKS.since

    peer_region: str
    peer: LinkPeer


def _linked_region_details(body: UpdateLinkedRegion) -> dict[str, Any]:
    peer = body.peer
    reported = {"Accounts": peer.accounts, "Addresses": peer.addresses, "Incarnation": str(peer.incarnation)}
    return {"PeerRegion": body.peer_region, "PeerRegionId": peer.region_id} | reported


DECLARATIONS: Final = (
    write(
        OfferRegionLink,
        operator_operation(
            "OfferRegionLink",
            "Creates this region's side of a link, and returns the offer for the other region.",
            custody=True,
            scopes=(),
            shown=("Fingerprint",),
        ),
        sent_by=SentBy.OPERATOR,
        grows=True,
        cost=size_only,
        recorded={"peer_region": lambda body: body.peer_region, "accounts": lambda body: body.accounts},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.NEITHER, has_steps=False),
    ),
    write(
        AcceptRegionLink,
        operator_operation(
            "AcceptRegionLink",
            "Accepts another region's offer of a link, if it has the given fingerprint.",
            custody=True,
            scopes=(),
            shown=(),
            notes="""
            The audit trail records `ActivateRegionLink` when a link becomes active, and `UpdateLinkedRegion` when the
            other region changes its accounts or addresses, or confirms the link after a restore. Each connection from a
            linked region is a `LogIn` event with the user agent `keycluster-link/REGION`. Single messages have no
            records. If they change a key, a service event follows about 30 s later, whose `serviceEventDetails` name
            the linked region and the primary's region:

            - `CreateKey`, `UpdatePrimaryRegion`: a replica was created, or became the primary. The record has the
              call's `requestID`, and its caller as `callerArn`.
            - `DropReplica`, `ReadmitReplica`: another region has dropped or readmitted those in `replicaRegion`.
            - `RotateKey`: new material has arrived.
            - `SynchronizeMultiRegionKey`: the shared state has changed in another way. If a region has refused a call,
              `refusal` says why.
            """,
        ),
        sent_by=SentBy.OPERATOR,
        grows=True,
        cost=size_only,
        recorded={
            "peer_region": lambda body: body.peer_region,
            "fingerprint": lambda body: body.fingerprint,
            "addresses": lambda body: body.addresses,
        },
        resources=(),
        details=no_details,
        restore=AfterRestore(
            Effect.GRANTS, has_steps=False, advice="the link is lost: remove it in both regions, and link them again"
        ),
    ),
    write(
        UpdateRegionLink,
        operator_operation(
            "UpdateRegionLink",
            "Changes a link's accounts, or the addresses of the other region.",
            custody=True,
            scopes=(Scope.DAILY,),  # `apply` lets it only remove accounts.
            shown=(),
            notes="""
            An account can replicate keys only while both regions list it. A region has up to 64 links, each with up to
            1,000 accounts and 32 fixed addresses. Each server process accepts eight connections from a linked region,
            and closes the oldest if a ninth arrives.
            """,
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={
            "peer_region": lambda body: body.peer_region,
            "add_accounts": lambda body: body.add_accounts,
            "remove_accounts": lambda body: body.remove_accounts,
            "addresses": lambda body: body.addresses,
        },
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.BOTH, has_steps=True),
    ),
    write(
        RemoveRegionLink,
        operator_operation(
            "RemoveRegionLink",
            "Removes a link and destroys its keys. The other region keeps its replicas.",
            custody=False,
            scopes=(),
            shown=(),
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={"peer_region": lambda body: body.peer_region},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=True),
    ),
    write(
        ConfirmRegionLink,
        operator_operation(
            "ConfirmRegionLink",
            "Resumes a link that is held after a restore or recovery.",
            custody=True,
            scopes=(),
            shown=(),
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={"peer_region": lambda body: body.peer_region},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.GRANTS, has_steps=False),
    ),
    read(
        operator_operation(
            "ListRegionLinks",
            "Lists the links to other regions, with their state and lag.",
            custody=False,
            scopes=(Scope.READ,),
            shown=(),
        ),
        recorded=(),
        resources=(),
    ),
    audited_internal(
        ActivateRegionLink,
        grows=False,
        cost=size_only,
        custody=False,
        event="ActivateRegionLink",
        details=lambda body: {"PeerRegion": body.peer_region},
        restore=AfterRestore(Effect.NEITHER, has_steps=False),
    ),
    audited_internal(
        UpdateLinkedRegion,
        grows=False,
        cost=size_only,
        custody=False,
        event="UpdateLinkedRegion",
        details=_linked_region_details,
        restore=AfterRestore(Effect.NEITHER, has_steps=False),
    ),
)
