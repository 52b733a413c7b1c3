"""The life cycle of a link's row, and the commands that `apply` rejects."""

import pytest
from msgspec.structs import replace

from keycluster.cluster.raft.messages import EntryKind, encode_version
from keycluster.cluster.schema.commands import check_version
from keycluster.cluster.schema.multi_region.links import (
    LINKS_MAX,
    AcceptRegionLink,
    ActivateRegionLink,
    ConfirmRegionLink,
    LinkKeys,
    LinkPeer,
    LinkState,
    OfferRegionLink,
    RemoveRegionLink,
    UpdateLinkedRegion,
    UpdateRegionLink,
    check_link,
    load_link,
)
from keycluster.cluster.schema.region.members import RecoverRegion
from keycluster.cluster.wire.errors import UnsupportedOperationException, ValidationException
from tests.support.key_machine import ACCOUNT, FOUNDING, KeyMachine, backing_key

OTHER = "999999999999"
OFFER = OfferRegionLink("west", (ACCOUNT,), LinkKeys(bytes(32), bytes(1216)), backing_key(1).token)
PEER = LinkPeer("a" * 32, LinkKeys(b"p" * 32, bytes(1216)), (ACCOUNT,), ("west.example:1",))
ACCEPT = AcceptRegionLink("west", "", PEER, ())


@pytest.fixture
def machine():
    machine = KeyMachine()
    machine.apply_payload(encode_version(3), EntryKind.VERSION)
    machine.ok(OFFER)
    return machine


def activation(machine):
    return ActivateRegionLink("west", load_link(machine.state, "west").incarnation)


def test_recovery_holds_a_link_until_it_is_confirmed_and_has_caught_up(machine):
    machine.ok(ACCEPT)
    first = activation(machine)
    machine.ok(first, caller=machine.region_speaks)
    assert not check_link(machine.state, "west", ACCOUNT).is_restoring
    machine.ok(RecoverRegion(FOUNDING.member.node), caller=machine.region_speaks)
    machine.ok(ACCEPT)  # Accepting again is no way around the confirmation.
    assert machine.code(first, caller=machine.region_speaks) == "ConflictException"
    with pytest.raises(ValidationException, match="it is held"):
        check_link(machine.state, "west", ACCOUNT)
    machine.ok(ConfirmRegionLink("west"))
    assert machine.code(first, caller=machine.region_speaks) == "ConflictException"
    machine.ok(activation(machine), caller=machine.region_speaks)
    assert load_link(machine.state, "west").state is LinkState.ACTIVE


def test_late_report_does_not_replace_a_newer_one(machine):
    machine.ok(ACCEPT)
    restored = replace(PEER, incarnation=2, index=5, addresses=())
    machine.ok(UpdateLinkedRegion("west", restored), caller=machine.region_speaks)
    for late in (replace(PEER, incarnation=1, index=900), replace(PEER, incarnation=2, index=4)):
        assert machine.code(UpdateLinkedRegion("west", late), caller=machine.region_speaks) == "ConflictException"
    assert load_link(machine.state, "west").peer == restored


def test_accepted_keys_are_never_replaced(machine):
    machine.ok(ACCEPT)
    before, other = load_link(machine.state, "west"), replace(PEER, keys=LinkKeys(b"q" * 32, bytes(1216)))
    machine.ok(replace(OFFER, keys=other.keys))
    assert machine.code(replace(ACCEPT, peer=other)) == "ConflictException"
    report = UpdateLinkedRegion("west", replace(other, incarnation=1))
    assert machine.code(report, caller=machine.region_speaks) == "ConflictException"
    assert load_link(machine.state, "west") == before


MISTAKES = {
    "another region of that name": replace(OFFER, peer_region=FOUNDING.region),
    "at least one account": replace(OFFER, peer_region="north", accounts=()),
    "exists with other accounts": replace(OFFER, accounts=(OTHER,)),
    "no offer for north": replace(ACCEPT, peer_region="north"),
    "none of the accounts": replace(ACCEPT, peer=replace(PEER, accounts=(OTHER,))),
    "hasn't been accepted": ConfirmRegionLink("west"),
    "no link to region north": RemoveRegionLink("north"),
    "both added and removed": UpdateRegionLink("west", (ACCOUNT,), (ACCOUNT,), None),
    "at most 1,000 accounts": UpdateRegionLink("west", tuple(f"{n:012}" for n in range(1_000)), (), None),
}


@pytest.mark.parametrize("reason", MISTAKES)
def test_mistake_changes_nothing(machine, reason):
    before = load_link(machine.state, "west")
    assert reason in machine.refusal(MISTAKES[reason])[1]
    assert load_link(machine.state, "west") == before


def test_links_are_limited_and_only_for_operators(machine):
    assert machine.code(RemoveRegionLink("west"), caller=machine.other) == "AccessDeniedException"
    for number in range(1, LINKS_MAX):
        machine.ok(replace(OFFER, peer_region=f"r{number}"))
    assert machine.code(replace(OFFER, peer_region="north")) == "LimitExceededException"


def test_region_of_version_2_has_no_links():
    with pytest.raises(UnsupportedOperationException, match="before all of its nodes"):
        check_version(OFFER, 2)
