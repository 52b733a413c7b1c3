"""The officer's copy of the signed records that one member has, and comparisons between such copies."""

from collections import Counter
from collections.abc import Iterable
from typing import Final

import trio

from keycluster.cluster.wire.hsm import KEY_NAME_BYTES
from keycluster.cluster.wire.hsm_facts import Fact, FactKind
from keycluster.cluster.wire.hsm_officer import Facts, ReadFacts
from keycluster.node.hsm import member_reports
from keycluster.node.hsm.facts import FactId, is_kmip_object, merge, supersedes
from keycluster.node.hsm_link import HsmLink

PAGE_S_MAX: Final = 60.0
"""A member of link version 1 sends pages of 512 KiB, and the officer's connection may be slow."""
_NOUNS: Final = {
    FactKind.MEMBER: "member records",
    FactKind.USER: "user records",
    FactKind.KEY: "keys",
    FactKind.KEY_DELETED: "key deletions",
    FactKind.OBJECT: "certificate records",
    FactKind.REVOCATION: "revocations",
}


class MemberRecords:
    """The records of one member, or the newest of each that any of several members has."""

    def __init__(self, facts: Iterable[Fact] = ()) -> None:
        self.facts: dict[FactId, Fact] = {}
        self._place = 0
        merge(self.facts, facts)

    async def read(self, link: HsmLink, *, without_objects: bool = False) -> None:
        """Reads the records that the member has got since the last call. Raises `LinkLost` or `HsmRefusal`."""
        while True:
            deadline = trio.current_time() + PAGE_S_MAX
            page = await link.ask(ReadFacts(self._place, without_objects), Facts, deadline=deadline)
            merge(self.facts, (*page.members, *page.facts))
            if page.last == self._place:
                return
            self._place = page.last

    def get(self, kind: FactKind, name: bytes) -> Fact | None:
        return self.facts.get((kind, name))

    def lacks(self, fact: Fact) -> bool:
        """Whether something would be lost if `fact` were dropped and this replica kept."""
        if fact.kind is FactKind.OBJECT and fact.name.startswith(member_reports.PREFIX):
            return False  # Its member writes it again.
        if fact.kind is FactKind.KEY and self.get(FactKind.KEY_DELETED, fact.name[:KEY_NAME_BYTES]) is not None:
            return False
        return supersedes(fact, self.get(fact.kind, fact.name))


def summary(facts: Iterable[Fact]) -> str:
    """Counts records by their kinds, as in `KMIP objects: 96, keys: 1`."""
    counts = Counter("KMIP objects" if is_kmip_object(fact) else _NOUNS[fact.kind] for fact in facts)
    return ", ".join(f"{noun}: {count:,}" for noun, count in counts.most_common())
