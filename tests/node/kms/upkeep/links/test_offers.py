"""An offer is accepted only whole, with its fingerprint, from the named region and for this one."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keycluster.cluster.schema.region.records import RegionRecord
from keycluster.cluster.wire.errors import ValidationException
from keycluster.node.kms.upkeep.links.offers import PREFIX, read_offer
from tests.support.link_offers import made_up_offer

OWN = RegionRecord("east", 0, 1, region_id="b" * 32)
ACCOUNTS = ("123456789012",)
GOOD = made_up_offer("west", "east", ACCOUNTS)


def read(peer_region, offer, fingerprint):
    return read_offer(offer, own=OWN, peer_region=peer_region, expected_fingerprint=fingerprint)


def test_offer_survives_mail_and_dictation():
    text, spoken = GOOD["offer"], GOOD["fingerprint"].replace("-", " ").upper()
    peer, fingerprint = read("west", f"{text[:70]}\r\n {text[70:]}\n", spoken)
    assert (peer.accounts, peer.region_id, fingerprint) == (ACCOUNTS, "a" * 32, GOOD["fingerprint"])


WRONG = {
    "fingerprint doesn't match": GOOD | {"offer": made_up_offer("west", "east", ACCOUNTS)["offer"]},
    "incomplete or was altered": GOOD | {"offer": GOOD["offer"][:-40]},
    "isn't an offer": GOOD | {"offer": "keycluster-join-1.abc"},
    "from region west, not from north": GOOD | {"peer_region": "north"},
    "for region north, and this region is east": made_up_offer("west", "north", ACCOUNTS),
    "another region of that name": made_up_offer("east", "west", ACCOUNTS),
    "this region itself, or from a restored copy": made_up_offer("east", "west", ACCOUNTS, region_id=OWN.region_id),
}


@pytest.mark.parametrize("reason", WRONG)
def test_wrong_offer_is_rejected_with_its_reason(reason):
    with pytest.raises(ValidationException, match=reason):
        read(**WRONG[reason])


@settings(deadline=None, max_examples=50)
@given(st.integers(len(PREFIX), len(GOOD["offer"]) - 5), st.sampled_from("Aaz09-_"))
def test_any_altered_character_is_detected(place, character):
    text = GOOD["offer"]
    altered = text[:place] + (character if text[place] != character else "B") + text[place + 1 :]
    with pytest.raises(ValidationException, match="altered"):
        read(**GOOD | {"offer": altered})
