"""Keeps a client's list of HSM cluster members' addresses up to date, as the members join, move and leave."""

from collections.abc import Iterable, Sequence

from msgspec import msgpack

from keycluster.client.hsm.credentials import MemberAddress
from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.hsm_facts import Fact, MemberFact


class KnownMembers:
    """The addresses of an HSM cluster's members: those in the credentials file, and those that the cluster reports.

    If a member reports a new address, the member's address from the file is kept too. The address in the file may be
    the only one that works from this machine, for example if it is a proxy's. Updates aren't thread-safe, so the caller
    must serialise them.
    """

    def __init__(self, listed: Sequence[MemberAddress]) -> None:
        self.addresses = list(listed)
        """The members' addresses, in the order in which to try them.

        An update replaces the list, so it can be read without a lock.
        """
        self._listed = tuple(listed)
        self._records: dict[NodeId, tuple[int, MemberFact]] = {}

    def replace_listed(self, listed: Sequence[MemberAddress]) -> None:
        """Replaces all known addresses of members by those listed in a new credentials file.

        The addresses that the cluster has reported are forgotten too, because the new file may be for a cluster that
        was restored from a backup, with entirely new members.
        """
        self.addresses, self._listed, self._records = list(listed), tuple(listed), {}

    def learn(self, records: Iterable[Fact]) -> None:
        """Updates the members' addresses from the membership records that one member has sent.

        That member may be lagging, so a record is ignored unless its version is newer than the known one.
        """
        for record in records:
            node = NodeId(record.name.decode())
            if node not in self._records or record.version > self._records[node][0]:
                self._records[node] = record.version, msgpack.decode(record.content, type=MemberFact)
        recorded = [MemberAddress(node, fact.address, fact.identity_key) for node, (_, fact) in self._records.items()]
        removed = {node for node, (_, fact) in self._records.items() if fact.is_removed}
        current = [each for each in dict.fromkeys((*self._listed, *recorded)) if each.node not in removed]
        kept = [each for each in self.addresses if each in current]
        self.addresses = [*kept, *(each for each in current if each not in kept)] or self.addresses

    def prefer(self, member: MemberAddress) -> None:
        self.addresses = sorted(self.addresses, key=lambda each: each != member)

    def try_last(self, member: MemberAddress) -> None:
        self.addresses = sorted(self.addresses, key=lambda each: each == member)
