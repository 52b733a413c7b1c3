"""A search of all accounts merges their results."""

from keycluster.cli.audit.accounts import Account
from keycluster.cli.audit.region_searches import _omissions, _Searched
from keycluster.client.trail_search import SearchResult
from keycluster.cluster.wire.trail import LookupEventsResponse


def test_an_omission_names_its_accounts_unless_all_have_it():
    def searched(name, *omissions):
        last = LookupEventsResponse(events=(), accounts=(name,), omissions=omissions)
        return _Searched(Account(name), SearchResult(last=last))

    searches = [searched("1", "a gap", "a count"), searched("2", "a gap"), searched("3", "a gap", "a count")]
    assert list(_omissions(searches)) == ["a gap", "1, 3: a count"]
