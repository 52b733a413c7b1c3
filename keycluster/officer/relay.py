"""Relays users, revocations and deletions through the officer's client during a partition between HSM nodes.

A command runs at one node only. The client then copies the resulting signed records to the nodes across the partition.
So all nodes get the same outcome, and the command needs M-of-N approval only once. A node accepts relayed records only
if a current cluster member signed them (`RelayAccessRecords`).
"""

from collections.abc import Sequence

import trio

from keycluster.cluster.wire.hsm_facts import Fact
from keycluster.cluster.wire.hsm_officer import (
    FACTS_BYTES_MAX,
    FACTS_MAX,
    Facts,
    ReadAccessRecords,
    RelayAccessRecords,
    Taken,
)
from keycluster.node.common.hsm_protocol.facts import is_news
from keycluster.node.common.hsm_protocol.link_client import HsmLink
from keycluster.officer.member_records import PAGE_S_MAX, MemberRecords


async def read_access_records(link: HsmLink) -> list[Fact]:
    """Fetches an HSM node's records of users, credentials, shared keys, revocations and deletions.

    Raises `LinkLost` or `HsmRefusal`.
    """
    records: list[Fact] = []
    place = 0
    while True:
        page = await link.ask(ReadAccessRecords(place), Facts, deadline=trio.current_time() + PAGE_S_MAX)
        if page.last == place:
            return records
        records += page.facts
        place = page.last


async def relay(link: HsmLink, records: Sequence[Fact]) -> bool:
    """Sends an HSM node the `records` that it lacks. Returns whether the node now has all `records` on disk."""
    known = MemberRecords(await read_access_records(link))
    pages: list[list[Fact]] = []
    size = 0
    # Not `known.lacks`: without the keys, it would take every session key's tombstone for a forgotten one.
    for record in (each for each in records if is_news(each, known.get)):
        size += len(record.content)
        if not pages or len(pages[-1]) == FACTS_MAX or size > FACTS_BYTES_MAX:
            pages.append([])
            size = len(record.content)
        pages[-1].append(record)
    refused: list[str] = []
    for page in pages:
        taken = await link.ask(RelayAccessRecords(tuple(page)), Taken, deadline=trio.current_time() + PAGE_S_MAX)
        refused += taken.refused
    return not refused
