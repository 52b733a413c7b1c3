"""Runs a node's paged search on a directory."""

import time

from keycluster.cluster.wire.trail import LookupEventsRequest
from keycluster.node.audit.lookup_messages import Search
from keycluster.node.audit_tools.lookup.account_files import AccountFiles
from keycluster.node.audit_tools.lookup.link_index import LinkIndexes
from keycluster.node.audit_tools.lookup.pages import Caches, search_page
from keycluster.node.audit_tools.lookup.summaries import Summaries
from keycluster.node.audit_tools.reading.events import decode_events
from keycluster.node.audit_tools.reading.files import list_files
from tests.support.node.audit_tools.reading.delivered import ACCOUNT


def all_pages(source, summaries, links=None, alias_key="", **fields):
    files, cursor = AccountFiles(source, "us-east-1", ACCOUNT), ""
    caches = Caches(summaries, links=links or LinkIndexes())
    for _ in range(1_000):
        search = Search(ACCOUNT, LookupEventsRequest(**fields), cursor, now=time.time(), alias_key=alias_key)
        page = search_page(files, caches, search, seconds=0)
        yield page.response
        if not (cursor := page.cursor):
            return
    raise AssertionError("the search doesn't end")


def summarised(source):
    summaries = Summaries()
    for file in list_files([source]):
        list(summaries.add(file, decode_events(file.read())))
    return summaries
