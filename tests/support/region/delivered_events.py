"""Waits for a real region's audit records and reports."""

import time

from tests.support.waiting import wait_for


def all_events(client, **filters):
    events, token = [], None
    while True:
        page = client.lookup_events(**filters, next_token=token)
        events += page.events
        if (token := page.next_token) is None:
            return events


def delivered(operator, client, count=1, **filters):
    """Has the nodes deliver until at least `count` events match, and returns them."""

    def attempt():
        for node in operator.list_nodes().nodes:
            operator.at(node.node_id).deliver_audit_records()
        events = all_events(client, **filters)
        return events if len(events) >= count else None

    return wait_for(attempt)


def settle(operator, client):
    """Has the nodes deliver until the trail is complete for all earlier calls. Exact counts end at that point."""
    now = time.time()

    def is_complete():
        time.sleep(1 - time.time() % 1)  # Completeness is known in whole seconds.
        for node in operator.list_nodes().nodes:
            operator.at(node.node_id).deliver_audit_records()
        return client.lookup_events(max_results=1, start_time=now // 1).complete_until > now + 0.2

    wait_for(is_complete)
