"""Applies the Raft commands that manage links: the pairings of regions over which multi-Region keys are replicated."""

from typing import Final

from msgspec.structs import replace

from keycluster.cluster import features
from keycluster.cluster.authorisation.resolve import ACCOUNT_PATTERN
from keycluster.cluster.region_names import STORED_REGION_NAME
from keycluster.cluster.schema.multi_region.comparisons import ComparisonRecord, NoteComparison
from keycluster.cluster.schema.multi_region.links import (
    ACCOUNTS_MAX,
    ADDRESS_CHARACTERS_MAX,
    ADDRESSES_MAX,
    LINKS_MAX,
    REGION_ID_PATTERN,
    REPLACED_INCARNATIONS_MAX,
    SIGNING_KEY_BYTES,
    WRAP_KEY_BYTES,
    AcceptRegionLink,
    ActivateRegionLink,
    ConfirmRegionLink,
    LinkKeys,
    LinkPeer,
    LinkRecord,
    LinkState,
    OfferRegionLink,
    RemoveRegionLink,
    UpdateLinkedRegion,
    UpdateRegionLink,
    link_row,
    load_link,
    load_links,
)
from keycluster.cluster.schema.multi_region.records import note_resumed
from keycluster.cluster.schema.records import StateWriter, Table, store
from keycluster.cluster.schema.region.records import RegionRecord
from keycluster.cluster.state_machine.transition import Handlers, Transition
from keycluster.cluster.types import SECOND, AccountId
from keycluster.cluster.wire.errors import (
    ConflictException,
    LimitExceededException,
    NotFoundException,
    ValidationException,
)


def offer_link(transition: Transition, body: OfferRegionLink) -> None:
    """An existing link stays as it is, so repeating `region link offer` prints the same offer."""
    region, accounts = body.peer_region, _checked_accounts(body.accounts)
    if STORED_REGION_NAME.fullmatch(region) is None:
        raise ValidationException("A region's name has at most 32 of a-z, 0-9 and -")
    check_other_region(transition.region, region)
    present = load_link(transition.state, region)
    if present is not None:
        if accounts and accounts != present.accounts:
            raise ConflictException(
                f"The link to {region} exists with other accounts: change them with `keycluster region link update`"
            )
        return
    if not accounts:
        raise ValidationException("A new link needs at least one account")
    if len(load_links(transition.state)) >= LINKS_MAX:
        raise LimitExceededException(f"A region has at most {LINKS_MAX} links")
    _check_keys(body.keys)
    transition.check_sealed(body.private_keys_sealed, "private key")
    link = LinkRecord(region, LinkState.OFFERED, accounts, body.keys, body.private_keys_sealed, transition.now)
    transition.concerned.update(link.accounts)
    put_link(transition.state, replace(link, lock_outs=transition.region.lock_outs))


def accept_link(transition: Transition, body: AcceptRegionLink) -> None:
    region, peer = body.peer_region, body.peer
    _check_peer(peer)
    _check_addresses(body.addresses)
    check_other_region(transition.region, region, peer.region_id)
    link = load_link(transition.state, region)
    if link is None:
        raise NotFoundException(f"This region has no offer for {region} yet: run `keycluster region link offer` first")
    transition.concerned.update(link.accounts)
    if link.peer is not None:
        if (link.peer.region_id, link.peer.keys) != (peer.region_id, peer.keys):
            raise ConflictException(f"The link to {region} has other keys: remove it, and link the regions again")
        put_link(transition.state, replace(link, addresses=body.addresses or link.addresses))
        return
    if not any(map(link.allows, peer.accounts)):
        raise ValidationException(f"The offer of {region} lists none of the accounts of this region's offer")
    _start_incarnation(transition, replace(link, peer=peer, addresses=body.addresses or link.addresses))


def update_link(transition: Transition, body: UpdateRegionLink) -> None:
    link = _existing(transition, body.peer_region)
    added, removed = _checked_accounts(body.add_accounts), _checked_accounts(body.remove_accounts)
    for account in removed:
        if account in added:
            raise ValidationException(f"Account {account} can't be both added and removed")
        if not link.allows(account):  # A mistyped revocation must not look like a success.
            raise NotFoundException(f"The link to {link.region} doesn't list account {account}")
    accounts = _checked_accounts(tuple({*link.accounts, *added} - {*removed}))
    addresses = link.addresses if body.addresses is None else body.addresses
    _check_addresses(addresses)
    transition.concerned.update(added, removed, accounts if addresses != link.addresses else ())
    put_link(transition.state, replace(link, accounts=accounts, addresses=addresses))


def remove_link(transition: Transition, body: RemoveRegionLink) -> None:
    link = _existing(transition, body.peer_region)
    transition.concerned.update(link.accounts)
    transition.state.delete(Table.LINKS, link_row(link.region))
    transition.state.delete(Table.COMPARISONS, link_row(body.peer_region))


def confirm_link(transition: Transition, body: ConfirmRegionLink) -> None:
    link = _existing(transition, body.peer_region)
    if link.peer is None:
        raise ConflictException(f"The offer of {link.region} hasn't been accepted, so there is no link to confirm")
    # The link or some of its accounts may have been removed since the backup.
    if transition.region.held_before and not body.before_applications:
        raise ConflictException("Confirm the restore first, with `keycluster confirm-restore`")
    transition.concerned.update(link.accounts)
    if link.state is LinkState.HELD:
        note_resumed(transition.state, transition.now)
    _start_incarnation(transition, replace(link, is_restoring=True))


