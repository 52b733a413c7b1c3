"""Request handlers for links to other regions."""

from typing import Final

from keycluster.cluster.schema.multi_region.links import (
    AcceptRegionLink,
    ConfirmRegionLink,
    OfferRegionLink,
    RemoveRegionLink,
    UpdateRegionLink,
    load_link,
)
from keycluster.cluster.types import AccountId
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import NotFoundException, ValidationException
from keycluster.node.common.settings.addresses import AddressMalformed, split_address
from keycluster.node.kms.serving.framework.node_context import NodeContext
from keycluster.node.kms.serving.framework.operator_context import OperatorCall, OperatorContext, OperatorFunction
from keycluster.node.kms.upkeep.links.keys import new_link_keys
from keycluster.node.kms.upkeep.links.offers import check_not_own_fingerprint, fingerprint, read_offer, write_offer
from keycluster.node.kms.upkeep.links.peer_reports import own_addresses


async def offer_region_link(
    node: OperatorContext, call: OperatorCall[admin.OfferRegionLinkRequest]
) -> admin.OfferRegionLinkResponse:
    await node.propose(call, offer_command(call.request, node.context))
    return offer_response(call.request.peer_region, node.context)


async def accept_region_link(
    node: OperatorContext, call: OperatorCall[admin.AcceptRegionLinkRequest]
) -> admin.AcceptRegionLinkResponse:
    await node.propose(call, accept_command(call.request, node.context))
    return admin.AcceptRegionLinkResponse()


async def update_region_link(
    node: OperatorContext, call: OperatorCall[admin.UpdateRegionLinkRequest]
) -> admin.UpdateRegionLinkResponse:
    await node.propose(call, update_command(call.request))
    return admin.UpdateRegionLinkResponse()


async def remove_region_link(
    node: OperatorContext, call: OperatorCall[admin.RemoveRegionLinkRequest]
) -> admin.RemoveRegionLinkResponse:
    await node.propose(call, RemoveRegionLink(call.request.peer_region))
    return admin.RemoveRegionLinkResponse()


async def confirm_region_link(
    node: OperatorContext, call: OperatorCall[admin.ConfirmRegionLinkRequest]
) -> admin.ConfirmRegionLinkResponse:
    await node.propose(call, ConfirmRegionLink(call.request.peer_region, bool(call.request.before_applications)))
    return admin.ConfirmRegionLinkResponse()


async def list_region_links(
    node: OperatorContext, call: OperatorCall[admin.ListRegionLinksRequest]
) -> admin.ListRegionLinksResponse:
    return admin.ListRegionLinksResponse(links=await node.read(lambda _: node.links()))


def offer_command(request: admin.OfferRegionLinkRequest, node: NodeContext) -> OfferRegionLink:
    keys, sealed = new_link_keys(request.peer_region, node.keyring, node.entropy)
    return OfferRegionLink(request.peer_region, _accounts(request.accounts), keys, sealed)


def offer_response(region: str, node: NodeContext) -> admin.OfferRegionLinkResponse:
    """Builds the offer from the link's row, so that a repeated request gets the first one's keys."""
    own, link = node.region_record, load_link(node.view, region)
    if link is None:
        raise NotFoundException(f"The link to region {region} has been removed meanwhile")
    return admin.OfferRegionLinkResponse(
        offer=write_offer(own, link, own_addresses(node.view), node.keyring),
        fingerprint=fingerprint(own.region, own.region_id, region, link.keys),
    )


def accept_command(request: admin.AcceptRegionLinkRequest, node: NodeContext) -> AcceptRegionLink:
    own, region = node.region_record, request.peer_region
    check_not_own_fingerprint(own, load_link(node.consensus.view, region), request.fingerprint)
    peer, verified = read_offer(request.offer, own=own, peer_region=region, expected_fingerprint=request.fingerprint)
    return AcceptRegionLink(region, verified, peer, _addresses(request.addresses or ()))


def update_command(request: admin.UpdateRegionLinkRequest) -> UpdateRegionLink:
    addresses = None if request.addresses is None else _addresses(request.addresses)
    added, removed = _accounts(request.add_accounts), _accounts(request.remove_accounts)
    return UpdateRegionLink(request.peer_region, added, removed, addresses)


def _accounts(accounts: tuple[str, ...] | None) -> tuple[AccountId, ...]:
    return tuple(map(AccountId, accounts or ()))


def _addresses(addresses: tuple[str, ...]) -> tuple[str, ...]:
    try:
        for address in addresses:
            split_address(address)
    except AddressMalformed as error:
        raise ValidationException(str(error)) from None
    return addresses


OPERATOR_HANDLERS: Final[dict[str, OperatorFunction]] = {
    "OfferRegionLink": offer_region_link,
    "AcceptRegionLink": accept_region_link,
    "UpdateRegionLink": update_region_link,
    "RemoveRegionLink": remove_region_link,
    "ConfirmRegionLink": confirm_region_link,
    "ListRegionLinks": list_region_links,
}
