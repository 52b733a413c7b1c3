"""A search through the API repeats a page while the audit store throttles its node."""

from types import SimpleNamespace

import pytest
import trio

from keycluster.client.trail_search import search_trail
from keycluster.cluster.wire.errors import ThrottlingException, UnsupportedOperationException
from keycluster.cluster.wire.trail import LookupEventsRequest, LookupEventsResponse


@pytest.mark.parametrize(("slow_s", "seconds", "ends"), [(90, 1e9, True), (300, 1e9, False), (90, 10, False)])
async def test_a_search_outlasts_throttling_within_its_own_time(autojump_clock, slow_s, seconds, ends):
    async def lookup_events(**_fields):
        if trio.current_time() < slow_s:
            raise ThrottlingException("Slow down.")
        return LookupEventsResponse(events=())

    search = search_trail(
        lambda _: SimpleNamespace(lookup_events=lookup_events), LookupEventsRequest(), seconds=seconds
    )
    if ends:
        await search
    else:
        with pytest.raises(ThrottlingException):
            await search


@pytest.mark.parametrize(
    ("fields", "is_missed"),
    [
        *(({"principal": name}, True) for name in ("web-identity/a", "repo:a", "111122223333", "assumed-role/a/*")),
        *(({"principal": name}, True) for name in ("ROLE/a", "arn:aws:iam::111122223333:role/a")),
        *(({"principal": name}, False) for name in (None, "root", "a", "user/role/a", "assumed-role/a/s", "AKIA" * 5)),
        ({"principal": "role/a", "own_calls_only": True}, False),
        ({"principal": "role/a", "custody_only": True}, False),
    ],
)
@pytest.mark.parametrize("versions", [(3,), (3, 3), (3, 4), (4, 4)])
async def test_a_page_from_a_node_that_does_not_follow_the_caller_is_an_omission(fields, is_missed, versions):
    left = list(versions)

    async def lookup_events(**_fields):
        return LookupEventsResponse(events=(), search_version=left.pop(0), next_token="more" if left else None)

    result = await search_trail(lambda _: SimpleNamespace(lookup_events=lookup_events), LookupEventsRequest(**fields))
    assert len(result.omissions) == (is_missed and 3 in versions)


async def test_a_page_from_a_node_that_ignores_the_material_is_an_error():
    async def lookup_events(**_fields):
        return LookupEventsResponse(events=(), search_version=3)

    with pytest.raises(UnsupportedOperationException, match="can't search by key material"):
        await search_trail(
            lambda _: SimpleNamespace(lookup_events=lookup_events), LookupEventsRequest(key_material_id="a" * 64)
        )