def activate_link(transition: Transition, body: ActivateRegionLink) -> None:
    link = _existing(transition, body.peer_region)
    if link.state is not LinkState.SYNCING or link.incarnation != body.incarnation:
        raise ConflictException(f"The link to {link.region} has changed meanwhile")
    put_link(transition.state, replace(link, state=LinkState.ACTIVE, is_restoring=False))


def update_linked_region(transition: Transition, body: UpdateLinkedRegion) -> None:
    """Stores a peer region's report of its addresses and replicated accounts, unless a later report is stored."""
    link, new = _existing(transition, body.peer_region), body.peer
    _check_peer(new)
    old = link.peer
    if old is None or not link.is_open or (old.region_id, old.keys) != (new.region_id, new.keys):
        raise ConflictException(f"The link to {link.region} has changed meanwhile")
    if link.yields_to(new.incarnation, now=transition.now, version=transition.version):
        if old.incarnation and transition.version >= features.REPLACED_INCARNATIONS.since:
            replaced = (*link.replaced_incarnations, old.incarnation)
            link = replace(link, replaced_incarnations=replaced[-REPLACED_INCARNATIONS_MAX:])
    elif new.incarnation != old.incarnation or new.index <= old.index:
        raise ConflictException(f"A later report of {link.region} is stored already")
    put_link(transition.state, replace(link, peer=new))


def note_comparison(transition: Transition, body: NoteComparison) -> None:
    row = link_row(_existing(transition, body.peer_region).region)
    store(transition.state, Table.COMPARISONS, row, ComparisonRecord(body.term))


def hold_links(state: StateWriter) -> None:
    """Pauses all links to other regions until an operator confirms each of them.

    It is called after a restore from a backup or a recovery from a lost quorum, in which this region may have lost
    writes.
    """
    for link in load_links(state):
        if link.is_open:
            put_link(state, replace(link, state=LinkState.HELD, is_restoring=True))


def put_link(state: StateWriter, link: LinkRecord) -> None:
    store(state, Table.LINKS, link_row(link.region), link)


def check_other_region(own: RegionRecord, name: str, region_id: str | None = None) -> None:
    """Raises ValidationException if the region to be linked has the same name or unique id as this region (`own`).

    This prevents linking a region to itself, or to a copy restored from its backup.
    """
    if region_id == own.region_id:
        raise ValidationException("The offer is from this region itself, or from a restored copy of it")
    if name == own.region:
        raise ValidationException(
            f"This region is {name}. It can't be linked with itself, a restored copy or another region of that name"
        )


def _start_incarnation(transition: Transition, link: LinkRecord) -> None:
    # A counter alone would repeat if one backup were restored twice.
    incarnation = max(transition.now, link.incarnation + 1)
    if link.incarnation > transition.now and transition.version >= features.REPLACED_INCARNATIONS.since:
        incarnation += transition.now // SECOND  # After fast clocks, the maximum is such a counter.
    put_link(transition.state, replace(link, state=LinkState.SYNCING, incarnation=incarnation))


def _existing(transition: Transition, region: str) -> LinkRecord:
    link = load_link(transition.state, region)
    if link is None:
        raise NotFoundException(f"There is no link to region {region[:32]}")
    return link


def _checked_accounts(accounts: tuple[AccountId, ...]) -> tuple[AccountId, ...]:
    """Validates the ids of the accounts whose keys a link may replicate. Returns them sorted, without duplicates."""
    if any(ACCOUNT_PATTERN.fullmatch(account) is None for account in accounts):
        raise ValidationException("An account has 12 digits")
    if len(accounts) > ACCOUNTS_MAX:
        raise LimitExceededException(f"A link has at most {ACCOUNTS_MAX:,} accounts")
    return tuple(sorted({*accounts}))


def _check_addresses(addresses: tuple[str, ...]) -> None:
    if len(addresses) > ADDRESSES_MAX or not all(0 < len(one) <= ADDRESS_CHARACTERS_MAX for one in addresses):
        raise ValidationException("The command's addresses are malformed")


def _check_keys(keys: LinkKeys) -> None:
    if (len(keys.signing), len(keys.wrap)) != (SIGNING_KEY_BYTES, WRAP_KEY_BYTES):
        raise ValidationException("The command's public keys are malformed")


def _check_peer(peer: LinkPeer) -> None:
    if REGION_ID_PATTERN.fullmatch(peer.region_id) is None:
        raise ValidationException("The command's region id is malformed")
    _check_keys(peer.keys)
    _checked_accounts(peer.accounts)
    _check_addresses(peer.addresses)


HANDLERS: Final[Handlers] = {
    OfferRegionLink: offer_link,
    AcceptRegionLink: accept_link,
    UpdateRegionLink: update_link,
    RemoveRegionLink: remove_link,
    ConfirmRegionLink: confirm_link,
    ActivateRegionLink: activate_link,
    UpdateLinkedRegion: update_linked_region,
    NoteComparison: note_comparison,
}
