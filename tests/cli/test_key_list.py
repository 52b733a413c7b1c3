"""`key list` at nodes that don't have SearchKeys."""

import argparse

import pytest

from keycluster import errors
from keycluster.cli.common.output import CommandFailed
from keycluster.cli.keys import key_list
from keycluster.client.calls import Calls
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.access import KEY_STATES, SearchKeysRequest
from tests.support.policy_region import PolicyRegion


class OldNode(Calls):
    """A client of a node that has only AWS's operations."""

    def __init__(self, region):
        self.region = region

    async def search_keys(self, **_):
        raise errors.UnknownOperationException("")

    async def list_keys(self, **fields):
        return self.region.ask(wire.ListKeysRequest(**fields))

    async def list_aliases(self, **fields):
        return self.region.ask(wire.ListAliasesRequest(**fields))


def options(*words):
    parser = argparse.ArgumentParser()
    key_list.add_filters(parser)
    return parser.parse_args(words, argparse.Namespace(limit=10, long=True))


async def test_an_old_node_lists_the_same_keys_but_cannot_filter():
    region = PolicyRegion()
    region.key()
    region.ask(wire.CreateAliasRequest(alias_name="alias/a", target_key_id=region.key()))
    listed = await key_list._search(OldNode(region), options())
    assert tuple(listed) == region.ask(SearchKeysRequest(brief=True)).keys
    with pytest.raises(CommandFailed, match="upgraded"):
        await key_list._search(OldNode(region), options("--state", "enabled"))


def test_a_multi_region_key_shows_its_role():
    key = PolicyRegion().ask(wire.CreateKeyRequest(multi_region=True)).key_metadata
    assert "AWS_KMS (primary)" in key_list._cells(key)


def test_the_command_offers_every_state():
    assert key_list.STATES == KEY_STATES
