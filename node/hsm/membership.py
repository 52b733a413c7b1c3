"""Handlers for requests about the cluster itself: status, membership and replication."""

from collections.abc import Callable
from contextlib import nullcontext
from typing import Final

from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.hsm import (
    HSM_LINK_VERSION,
    Content,
    Done,
    HsmCode,
    HsmMessage,
    HsmRefusal,
    HsmRole,
    Spread,
    check_link_version,
)
from keycluster.cluster.wire.hsm_facts import (
    MEMBERS_EVER_MAX,
    MEMBERS_MAX,
    Fact,
    FactKind,
    MemberFact,
)
from keycluster.cluster.wire.hsm_officer import (
    CATCHING_UP,
    FACTS_BYTES_MAX,
    FACTS_MAX,
    MEMBER_RECORDS_MAX,
    ConfirmCopies,
    Facts,
    Health,
    HsmStatus,
    LogPart,
    Members,
    MemberStatus,
    ReadAccessRecords,
    ReadFacts,
    ReadLog,
    ReadMembers,
    RelayAccessRecords,
    TakeFacts,
    Taken,
    UserStatus,
)
from keycluster.node.common.hsm_protocol.facts import (
    ACCESS_KINDS,
    content_of,
    is_kmip_object,
    is_news,
    is_restriction,
    is_suspension,
    without_key,
)
from keycluster.node.common.storage.store_upkeep import StoreUpkeep
from keycluster.node.hsm.client_session import ClientSession
from keycluster.node.hsm.state.certificates import RECORD_PREFIX
from keycluster.node.hsm.state.counts import ObjectCounts
from keycluster.node.hsm.state.durability import require_durable
from keycluster.node.hsm.state.expiries import ClientExpiries
from keycluster.node.hsm.state.log import HsmLog
from keycluster.node.hsm.state.log_retention import LogRetention
from keycluster.node.hsm.state.peer_connections import PeerConnections
from keycluster.node.hsm.state.replicated_state import UNFINISHED_TEXT, MemberIdentity, ReplicatedState
from keycluster.node.hsm.state.retired_cas import check_issuer
from keycluster.node.hsm.state.rotation_attempts import RotationAttempts
from keycluster.node.hsm.state.set_aside import SET_ASIDE_TEXT, undecided_updates
from keycluster.node.hsm.token.interface import Token

LACKS_MASKING_KEYS: Final = "it lacks the masking keys of the last rotation: run `keycluster hsm rotate --resume`"
FACT_OVERHEAD_BYTES: Final = 512
"""Size charged for each record in a page, in addition to its content."""


