"""The order in which the replicator takes keys from the accounts' queues."""

from types import SimpleNamespace

from msgspec.structs import replace

from keycluster.cluster.schema.multi_region.links import load_link
from keycluster.cluster.schema.multi_region.records import queue_update
from keycluster.node.kms.upkeep.multi_region.messages import KEYS_MAX
from keycluster.node.kms.upkeep.multi_region.replicator import KeyReplicator
from tests.support.cluster.related_regions import A, B, RelatedRegions


def queued(backlogs, *, listed):
    """Returns a replicator and its channel. The accounts' keys were queued in this order, one a nanosecond."""
    regions = RelatedRegions()
    state, key, time = regions[A].state, regions.key(A), 0
    regions.change_link(A, B, accounts=listed, peer=replace(load_link(state, B).peer, accounts=listed))
    for account, count in backlogs.items():
        for _ in range(count):
            time += 1
            queue_update(state, B, replace(key, account=account, key_id=f"mrk-{1_000 - time}"), time, time)
    link = load_link(state, B)
    replicator = KeyReplicator(node="n", consensus=SimpleNamespace(view=state), keyring=None, entropy=None)
    return replicator, SimpleNamespace(region=B, link=SimpleNamespace(record=link, peer=link.peer))


def test_a_burst_does_not_delay_another_account():
    unlisted, busy, quiet = "0" * 12, "1" * 12, "2" * 12
    replicator, channel = queued({unlisted: 1, busy: 200, quiet: 1}, listed=(busy, quiet))
    assert replicator._next_keys(channel, (), after="")[:3] == [
        (busy, "mrk-998"),
        (quiet, "mrk-798"),
        (busy, "mrk-997"),
    ]
    assert replicator._next_keys(channel, (busy,), after="") == [(quiet, "mrk-798")]
    assert replicator.oldest_unacknowledged(B) == 2


def test_more_accounts_than_fit_into_an_exchange_take_turns():
    accounts = tuple(f"{number:012}" for number in range(KEYS_MAX + 3))
    replicator, channel = queued(dict.fromkeys(accounts, 2), listed=accounts)
    first = [account for account, _ in replicator._next_keys(channel, (), after="")]
    second = [account for account, _ in replicator._next_keys(channel, (), after=first[-1])]
    assert (*first, *second[:3]) == accounts
