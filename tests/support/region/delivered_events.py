"""Waits for a real region's audit records and reports."""

import time

from tests.support.trail.barrier import wait_for_trail
from tests.support.waiting import wait_for


def all_events(client, **filters):
    events, token = [], None
    while True:
        page = client.lookup_events(**filters, next_token=token)
        events += page.events
        if (token := page.next_token) is None:
            return events


def delivered(operator, client, count=1, **filters):
    """Returns the matching events of all calls so far, and asserts that there are at least `count`."""
    wait_for_trail(operator)
    events = all_events(client, **filters)
    assert len(events) >= count, f"{len(events)} events match {filters}"
    return events


def settle(operator, client):
    """Waits until searches report the trail as complete for all earlier calls. Exact counts end at that point."""
    now = time.time()

    def is_complete():
        time.sleep(1 - time.time() % 1)  # Completeness is known in whole seconds.
        wait_for_trail(operator)
        return client.lookup_events(max_results=1, start_time=now // 1).complete_until > now + 0.2

    wait_for(is_complete)