class MembershipCommands:
    """Handles status, membership and replication requests. All methods may raise `HsmRefusal` or `TokenError`."""

    def __init__(
        self,
        sharing: ReplicatedState,
        others: PeerConnections,
        attempts: RotationAttempts,
        *,
        token: Token,
        log: HsmLog,
        retention: LogRetention,
        upkeep: StoreUpkeep,
    ) -> None:
        self._upkeep = upkeep
        self.me: MemberIdentity = sharing.me
        self.counts = ObjectCounts(sharing)
        self.expiries = ClientExpiries(sharing)
        self.key_files_on_data_disk: Callable[[], tuple[str, ...]] = tuple
        """The process that has unsealed the node replaces this."""
        self.cursors: dict[NodeId, int] = {}
        """The place up to which each other member has stored this one's records, as of its latest poll."""
        self._sharing = sharing
        self._others = others
        self._attempts = attempts
        self._token = token
        self._log = log
        self._retention = retention

    @property
    def is_removed(self) -> bool:
        return self._sharing.is_removed

    @property
    def is_suspended(self) -> bool:
        return self._sharing.is_suspended

    def trouble(self) -> str:
        """Returns the reason why this member isn't serving, or "" if it is."""
        if self.is_suspended:
            return "the officer has removed this member, which keeps its keys until `keycluster hsm remove` is repeated"
        if self.is_removed:
            return "the officer has removed this member, and its keys are destroyed"
        if not self._others.has_caught_up:
            if self._others.responding:
                return CATCHING_UP
            silent = "no other member has responded since startup: start one, or remove those that are lost"
            return self._others.outdated or silent
        if self._others.is_cut_off:
            return (
                f"cut off from other members for more than {self._others.cut_off_s:,.0f} s (cut_off_seconds): "
                "reconnect them, or remove those that are lost"
            )
        return ""

    async def public_trouble(self) -> str:
        """Returns the reason why this HSM node isn't fully working, or "". The message is safe to show to anybody.

        Errors from the token or the audit log are replaced by fixed messages, because the originals may contain file
        paths.
        """
        if trouble := self.trouble():
            return trouble
        if (await self._token.status()).trouble:
            return "the token is failing"
        if self._sharing.held_generation < self._token.masking_generation:  # It can neither create nor get new keys.
            return LACKS_MASKING_KEYS
        if not self._sharing.may_create_keys:
            return UNFINISHED_TEXT
        return "the log can't be written" if self._log.trouble else ""

    def rotation_trouble(self) -> str:
        """Returns the reason why this member hasn't finished the last rotation of the cluster's CA, or "" if it has."""
        generation = self._sharing.chain.generation
        if self._token.masking_generation < generation:
            return UNFINISHED_TEXT
        if self._sharing.held_generation < generation:
            return LACKS_MASKING_KEYS
        return SET_ASIDE_TEXT if undecided_updates(self._sharing) else ""

    def check_issuer(self, certificate: bytes, *, now_s: int) -> None:
        check_issuer(certificate, self._sharing, now_s=now_s)

    def require_durable(self, spread: Spread) -> None:
        require_durable(self._sharing.azs(), missing=spread.missing)

    def knows(self, public_key: bytes) -> bool:
        """Whether this is the identity key of a current or removed member."""
        return any(member.identity_key == public_key for _, member in self._sharing.members().values())

    def greet(self, public_key: bytes) -> None:
        """Notes that a member has connected, so that this node dials it back without delay."""
        for node, member in self._sharing.others().items():
            if member.identity_key == public_key:
                self._others.has_dialled(node)

    def is_living(self, public_key: bytes) -> bool:
        return self._living_member(public_key) is not None

    def _living_member(self, public_key: bytes) -> NodeId | None:
        return next((node for node, each in self._sharing.others().items() if each.identity_key == public_key), None)

    # Requests from the officer.

    async def status(self, users: tuple[UserStatus, ...], *, now: int) -> HsmStatus:
        expiries_s = await self.expiries.earliest(users)
        token, reached = await self._token.status(), self._others.reached | {self.me.node}
        states = self._sharing.store.keys.values()
        return HsmStatus(
            cluster_id=self.me.cluster_id,
            node=self.me.node,
            az=self.me.az,
            trouble=self.trouble() or self._log.trouble or self._others.lacking or self.rotation_trouble(),
            token_kind=token.kind,
            token_label=token.label,
            token_model=token.model,
            token_serial=token.serial,
            token_trouble=token.trouble,
            keys=len(self._sharing.keys),
            scarce=sum(state.used > state.left for state in states),
            members=tuple(
                MemberStatus(
                    node,
                    m.az,
                    m.address,
                    m.identity_key,
                    fact.version,
                    m.is_removed,
                    not m.is_removed and node in reached,
                    0.0 if m.is_removed else self._others.unpolled_s(node),
                )
                for node, (fact, m) in self._sharing.members().items()
            ),
            users=users,
            client_expiries_s=expiries_s,
            log_entries=self._log.entries,
            log_head=self._log.head,
            link_version=HSM_LINK_VERSION,
            unbudgeted=len(self._sharing.without_encryptions()),
            counts=self.counts.current(),
            coordinators=self._attempts.coordinators(),
            store_verified=self._upkeep.verified_at,
            store_warning=self._upkeep.warning() or "",
            is_suspended=self.is_suspended,
            time=now,
            key_files_on_data_disk=self.key_files_on_data_disk(),
            log_warning=self._retention.warning(),
        )

    async def change(self, fact: Fact) -> Spread:
        """Adds, updates or removes an HSM node: stores and replicates its officer-signed membership record."""
        if fact.kind is not FactKind.MEMBER:
            raise HsmRefusal(HsmCode.INVALID, "this is not a member record")
        is_new = NodeId(fact.name.decode(errors="replace")) not in self._sharing.members()
        if is_admission := is_new and not content_of(fact, MemberFact).is_removed:
            self._check_limits()
        others = self._sharing.others()  # Read before the change, which may remove one of them.
        async with self._attempts.admitting() if is_admission else nullcontext():
            learnt = await self._sharing.learn([fact])
        if learnt.refused:
            raise HsmRefusal(HsmCode.INVALID, learnt.refused[0])
        told = await self._others.tell([fact])
        if content_of(fact, MemberFact).is_removed and not self.is_removed:
            await self._attempts.note_removal()
        return Spread(tuple(sorted({*others, *self._sharing.others()} - told - {fact.name.decode()})))

    def _check_limits(self) -> None:
        members = [member for _, member in self._sharing.members().values()]
        if sum(not member.is_removed for member in members) >= MEMBERS_MAX:
            raise HsmRefusal(HsmCode.INVALID, f"a cluster has at most {MEMBERS_MAX} members: remove one first")
        if len(members) >= MEMBERS_EVER_MAX:
            raise HsmRefusal(HsmCode.INVALID, f"the cluster has had {MEMBERS_EVER_MAX:,} members and can admit no more")

    async def wrap_masking_key(self, node: NodeId) -> HsmMessage:
        """Exports the cluster's masking key, encrypted for the joining HSM node `node`.

        Raises `HsmRefusal` if `node` isn't waiting to join, or if this node must first catch up with its existing peers
        after a restart.
        """
        # A restarted member begins to serve once it has caught up from any one peer. After a join, that peer could be
        # the new, empty node, and this member would serve without the updates that it missed while down. If `node` is
        # the only peer, there is no other member to catch up from.
        if not self._others.has_caught_up and self._sharing.others().keys() != {node}:
            raise HsmRefusal(HsmCode.NOT_READY, self.trouble())
        known = self._sharing.members().get(node)
        if known is None or known[1].is_removed or not known[1].transport_key:
            raise HsmRefusal(HsmCode.INVALID, f"{node!r} is not a new member awaiting the masking key")
        return Content(await self._token.wrap_masking_key(known[1].transport_key))

    async def read_log(self, request: ReadLog) -> LogPart:
        return LogPart(*await self._log.read(request.file, request.offset))

    async def read_access_records(self, request: ReadAccessRecords) -> Facts:
        return Facts((), *self._page(request.after, _is_access_record))

    async def take_relayed(self, request: RelayAccessRecords) -> Taken:
        """Stores records of users and revocations that the officer's client has copied from another HSM node.

        Only records signed by a current cluster member are accepted. A removed node's signature proves nothing, because
        anybody with that node's disk could use its signing key.
        """
        members = self._sharing.azs()
        allowed = [fact for fact in request.facts if _is_access_record(fact) and fact.origin in members]
        learnt = await self._sharing.learn(allowed)
        others = ["only a current member's access records can be relayed"] * (len(request.facts) - len(allowed))
        return Taken((*others, *learnt.refused, *learnt.postponed), HSM_LINK_VERSION)

    # Requests from other members.

    async def introduce(self, public_key: bytes, record: Fact) -> Done:
        """Stores the officer-signed membership record that a connecting member presents about itself.

        This lets a new member prove its membership to a node that was down during the join. That node would normally
        hear of the join from its other peers, but those peers may all be lost.
        """
        if record.kind is not FactKind.MEMBER or content_of(record, MemberFact).identity_key != public_key:
            raise HsmRefusal(HsmCode.NOT_ALLOWED, "this is not the caller's own record")
        learnt = await self._sharing.learn([record])
        if learnt.refused:
            raise HsmRefusal(HsmCode.NOT_ALLOWED, learnt.refused[0])
        return Done()

    async def read_facts(self, client: ClientSession, request: ReadFacts) -> Facts:
        members = tuple(fact for fact, _ in self._sharing.members().values())
        chain, is_member, public_key = self._sharing.chain, client.role is not HsmRole.OFFICER, client.public_key
        rotations, caller = chain.after(request.ca_id) if is_member else (), self._living_member(public_key)
        if is_member:  # Even a removed one: an older release may take its suspension for an order to erase its keys.
            check_link_version(client.name, request.link_version)
        if is_member and caller is None:
            return Facts(members, (), request.after, chain.id, rotations)  # So that it learns of its removal.
        is_trusted = caller is not None and self._sharing.trusts(caller, request.ca_id)  # Rule H3.
        if caller is not None and request.ca_id == chain.id:  # With another id, it only compares the records.
            self.cursors[caller] = request.after
        store, my_az = self._sharing.store, self.me.az
        in_other_az = any(m.identity_key == public_key and m.az != my_az for m in self._sharing.others().values())

        def is_wanted(fact: Fact) -> bool:
            is_left_out = request.without_objects and is_kmip_object(fact)
            return not is_left_out and (in_other_az or not store.is_withheld(fact))

        facts, last = self._page(request.after, is_wanted)
        shown = facts if is_member else tuple(map(without_key, facts))
        return Facts(members, shown, last, chain.id, rotations, is_trusted)

    def _page(self, after: int, is_wanted: Callable[[Fact], bool]) -> tuple[tuple[Fact, ...], int]:
        """Returns one page of this HSM node's replicated records, filtered by `is_wanted`, and a cursor.

        Pass the cursor as `after` to get the next page.
        """
        facts: list[Fact] = []
        last, size = after, 0
        for place, fact in self._sharing.store.after(after):
            if is_wanted(fact):
                size += len(fact.content) + FACT_OVERHEAD_BYTES
                if size > FACTS_BYTES_MAX or len(facts) >= FACTS_MAX:
                    break
                facts.append(fact)
            last = place
        return tuple(facts), last

    async def take_facts(self, public_key: bytes, request: TakeFacts) -> Taken:
        await self._others.until_ca(request.ca_id)
        if (sender := self._living_member(public_key)) is None:  # The rotation has removed it.
            raise HsmRefusal(HsmCode.NOT_ALLOWED, "the member was removed")
        learnt = await self._sharing.learn(request.facts, sender=(sender, request.ca_id))
        if learnt.postponed and request.facts:
            self._others.note_lacking(NodeId(request.facts[0].origin), learnt.postponed[0])
        return Taken((*learnt.refused, *learnt.postponed), HSM_LINK_VERSION)

    async def confirm_copies(self, public_key: bytes, request: ConfirmCopies) -> Done:
        members = self._sharing.members().values()
        if not any(member.identity_key == public_key and is_suspension(record) for record, member in members):
            raise HsmRefusal(HsmCode.NOT_ALLOWED, "the member isn't suspended")
        if any(is_news(fact, self._sharing.store.get) for fact in request.facts):
            raise HsmRefusal(HsmCode.TOO_FEW_COPIES, "this member lacks some of the records")
        return Done()

    # Requests from a region.

    async def health(self) -> Health:
        unreached = self._sharing.others().keys() - self._others.responding
        return Health(await self.public_trouble(), tuple(sorted(unreached)), self.counts.current())

    async def read_members(self, request: ReadMembers) -> Members:
        members = self._sharing.members().items()
        records = [fact for node, (fact, member) in members if not member.is_removed or node in request.known]
        return Members(tuple(records[:MEMBER_RECORDS_MAX]), self._sharing.chain.successor(request.anchor_id))


def _is_access_record(fact: Fact) -> bool:
    is_certificate = fact.kind is FactKind.OBJECT and fact.name.startswith(RECORD_PREFIX)
    return fact.kind in ACCESS_KINDS or is_certificate or is_restriction(fact)
