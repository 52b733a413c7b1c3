"""`paginate` follows each kind of cursor. tests/region/clients/test_sync_client.py uses it against a region."""

from types import SimpleNamespace

import pytest

from keycluster.client.calls import Calls


@pytest.mark.parametrize(("field", "argument"), [("next_marker", "marker"), ("marker",) * 2, ("next_token",) * 2])
async def test_pages_are_fetched_on_demand_from_the_given_cursor(field, argument):
    requests = []

    async def fetch(**arguments):
        requests.append(arguments)
        return SimpleNamespace(**{field: {"a": "b", "b": "c", "c": None}[arguments[argument]]})

    pages = Calls().paginate(fetch, limit=5, **{argument: "a"})
    assert [len(requests) async for _ in pages] == [1, 2, 3]
    assert requests == [{"limit": 5, argument: cursor} for cursor in "abc"]


async def test_an_operation_without_pages_yields_its_response():
    async def fetch():
        return "response"

    assert [page async for page in Calls().paginate(fetch)] == ["response"]
