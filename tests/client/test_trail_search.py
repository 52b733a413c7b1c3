"""A node of release 0.3.0 drops the request's newer fields, which must never look like a result."""

from types import SimpleNamespace

import pytest
import trio

from keycluster import errors
from keycluster.client.trail_search import search_trail
from keycluster.cluster.wire.trail import LookupEventsRequest, LookupEventsResponse


def search(**fields):
    """Only the second of three pages comes from the older node."""
    new = {"events": (), "node": "new", "search_version": 3}
    pages = [new | {"next_token": "a"}, {"events": (), "node": "old", "next_token": "b"}, new]

    async def lookup_events(**_fields):
        return LookupEventsResponse(**pages.pop(0))

    return trio.run(
        search_trail, lambda _node: SimpleNamespace(lookup_events=lookup_events), LookupEventsRequest(**fields)
    )


@pytest.mark.parametrize(
    "fields", [{"resource": "user/a"}, {"writes_only": True}, {"group_by_caller": True}, {"custody_only": True}]
)
def test_an_ignored_field_is_an_error(fields):
    with pytest.raises(errors.UnsupportedOperationException, match="Node old runs an older release"):
        search(**fields)


@pytest.mark.parametrize(
    ("fields", "count"),
    [
        ({"key": "alias/a"}, 1),
        ({"principal": "user/a"}, 1),
        ({"principal": "user/a", "own_calls_only": True}, 0),
        ({"operation": "Decrypt", "hide_console_reads": True}, 0),
    ],
)
def test_a_filter_that_was_matched_literally_is_an_omission(fields, count):
    assert len(search(**fields).omissions) == count


@pytest.mark.parametrize(
    ("principal", "sent"),
    [
        ("assumed-role/api/*", "role/api"),
        ("arn:aws:sts::111122223333:assumed-role/api/*", "arn:aws:sts::111122223333:role/api"),
        ("assumed-role/api/pod", "assumed-role/api/pod"),
        ("web-identity/repo:assumed-role/api/*", "web-identity/repo:assumed-role/api/*"),
    ],
)
async def test_all_sessions_of_a_role_are_asked_for_in_a_form_that_every_release_knows(principal, sent):
    async def lookup_events(**fields):
        return LookupEventsResponse(events=(), notes=(fields["principal"],), search_version=3)

    client = SimpleNamespace(lookup_events=lookup_events)
    assert (await search_trail(lambda _node: client, LookupEventsRequest(principal=principal))).last.notes == (sent,)
