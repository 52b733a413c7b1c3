"""Waits for a real region's audit records and reports."""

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
