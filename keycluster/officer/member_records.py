"""Holds and compares the replicated records (keys, users, members) that the officer reads from HSM nodes."""

from collections import Counter
from collections.abc import Iterable
from typing import Final

import trio

from keycluster.cluster.wire.hsm_facts import Fact, FactKind
from keycluster.cluster.wire.hsm_officer import Facts, ReadFacts
from keycluster.node.common.hsm_protocol.facts import (
    MEMBER_CERTIFICATE,
    MEMBER_REPORT,
    RecordId,
    is_kmip_object,
    is_news,
    is_restriction,
    is_session_tombstone,
    merge,
)
from keycluster.node.common.hsm_protocol.link_client import HsmLink

PAGE_S_MAX: Final = 60.0
"""Timeout for fetching one page of records. The connection may be slow."""
_NOUNS: Final = {
    FactKind.MEMBER: "member records",
    FactKind.USER: "user records",
    FactKind.KEY: "keys",
    FactKind.KEY_DELETED: "key deletions",
    FactKind.OBJECT: "certificate records",
    FactKind.REVOCATION: "revocations",
    FactKind.CRYPTO_USER: "crypto users",
    FactKind.APPLICATION_OBJECT: "application keys and certificates",
    FactKind.OBJECT_ATTRIBUTES: "labels",
    FactKind.KEY_SHARE: "key shares",
    FactKind.OBJECT_DELETED: "application key deletions",
    FactKind.RECOVERY_KEY: "recovery keys",
    FactKind.QUORUM: "quorum settings",
    FactKind.VERSION_3: "version records",
    FactKind.USER_OPTION: "options of crypto users",
    FactKind.ROTATION: "rotations",
    FactKind.MASKING_GENERATION: "rotations",
    FactKind.ROTATION_ATTEMPT: "rotations",
    FactKind.DEVICE_KEY: "device keys",
}


class MemberRecords:
    """A copy of one HSM node's replicated records (keys, users, members), or the merged records of several nodes."""

    def __init__(self, records: Iterable[Fact] = ()) -> None:
        self.facts: dict[RecordId, Fact] = {}
        self._place = 0
        merge(self.facts, records)

    async def read(self, link: HsmLink, *, without_objects: bool = False) -> None:
        """Fetches the records that the member has stored since the last call. Raises `LinkLost` or `HsmRefusal`."""
        while True:
            deadline = trio.current_time() + PAGE_S_MAX
            page = await link.ask(ReadFacts(self._place, without_objects), Facts, deadline=deadline)
            merge(self.facts, (*page.members, *page.facts))
            if page.last == self._place:
                return
            self._place = page.last

    def get(self, kind: FactKind, name: bytes) -> Fact | None:
        return self.facts.get((kind, name))

    def lacks(self, record: Fact) -> bool:
        """Whether `record` is missing from this set of records. A newer version or a tombstone counts as present.

        The result is always false for the records in which an HSM node publishes its own protocol version or
        certificate. Those matter only while that node exists, so they don't have to be copied before it is removed.
        """
        if record.kind is FactKind.OBJECT and record.name.startswith((MEMBER_REPORT, MEMBER_CERTIFICATE)):
            return False  # These are of use only while their own member exists.
        if is_session_tombstone(record) and self.get(FactKind.APPLICATION_OBJECT, record.name) is None:
            return False  # The member may have forgotten it (`session_tombstones.py`).
        return is_news(record, self.get)


def summary(records: Iterable[Fact]) -> str:
    """Counts records by kind, as in `KMIP objects: 96, keys: 1`."""
    counts = Counter(map(_noun, records))
    return ", ".join(f"{noun}: {count:,}" for noun, count in counts.most_common())


def _noun(record: Fact) -> str:
    if is_restriction(record):
        return "restrictions"
    return "KMIP objects" if is_kmip_object(record) else _NOUNS[record.kind]
