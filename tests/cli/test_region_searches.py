"""A search of all accounts merges their results."""

import math
from types import SimpleNamespace

import pytest

from keycluster.cli.audit import region_searches
from keycluster.cli.audit.region_searches import _AccountSearch, _AllAccounts, _omissions
from keycluster.cli.common.audited_accounts import Account
from keycluster.client.trail_search import SearchResult
from keycluster.cluster.wire.trail import (
    SEARCH_VERSION,
    EventResource,
    LookupEventsRequest,
    LookupEventsResponse,
    TrailEvent,
)


def test_an_omission_names_its_accounts_unless_all_have_it():
    def searched(name, *omissions):
        last = LookupEventsResponse(events=(), accounts=(name,), omissions=omissions)
        return _AccountSearch(Account(name), SearchResult(last=last))

    searches = [searched("1", "a gap", "a count"), searched("2", "a gap"), searched("3", "a gap", "a count")]
    assert list(_omissions(searches)) == ["a gap", "1, 3: a count"]


def event_at(second):
    return TrailEvent(
        event_id=str(second),
        event_name="Encrypt",
        read_only="true",
        event_time=float(second),
        event_source="kms.amazonaws.com",
        resources=(EventResource(resource_type="AWS::KMS::Key", resource_name="key"),),
        cloud_trail_event="{}",
    )


@pytest.mark.parametrize(("count", "pages", "fetched"), [(math.inf, 2 * 10, 250), (5, 10, 2 * 10)])
async def test_only_a_long_search_takes_pages_beyond_each_accounts_share(monkeypatch, count, pages, fetched):
    """Ten accounts have 25 events each, which alternate in time. Each account's share is two events."""
    sizes, taken = [], []

    async def all_in_region(_client):
        return [Account(str(number)) for number in range(10)]

    def for_account(account):
        async def lookup_events(*, max_results, next_token, **_filters):
            seconds = range(int(next_token or 250 - int(account)), 0, -10)
            page, rest = seconds[:max_results], seconds[max_results:]
            sizes.append(len(page))
            more = {"next_token": str(rest[0]), "searched_until": float(rest[0])} if rest else {}
            return LookupEventsResponse(events=tuple(map(event_at, page)), search_version=SEARCH_VERSION, **more)

        return SimpleNamespace(lookup_events=lookup_events)

    monkeypatch.setattr(region_searches, "EVENTS_WAITING_MAX", 20)
    monkeypatch.setattr(region_searches, "all_in_region", all_in_region)
    search = _AllAccounts(SimpleNamespace(for_account=for_account), LookupEventsRequest())
    await search.search(taken.append, count, prints=True)
    assert taken == [event_at(second) for second in range(250, 0, -1)][: min(count, 250)]
    assert (len(sizes), sum(sizes)) == (pages, fetched)
