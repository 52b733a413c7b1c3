"""This HSM node's connections to the cluster's other members.

Each member keeps one to every other, tells news there at once, and asks every few seconds what it may have missed. So a
change reaches all members that run, whatever was lost on the way.

A member that starts serves once another one has told it everything, and all others have had their chance. If nobody
answers, it waits: it could accept a user that was locked, or use a key that was deleted. If the others are lost for
good, the officer removes them, and it serves alone.
"""

from collections.abc import Collection, Sequence
from typing import Final, TypeVar

import structlog
import trio
from msgspec.structs import replace

from keycluster.cluster.environment import Entropy, Network, TlsIdentity
from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.hsm import HSM_LINK_VERSION, Done, HsmCode, HsmMessage, HsmRefusal, HsmRequest, Spread
from keycluster.cluster.wire.hsm_facts import Fact
from keycluster.cluster.wire.hsm_officer import (
    MATERIALS_MAX,
    EncryptionsShared,
    Facts,
    Introduce,
    ReadFacts,
    ShareEncryptions,
    TakeFacts,
    Taken,
)
from keycluster.node.hsm.fact_store import LocalKeyState
from keycluster.node.hsm.replicated_state import ReplicatedState
from keycluster.node.hsm_link import HsmLink, HsmMember, LinkLost, connected

ASK_AGAIN_S: Final = 5.0
LACKING_AGAIN_S: Final = 60.0
"""If the token couldn't take all keys. Each attempt may be as slow as making one."""
ANSWER_S_MAX: Final = 5.0
"""For news. A member that takes longer is taken for hung, and nobody waits for it until it answers again."""
DIAL_AGAIN_FIRST_S: Final = 0.05
DIAL_AGAIN_LONGEST_S: Final = 2.0
OUTDATED_TEXT: Final = "the cluster has revoked certificates, which a member of release 0.2.0 would accept: upgrade it"

M = TypeVar("M", bound=HsmMessage)

log = structlog.get_logger(__name__)


