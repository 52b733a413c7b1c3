"""Runs a node's paged search on a directory."""

import time

from keycluster.cluster.wire.trail import LookupEventsRequest
from keycluster.node.kms.audit.lookup_messages import Completeness, Search
from keycluster.trail.lookup.link_index import LinkIndexes
from keycluster.trail.lookup.pages import STREAM_BYTES_MAX, Caches, search_page
from keycluster.trail.reading.account_files import AccountFiles
from tests.support.trail.reading.delivered import ACCOUNT
from tests.support.trail.summaries import summarise


def all_pages(
    source,
    links=None,
    alias_key="",
    *,
    own=ACCOUNT,
    changes_node=True,
    stream_bytes=STREAM_BYTES_MAX,
    gaps=(),
    **fields,
):
    """Searches as the account `own`. With `changes_node`, each page comes from a node that has only the cursor."""
    files, cursor = AccountFiles(source, "us-east-1", own), ""
    caches = Caches(links=links or LinkIndexes(), stream_bytes_max=stream_bytes)
    for _ in range(1_000):
        if changes_node:
            caches.streams.clear()
        search = Search(
            own,
            LookupEventsRequest(**fields),
            cursor,
            now=time.time(),
            alias_key=alias_key,
            completeness=Completeness(gaps=gaps),
        )
        page = search_page(files, caches, search, seconds=0)
        yield page.response
        if not (cursor := page.cursor):
            return
    raise AssertionError("the search doesn't end")


def both_ways(directory):
    """Summarises a trail, and returns the fields for a search without its summaries and for one with them."""
    summarise(directory)
    return {"no_summaries": True}, {}
