"""The columns and filters of `key list`."""

from keycluster.cli.keys import key_list
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.access import KEY_STATES
from tests.support.policy_region import PolicyRegion


def test_a_multi_region_key_shows_its_role():
    key = PolicyRegion().ask(wire.CreateKeyRequest(multi_region=True)).key_metadata
    assert "AWS_KMS (primary)" in key_list._cells(key)


def test_the_command_offers_every_state():
    assert key_list.STATES == KEY_STATES
