"""The leader's schedule and rate limit, on the real state machine with a virtual clock."""

from contextlib import asynccontextmanager, suppress
from functools import wraps

import pytest
import trio
from trio.testing import MockClock

from keycluster.cluster.schema.commands import decode_command
from keycluster.cluster.schema.iam.issuers import DiscoveryRecord, RegisterIssuer, load_issuer
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.restore import ConfirmRestore
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire.errors import ThrottlingException
from keycluster.node.kms.serving.issuers import fetcher
from keycluster.node.kms.serving.issuers.fetcher import (
    FETCHES_MAX,
    PAUSE_S,
    REFRESH_EVERY_S,
    RETRY_EVERY_S,
    IssuerKeyFetcher,
)
from keycluster.node.kms.serving.issuers.https import FetchFailed
from keycluster.node.kms.serving.issuers.issuer_keys import KeySet
from keycluster.node.kms.serving.issuers.refresh import WAITING_MAX, IssuerKeyRefresh
from keycluster.node.kms.serving.issuers.status import issuer_warnings
from tests.support.cluster.recovery_commands import NEW_KEY, restore
from tests.support.identity_machine import IdentityMachine
from tests.support.key_machine import caller_of
from tests.support.token_issuer import AUDIENCE, URL, TokenIssuer

OLD, NEW = (TokenIssuer("EdDSA", key_id=name, number=number).record.keys for number, name in enumerate(("old", "new")))


class FetchingRegion:
    """A one-node region's consensus, and the issuers that it fetches from."""

    def __init__(self):
        self.machine = IdentityMachine()
        self.view, self.leader, self._start = self.machine.state, "n1", self.machine.time
        self._caches, self.fetched, self.published = [], [], OLD
        self.register(URL)

    def register(self, url):
        self.machine.ok(RegisterIssuer(url, (AUDIENCE,), OLD, discovery=DiscoveryRecord(url, (), (), b"")))

    def subscribe(self, cache):
        self._caches.append(cache)

    def cluster_time(self):
        return self._start + int(trio.current_time() * SECOND)

    async def propose(self, command):
        await trio.sleep(0.01)
        self.machine.time = self.cluster_time()
        outcome = self.machine.apply(decode_command(command).body, caller=self.machine.region_speaks)
        for cache in self._caches:
            cache.invalidate([(Table.ISSUER_FETCHES, b"")])
        return outcome

    async def discover_keys(self, url, _discovery, **_):
        self.fetched.append(url)
        await trio.sleep(0.1)
        if self.published is None:
            raise FetchFailed("it is down")
        return KeySet(self.published, ())

    @property
    def keys(self):
        return load_issuer(self.view, URL).keys

    @asynccontextmanager
    async def running(self):
        async with trio.open_nursery() as nursery:
            await nursery.start(IssuerKeyFetcher(node="n1", consensus=self, keyring=None, dial=None).run)
            yield IssuerKeyRefresh("n1", self)
            nursery.cancel_scope.cancel()


def on_virtual_clock(test):
    @wraps(test)
    def run(region):
        trio.run(test, region, clock=MockClock(autojump_threshold=0))

    return run


@pytest.fixture
def region(monkeypatch):
    created = FetchingRegion()
    monkeypatch.setattr(fetcher, "discover_keys", created.discover_keys)
    return created


@on_virtual_clock
async def test_revoked_key_is_dropped_on_schedule(region):
    region.published = NEW
    async with region.running():
        await trio.sleep(REFRESH_EVERY_S - 5)
        assert (region.fetched, region.keys) == ([], OLD)
        await trio.sleep(10)
        assert (region.fetched, region.keys) == ([URL], NEW)


@on_virtual_clock
async def test_failing_issuer_keeps_its_keys_and_is_retried_sooner(region):
    region.published = None
    async with region.running() as refresh:
        assert await refresh.refresh(URL)
        assert region.keys == OLD
        [warning] = issuer_warnings(region.view)
        assert URL in warning
        assert "it is down" in warning
        region.published = NEW
        await trio.sleep(RETRY_EVERY_S + 5)
        assert (region.keys, issuer_warnings(region.view)) == (NEW, ())


@on_virtual_clock
async def test_flood_of_unknown_keys_causes_few_fetches_and_hides_no_rotation(region):
    async def call(refresh):
        with suppress(ThrottlingException):
            await refresh.refresh(URL)

    entries = len(region.machine.entries)
    async with region.running() as refresh, trio.open_nursery() as nursery:
        for number in range(200):
            region.published = NEW if number >= 110 else OLD
            nursery.start_soon(call, refresh)
            await trio.sleep(0.1)
    assert region.keys == NEW
    assert len(region.fetched) <= 20 / PAUSE_S + 1
    assert len(region.machine.entries) - entries <= 2 * len(region.fetched)


@on_virtual_clock
async def test_only_a_few_callers_wait_and_the_others_are_throttled(region):
    """SDKs retry a throttled call, but not one whose token was called invalid."""
    refreshed = []

    async def call(refresh):
        try:
            refreshed.append(await refresh.refresh(URL))
        except ThrottlingException:
            refreshed.append("throttled")

    async with region.running() as refresh, trio.open_nursery() as nursery:
        for _ in range(2 * WAITING_MAX):
            nursery.start_soon(call, refresh)
    assert (refreshed.count(True), refreshed.count("throttled")) == (WAITING_MAX, WAITING_MAX)


@on_virtual_clock
async def test_concurrent_fetches_are_limited(region):
    urls = [f"https://issuer-{number}.test" for number in range(FETCHES_MAX + 3)]
    for url in urls:
        region.register(url)
    async with region.running():
        await trio.sleep(REFRESH_EVERY_S + 3)
        assert len(region.fetched) == FETCHES_MAX
        await trio.sleep(PAUSE_S)
    assert sorted(region.fetched) == sorted([URL, *urls])


@on_virtual_clock
async def test_follower_and_static_issuer_cause_no_fetch(region):
    region.leader = "n2"
    async with region.running() as refresh:
        assert not await refresh.refresh(URL)
        region.machine.ok(RegisterIssuer(URL, (AUDIENCE,), OLD))
        region.leader, entries = "n1", len(region.machine.entries)
        assert not await refresh.refresh(URL)
        await trio.sleep(REFRESH_EVERY_S + 5)
    assert (region.fetched, len(region.machine.entries)) == ([], entries)


@on_virtual_clock
async def test_restored_region_has_no_keys_until_it_is_confirmed_and_has_fetched(region):
    region.machine.ok(restore(region.machine), caller=region.machine.region_speaks)
    region.published = NEW
    async with region.running():
        await trio.sleep(10)
        assert (region.fetched, region.keys) == ([], ())
        region.machine.ok(ConfirmRestore(), caller=caller_of(access_key_id=NEW_KEY))
        await trio.sleep(3)
    assert region.keys == NEW