class PeerConnections:
    """The connections, kept by `run`."""

    def __init__(
        self, sharing: ReplicatedState, *, network: Network, identity: TlsIdentity, tenant_ca: bytes, entropy: Entropy
    ) -> None:
        self._sharing = sharing
        self._network = network
        self._identity = identity
        self._tenant_ca = tenant_ca
        self._jitter = entropy.jitter()
        self._links: dict[NodeId, HsmLink] = {}
        self._dial_now: dict[NodeId, trio.Event] = {}
        self._tried: set[NodeId] = set()
        self._heard: set[NodeId] = set()
        self._lacking: dict[NodeId, str] = {}
        """Why the token hasn't got all keys that another member has."""
        self.has_caught_up = False

    @property
    def reached(self) -> set[NodeId]:
        return set(self._links)

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Keeps a connection to every other member, until cancelled."""
        task_status.started()
        kept: dict[HsmMember, trio.CancelScope] = {}
        async with trio.open_nursery() as nursery:
            while True:
                changed = self._sharing.members_changed
                wanted = [] if self._sharing.is_removed else list(self._sharing.others().values())
                for member in [member for member in kept if member not in wanted]:
                    kept.pop(member).cancel()
                for member in [member for member in wanted if member not in kept]:
                    kept[member] = trio.CancelScope()
                    nursery.start_soon(self._keep, member, kept[member])
                self._judge()
                await changed.wait()

    def _judge(self) -> None:
        others = self._sharing.others().keys()
        if not others or (others & self._heard and others <= self._tried):
            self.has_caught_up = True

    @property
    def lacking(self) -> str:
        """Why other members may have keys that this one's token hasn't. Empty if they haven't."""
        others = self._sharing.others() if self._lacking else {}
        return next((reason for node, reason in self._lacking.items() if node in others), "")

    def note_lacking(self, node: NodeId, reason: str) -> None:
        """The token couldn't take a key. It is asked for again when this member's facts are read next."""
        self._lacking[node] = reason

    def has_dialled(self, node: NodeId) -> None:
        """This member has just connected to us, so it is up: dials it without waiting."""
        if node in self._dial_now:
            self._dial_now[node].set()

    # What others are told and asked.

    async def tell(self, facts: Sequence[Fact], *, only: Collection[NodeId] | None = None) -> set[NodeId]:
        """Sends the records to the other members, or `only` to some. Returns those that have them on disk."""
        told = await self.ask(TakeFacts(tuple(facts)), Taken, only=only)
        return {node for node, taken in told.items() if not taken.refused}

    async def spread(self, fact: Fact) -> Spread:
        """Tells the others of a change that all have to know. The answer names those that don't know it yet."""
        return Spread(tuple(sorted(self._sharing.others().keys() - await self.tell([fact]))))

    async def ask(
        self, request: HsmRequest, answer: type[M], *, only: Collection[NodeId] | None = None
    ) -> dict[NodeId, M]:
        """Asks all that are reached, at the same time. Leaves out those that don't answer."""
        answers: dict[NodeId, M] = {}

        async def ask_one(node: NodeId, link: HsmLink) -> None:
            try:
                answers[node] = await link.ask(request, answer, deadline=trio.current_time() + ANSWER_S_MAX)
            except LinkLost as error:
                link.lose(str(error))
            except HsmRefusal as refusal:
                log.warning("another member refuses", member=node, asked=type(request).__name__, reason=str(refusal))

        async with trio.open_nursery() as nursery:
            for node, link in list(self._links.items()):
                if only is None or node in only:
                    nursery.start_soon(ask_one, node, link)
        return answers

    # One connection.

    async def _keep(self, member: HsmMember, scope: trio.CancelScope) -> None:
        pause = DIAL_AGAIN_FIRST_S
        with scope:
            while True:
                try:
                    async with connected(
                        member, network=self._network, identity=self._identity, tenant_ca=self._tenant_ca
                    ) as link:
                        pause = DIAL_AGAIN_FIRST_S
                        await self._use(member.node, link)
                except (LinkLost, HsmRefusal) as error:
                    log.debug("no connection to another member", member=member.node, reason=str(error))
                self._tried.add(member.node)
                self._judge()
                dial_now = self._dial_now[member.node] = trio.Event()
                with trio.move_on_after(pause * (0.5 + self._jitter.random())):
                    await dial_now.wait()
                pause = min(pause * 2, DIAL_AGAIN_LONGEST_S)

    async def _use(self, node: NodeId, link: HsmLink) -> None:
        """Learns what the other one knows, again and again. Raises `LinkLost` or `HsmRefusal`."""
        own, _ = self._sharing.members()[self._sharing.me.node]
        try:
            await link.ask(Introduce(own), Done)
        except HsmRefusal as refusal:  # If this member was removed, it reads that next.
            is_outdated = refusal.code is HsmCode.INVALID  # Link version 1 doesn't know the request.
            if is_outdated and self._sharing.store.has_revocations:
                raise HsmRefusal(HsmCode.NOT_ALLOWED, OUTDATED_TEXT) from None
        try:
            while True:
                await self._catch_up(node, link)
                await self._get_encryptions(link)  # Each time: an older key may arrive late, through a third member.
                self._links[node] = link
                self._heard.add(node)
                self._tried.add(node)
                self._judge()
                with trio.move_on_after(LACKING_AGAIN_S if node in self._lacking else ASK_AGAIN_S):
                    await link.lost.wait()
        finally:
            if self._links.get(node) is link:
                del self._links[node]

    async def _catch_up(self, node: NodeId, link: HsmLink) -> None:
        """Learns all that the other one knows. What the token can't take now is asked for again later."""
        after, lacking = self._sharing.store.places.get(node, 0), ""
        while True:
            answer = await link.ask(ReadFacts(after, link_version=HSM_LINK_VERSION), Facts)
            with trio.CancelScope(shield=True):  # This connection ends if one of the facts is that the member has left.
                learnt = await self._sharing.learn([*answer.members, *answer.facts])
            if node in (others := self._sharing.others()):
                await self._sharing.note_copies(answer.facts, others[node].az)
                await self._sharing.release(answer.facts)
            if learnt.postponed and not lacking:
                lacking = learnt.postponed[0]
                log.warning("the token can't take a key that another member has", member=node, reason=lacking)
            if answer.last == after:
                break
            after = answer.last
            if not lacking:
                await self._sharing.note_place(node, after)
        self._lacking.pop(node, None)
        if lacking:
            self._lacking[node] = lacking

    async def _get_encryptions(self, link: HsmLink) -> None:
        """Asks for a part of what the other member may encrypt with older keys. Who joins must be able to go on
        alone."""
        missing = self._sharing.without_encryptions()
        for start in range(0, len(missing), MATERIALS_MAX):
            materials = tuple(missing[start : start + MATERIALS_MAX])
            answer = await link.ask(ShareEncryptions(materials), EncryptionsShared)
            shared = dict(zip(materials, answer.counts, strict=True))

            def add(material: bytes, state: LocalKeyState, shared: dict[bytes, int] = shared) -> LocalKeyState:
                return replace(state, left=state.left + shared[material])

            await self._sharing.change_keys(materials, add)
