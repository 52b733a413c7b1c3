"""The follower's side of snapshot transfer: has the driver store the chunks in order, then install the snapshot.

While the driver installs a snapshot the log doesn't change: the member accepts no entries, hands out none to apply, and
doesn't campaign.
"""

from dataclasses import dataclass

from keycluster.cluster.marks import Mark
from keycluster.cluster.raft.messages import InstallSnapshot, SnapshotMeta, SnapshotOutcome, SnapshotReply
from keycluster.cluster.raft.ready import IncomingChunk
from keycluster.cluster.raft.state import CANDIDATE, LEADER, RaftState
from keycluster.cluster.types import NodeId, Term

_INSTALLED = Mark("a member catches up by a snapshot")
_REFUSED = Mark("a snapshot is refused", within=("core",))


@dataclass(slots=True)
class _Incoming:
    """The snapshot being received. All its chunks come from one transfer by one leader in one term."""

    sender: NodeId
    term: Term
    offer: int
    meta: SnapshotMeta
    size: int
    offset: int = 0  # Stored up to here.
    is_storing: bool = False  # The driver is storing a chunk.
    keeps_suffix: bool = False  # Later log entries stay after the installation (`RaftLog.install`).

    def is_of(self, sender: NodeId, message: InstallSnapshot) -> bool:
        return (self.sender, self.term, self.offer, self.meta, self.size) == (
            sender,
            message.term,
            message.offer,
            message.meta,
            message.size,
        )


class SnapshotReceiver:
    def __init__(self, member: RaftState) -> None:
        self._member = member
        self._incoming: _Incoming | None = None

    def on_chunk(self, sender: NodeId, message: InstallSnapshot) -> None:
        m = self._member
        incoming = self._incoming
        if self._is_needless(message.meta):
            self._reply(sender, message.offer, SnapshotOutcome.INSTALLED)
        elif incoming is not None and incoming.is_of(sender, message):
            self._take(incoming, message)
        elif not m.is_installing and (incoming is None or not incoming.is_storing):
            incoming = _Incoming(sender, message.term, message.offer, message.meta, message.size)
            self._incoming = incoming
            self._take(incoming, message)
        # Otherwise the driver is busy with another snapshot. The leader will send the chunk again.

    def _is_needless(self, meta: SnapshotMeta) -> bool:
        """Whether the log already has all of the snapshot. Committed and durable entries equal the leader's."""
        log = self._member.log
        return meta.index <= min(log.commit_index, log.stable_index)

    def _take(self, incoming: _Incoming, message: InstallSnapshot) -> None:
        if incoming.is_storing:
            return  # A repeated chunk. The reply follows when the chunk is stored.
        end = message.offset + len(message.data)
        if message.offset != incoming.offset or not message.data or end > incoming.size:
            self._answer(incoming, SnapshotOutcome.CONTINUE, incoming.offset)
            return
        incoming.is_storing = True
        self._member.outbox.snapshot_chunk = IncomingChunk(
            message.meta, message.size, message.offset, message.data, done=end == message.size
        )

    def chunk_stored(self, meta: SnapshotMeta, *, offset_next: int) -> None:
        m = self._member
        incoming = self._incoming
        if incoming is None or not incoming.is_storing or incoming.meta != meta:
            return
        incoming.is_storing = False
        incoming.offset = offset_next
        if m.role is CANDIDATE or m.role is LEADER:
            self._incoming = None  # An earlier leader's snapshot. A candidate or leader needs its log as it is.
        elif offset_next < incoming.size:
            self._answer(incoming, SnapshotOutcome.CONTINUE, offset_next)
        elif self._is_needless(meta):
            self._incoming = None
            self._answer(incoming, SnapshotOutcome.INSTALLED)
        else:
            incoming.keeps_suffix = m.log.has_entry(meta.index, meta.term)
            m.is_installing = True
            m.outbox.snapshot_install = meta

    def installed(self, meta: SnapshotMeta, version: int) -> None:
        m = self._member
        incoming = self._end(meta)
        if incoming is None:
            return
        _INSTALLED.hit()
        m.log.install(meta, keeps_suffix=incoming.keeps_suffix)
        m.memberships.reset(meta.index, meta.membership, keeps_suffix=incoming.keeps_suffix)
        m.leaders.reset(meta.index, meta.last_leader, keeps_suffix=incoming.keeps_suffix)
        m.versions.reset(meta.index, version, keeps_suffix=incoming.keeps_suffix)
        m.decisions.forget(meta.index)
        if not incoming.keeps_suffix:
            m.decisions.truncate(meta.index)
        self._answer(incoming, SnapshotOutcome.INSTALLED)

    def refused(self, meta: SnapshotMeta) -> None:
        incoming = self._end(meta)
        if incoming is not None:
            _REFUSED.hit()
            self._answer(incoming, SnapshotOutcome.REFUSED)

    def _end(self, meta: SnapshotMeta) -> _Incoming | None:
        incoming = self._incoming
        if not self._member.is_installing or incoming is None or incoming.meta != meta:
            return None
        self._member.is_installing = False
        self._incoming = None
        return incoming

    def _answer(self, incoming: _Incoming, outcome: SnapshotOutcome, offset: int = 0) -> None:
        """Replies to the leader, unless the term has changed since the transfer began.

        After a restart the same node may lead again and number its offers from 1 again. It would then mistake this
        reply for one about another snapshot, and count entries as replicated that this member doesn't have.
        """
        if incoming.term == self._member.term:
            self._reply(incoming.sender, incoming.offer, outcome, offset)

    def _reply(self, sender: NodeId, offer: int, outcome: SnapshotOutcome, offset: int = 0) -> None:
        m = self._member
        if m.leader == sender:
            m.outbox.send(sender, SnapshotReply(m.term, offer, outcome, offset))
