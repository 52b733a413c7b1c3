"""The offers that the operators of two regions exchange to link them (docs/internals/formats.md, "Link offer").

An offer is a self-signed document with a region's public keys, accounts and addresses. It contains no secret. The
offer's fingerprint covers the signing key, so an operator who has the right fingerprint can trust the whole offer. The
fingerprint stays the same when accounts or addresses change.
"""

import binascii
from base64 import urlsafe_b64decode, urlsafe_b64encode
from hashlib import sha256
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.schema.multi_region.links import LinkKeys, LinkPeer, LinkRecord
from keycluster.cluster.schema.region.records import RegionRecord
from keycluster.cluster.state_machine.multi_region.links import check_other_region
from keycluster.cluster.wire.errors import ValidationException
from keycluster.cluster.wire.frames import SIGNATURE_BYTES, RegionName
from keycluster.node.kms.upkeep.links.keys import is_signed, open_link_keys
from keycluster.node.kms.upkeep.links.protocol import Accounts, Addresses

PREFIX: Final = "keycluster-link-1."
SIGNATURE_LABEL: Final = b"keycluster/link/offer/1"
FINGERPRINT_LABEL: Final = "keycluster/link/fingerprint/1"
FINGERPRINT_DIGITS: Final = 32  # 128 bits against a second preimage, and short enough to read aloud.


class Offer(Struct, frozen=True, array_like=True):
    region: RegionName
    region_id: Annotated[str, Meta(pattern=r"\A[0-9a-f]{32}\Z")]
    to_region: RegionName
    keys: LinkKeys
    accounts: Accounts
    addresses: Addresses


def fingerprint(region: str, region_id: str, to_region: str, keys: LinkKeys) -> str:
    """Returns the fingerprint of a region's identity and public keys for a link, in groups of four hex digits."""
    digits = sha256(msgspec.msgpack.encode((FINGERPRINT_LABEL, region, region_id, to_region, keys))).hexdigest()
    return "-".join(digits[start : start + 4] for start in range(0, FINGERPRINT_DIGITS, 4))


def write_offer(own: RegionRecord, link: LinkRecord, addresses: tuple[str, ...], keyring: Keyring) -> str:
    """Returns the signed offer that an operator takes to another region to link it to this one.

    `addresses` are those at which this region's nodes serve Keycluster's native protocol.
    """
    offer = Offer(own.region, own.region_id, link.region, link.keys, link.accounts, addresses)
    content = msgspec.msgpack.encode(offer)
    signing_key, _ = open_link_keys(link, keyring)
    return PREFIX + urlsafe_b64encode(content + signing_key.sign(SIGNATURE_LABEL + content)).decode()


def read_offer(text: str, *, own: RegionRecord, peer_region: str, expected_fingerprint: str) -> tuple[LinkPeer, str]:
    """Verifies the signed offer with which `peer_region` proposes a link to this region.

    Returns that region's details and the offer's fingerprint. Raises ValidationException. The error omits the actual
    fingerprint, so that the operator must get the fingerprint from the other region, and can't copy it from the error
    message.
    """
    offer = _parse(text)
    check_other_region(own, offer.region, offer.region_id)
    if offer.region != peer_region:
        raise ValidationException(f"The offer is from region {offer.region}, not from {peer_region}")
    if offer.to_region != own.region:
        raise ValidationException(f"The offer is for region {offer.to_region}, and this region is {own.region}")
    actual = fingerprint(offer.region, offer.region_id, offer.to_region, offer.keys)
    if _digits(actual) != _digits(expected_fingerprint):
        raise ValidationException(
            f"The fingerprint doesn't match the offer: compare it with the operator of {peer_region} again. If it is "
            "right, somebody has replaced the offer"
        )
    return LinkPeer(offer.region_id, offer.keys, offer.accounts, offer.addresses), actual


def check_not_own_fingerprint(own: RegionRecord, link: LinkRecord | None, given: str) -> None:
    """Raises ValidationException if the operator gave this region's fingerprint instead of the other region's.

    The fingerprint authenticates the other region's offer to link the two regions. Without this check, the mix-up would
    look as if an attacker had replaced that offer.
    """
    if link is not None and _digits(given) == _digits(fingerprint(own.region, own.region_id, link.region, link.keys)):
        raise ValidationException(
            f"This is the fingerprint of this region's own offer. Give the offer and the fingerprint of {link.region}"
        )


def _parse(text: str) -> Offer:
    text = "".join(text.split())  # Mail programs wrap long lines.
    if not text.startswith(PREFIX):
        raise ValidationException(f"This isn't an offer of `keycluster region link offer`, which begins with {PREFIX}")
    damaged = ValidationException("The offer is incomplete or was altered: copy it again")
    try:
        signed = urlsafe_b64decode(text.removeprefix(PREFIX))
        content, signature = signed[:-SIGNATURE_BYTES], signed[-SIGNATURE_BYTES:]
        offer = msgspec.msgpack.decode(content, type=Offer)
    except binascii.Error, ValueError, msgspec.MsgspecError, RecursionError:
        raise damaged from None
    if not is_signed(offer.keys, signature, SIGNATURE_LABEL + content):
        raise damaged
    return offer


def _digits(text: str) -> str:
    return "".join(character for character in text.lower() if character not in " -:")
