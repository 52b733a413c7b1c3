"""A search through the API repeats a page while the audit store throttles its node."""

from types import SimpleNamespace

import pytest
import trio

from keycluster.client.trail_search import search_trail
from keycluster.cluster.wire.errors import ThrottlingException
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
