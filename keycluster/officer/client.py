"""The client with which the officer manages a running HSM cluster.

It runs on any machine that has the tenant directory.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import trio
from msgspec.structs import asdict

from keycluster.cluster.crypto.approvals import ApprovalFailed
from keycluster.cluster.environment import Environment
from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.approvals import ApprovalRequest, Challenge, Quorum
from keycluster.cluster.wire.hsm import Done, HsmCode, HsmRefusal, HsmRequest, Spread
from keycluster.cluster.wire.hsm_applications import DeleteCryptoUser, DeleteObject
from keycluster.cluster.wire.hsm_custody import Custody, ReadCustody, SubmitApprovals
from keycluster.cluster.wire.hsm_facts import FACT_VERSION_MAX, OFFICER, Fact, FactKind, MemberFact, SuspensionFact
from keycluster.cluster.wire.hsm_officer import (
    FACTS_MAX,
    ChangeMember,
    DescribeKeys,
    Facts,
    HsmStatus,
    KeyDescribed,
    KeysDescribed,
    ReadFacts,
    ReadStatus,
)
from keycluster.cluster.wire.hsm_rotation import ReadRotation, RotationState
from keycluster.node.common.hsm_protocol.facts import (
    RecordRefused,
    check_record,
    content_of,
    is_session_tombstone,
    is_suspension,
    supersedes,
    without_session_keys,
)
from keycluster.node.common.hsm_protocol.link_client import HsmLink, HsmMember, LinkLost, connected
from keycluster.node.common.identity.pki import public_key_of
from keycluster.node.hsm.custody.quorum_record import stored_quorum
from keycluster.node.hsm.state.durability import is_durable
from keycluster.node.hsm.state.masking_keys import TRANSFER_S_MAX
from keycluster.node.hsm.state.retired_cas import MISSED_ROTATION, RETIRED_OFFICER, ZEROISED
from keycluster.node.hsm.tenant import Tenant, new_client
from keycluster.officer.deletions import check_deletable
from keycluster.officer.link import OfficerHooks, OfficerLink, request_challenge
from keycluster.officer.member_records import MemberRecords, summary
from keycluster.officer.relay import read_access_records, relay
from keycluster.officer.suspension import compare_suspended

STATUS_S_MAX: Final = 5.0
PATIENCE_S: Final = 20.0
"""Time without replication progress after which removing a member fails. Members poll each other every 5 s, with a
timeout of 10 s."""
POLL_S: Final = 0.25
UPDATE_S_MAX: Final = 120.0
"""Timeout for an update, which may delete thousands of keys from a token."""
EXPIRY_DIFFERENCE_S_MAX: Final = 30
REMOVAL_LEAP: Final = 1 << 20
"""Amount by which a removal raises the version of a member's record. It is large so that the removal also supersedes
address changes that the officer hasn't seen."""


class OfficerFailed(Exception):
    """An administrative operation on an HSM cluster failed. The message is one line for the officer."""


@dataclass(frozen=True, slots=True)
class Responses[T]:
    """The results of sending the same request to every node of an HSM cluster."""

    received: dict[NodeId, T]
    missing: dict[NodeId, str]
    """The members that didn't respond, each with the reason."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of an officer's update: which HSM nodes missed the update, and whether enough AZs stored it.

    An update is never rolled back. Even if too few AZs stored it, it stays in effect on the nodes that received it.
    """

    missing: tuple[NodeId, ...] = ()
    is_durable: bool = True
    refusals: Mapping[NodeId, str] = field(default_factory=dict)
    """The missing members that refused the update after others had run it, each with the reason."""


class Officer:
    """The client with which the officer manages an HSM cluster."""

    def __init__(
        self,
        tenant: Tenant,
        members: Sequence[HsmMember],
        *,
        environment: Environment,
        hooks: OfficerHooks | None = None,
        unconfirmed: Sequence[HsmMember] = (),
    ) -> None:
        self.hooks = hooks or OfficerHooks()
        self.members = tuple(members)
        self.unconfirmed = {member.node: member for member in unconfirmed}
        """The removed members that aren't known to have destroyed their keys. They may still be serving."""
        self.changed: set[NodeId] = set()
        """The members whose membership records this client has changed itself, and not merely learnt of."""
        self._checked: set[HsmMember] = set()
        """The members whose release a connection has checked."""
        self._environment = environment
        self.use_tenant(tenant)

    def use_tenant(self, tenant: Tenant) -> None:
        """Makes this client authenticate with the CA in `tenant`, such as the cluster's new CA after a rotation."""
        self.tenant = tenant
        self.member_records: dict[NodeId, Fact] = {}
        """The newest record of each member, removed ones included, as of `learn_members`."""
        self._identity = new_client(
            tenant, OFFICER, entropy=self._environment.entropy, now=self._environment.clock.wall()
        )

    @asynccontextmanager
    async def link(self, member: HsmMember) -> AsyncIterator[OfficerLink]:
        """Connects to an HSM node as the officer. Raises `LinkLost`.

        If a request needs M-of-N approval, the returned connection collects the approvals automatically.
        """
        new_link = partial(OfficerLink, cluster_id=self.tenant.cluster_id, hooks=self.hooks)
        network, ca = self._environment.network, self.tenant.chain.cas
        async with connected(member, network=network, identity=self._identity, tenant_ca=ca, new_link=new_link) as link:
            assert isinstance(link, OfficerLink)
            link.is_release_checked = member in self._checked
            yield link
            if link.is_release_checked:
                self._checked.add(member)

    @asynccontextmanager
    async def any_link(self, *, besides: str = "") -> AsyncIterator[OfficerLink]:
        """Connects to a responding HSM node, preferring a healthy one with the newest release that reaches its peers.

        Raises `OfficerFailed`.
        """
        statuses = await self.ask_each(read_status, [member for member in self.members if member.node != besides])
        reached = [member for member in self.members if member.node in statuses.received]
        if not reached:
            raise _no_member_responds(statuses.missing)
        async with self.link(min(reached, key=lambda member: _rank(statuses.received[member.node]))) as link:
            yield link

    async def update(self, request: HsmRequest) -> Outcome:
        """Runs a request that changes users, credentials or keys, and replicates the update to all reachable nodes.

        Raises `HsmRefusal`, `OfficerFailed`, `ApprovalFailed` or `LinkLost`.
        """
        statuses = await self.ask_living(read_status)
        reached = [member for member in self.members if member.node in statuses.received]
        if any(not unreached_by(status).isdisjoint(statuses.received) for status in statuses.received.values()):
            await self._relay(reached, reached)  # Otherwise the request could run against an outdated user.
        reached.sort(key=lambda member: _rank(statuses.received[member.node]))
        runners = reached[:1]
        if isinstance(request, DeleteObject | DeleteCryptoUser):  # Keys aren't relayed, so each side must run these.
            runners += [member for member in reached if member.node in unreached_by(statuses.received[reached[0].node])]
            if len(runners) > 1:
                for runner in runners:
                    async with self.link(runner) as link:
                        check_deletable(request, await _read_records(link))
                await self.have_approved(dict.fromkeys(runners, request))
        told: set[NodeId] | None = None
        refusals: dict[NodeId, HsmRefusal] = {}
        for runner in runners:
            try:
                holders = await self._run_and_relay(request, runner, statuses.received[runner.node], reached)
                told = holders if told is None else told & holders
            except HsmRefusal as refusal:
                if told is None and refusal.code is not HsmCode.KEY_NOT_FOUND:
                    raise
                refusals[runner.node] = refusal
        if told is None:
            raise refusals[runners[0].node]
        reasons = {
            node: str(refusal) for node, refusal in refusals.items() if refusal.code is not HsmCode.KEY_NOT_FOUND
        }
        azs = {member.node: member.az for member in self.members}
        missing = tuple(sorted(azs.keys() - (told - reasons.keys())))
        return Outcome(missing, is_durable(azs, missing=missing), reasons)

    async def _run_and_relay(
        self, request: HsmRequest, runner: HsmMember, status: HsmStatus, reached: Sequence[HsmMember]
    ) -> set[NodeId]:
        """Runs an update at the HSM node `runner`, and forwards the result to the nodes that `runner` couldn't reach.

        `reached` lists the nodes that this client can reach. Returns the nodes that now have the update.
        """
        async with self.link(runner) as link:
            spread = await link.ask(request, Spread, deadline=trio.current_time() + UPDATE_S_MAX)
        # A member that missed a join doesn't list the new member as missing.
        told = {each.node for each in status.members if not each.is_removed} - {*spread.missing}
        return told | await self._relay([runner], [member for member in reached if member.node not in told])

    async def _relay(self, sources: Sequence[HsmMember], targets: Sequence[HsmMember]) -> set[NodeId]:
        """Copies access-control records, such as users and credentials, from the HSM nodes `sources` to `targets`.

        Sources that don't respond are skipped. Returns the targets that now have all the copied records.
        """
        read = (await self.ask_each(read_access_records, sources if targets else ())).received
        if not read:
            return set()
        records = list(MemberRecords(record for each in read.values() for record in each).facts.values())
        results = await self.ask_each(lambda link: relay(link, records), targets)
        return {node for node, has_all in results.received.items() if has_all}

    async def ask_each[T](
        self, ask: Callable[[HsmLink], Awaitable[T]], members: Sequence[HsmMember] | None = None
    ) -> Responses[T]:
        """Calls `ask` concurrently with a connection to each of `members` (by default all), and collects the results.

        It doesn't prompt for M-of-N approvals. If the requests need them, call `have_approved` first.
        """
        responses: dict[NodeId, T] = {}
        missing: dict[NodeId, str] = {}

        async def ask_one(member: HsmMember) -> None:
            try:
                async with self.link(member) as link:
                    link.collects_approvals = False
                    responses[member.node] = await ask(link)
            except (LinkLost, HsmRefusal) as error:
                missing[member.node] = str(error)

        async with trio.open_nursery() as nursery:
            for member in self.members if members is None else members:
                nursery.start_soon(ask_one, member)
        return Responses(dict(sorted(responses.items())), dict(sorted(missing.items())))

    async def ask_living[T](self, ask: Callable[[HsmLink], Awaitable[T]]) -> Responses[T]:
        """Refreshes the list of HSM nodes, and calls `ask` with a connection to each node that responds.

        Raises `OfficerFailed` if no node responds.
        """
        silent = await self.learn_members()
        responses = await self.ask_each(ask, [member for member in self.members if member.node not in silent])
        missing = dict(sorted((silent | responses.missing).items()))
        if not responses.received:
            raise _no_member_responds(missing)
        return Responses(responses.received, missing)

    async def have_approved(
        self,
        requests: Mapping[HsmMember, HsmRequest],
        *,
        untrusted: HsmMember | None = None,
        quorum: Quorum | None = None,
    ) -> None:
        """Collects and submits M-of-N approvals for a command that sends one request to each of several HSM nodes.

        Each node that requires approval issues a challenge, and the officers sign all challenges together. Unreachable
        nodes are skipped. Raises `ApprovalFailed`.

        `untrusted` names a node that may be compromised, and so must not be able to block the command. That node is
        skipped unless its challenge states the expected M-of-N setting, `quorum`, or agrees with another node's
        challenge.
        """
        challenges: dict[HsmMember, Challenge] = {}

        async def fetch(member: HsmMember) -> None:
            with suppress(LinkLost, HsmRefusal):
                async with self.link(member) as link:
                    if (challenge := await request_challenge(link, requests[member])) is not None:
                        challenges[member] = challenge

        async with trio.open_nursery() as nursery:
            for member in requests:
                nursery.start_soon(fetch, member)
        if untrusted is not None and (own := challenges.pop(untrusted, None)) is not None:
            alike = (each for each in challenges.values() if each.quorums == own.quorums)
            # The challenge is plausible if it has the expected M-of-N setting, or if another node's challenge has the
            # same setting and roughly the same expiry.
            if own.quorums == (quorum,) or any(
                abs(each.expires_s - own.expires_s) <= EXPIRY_DIFFERENCE_S_MAX for each in alike
            ):
                challenges[untrusted] = own
        if not challenges:
            return
        signed = ApprovalRequest(self.tenant.cluster_id, tuple(challenges[m] for m in requests if m in challenges))
        approvals = tuple(await self.hooks.collect_approvals(signed))
        for member, challenge in challenges.items():
            try:
                async with self.link(member) as link:
                    await link.ask(SubmitApprovals(challenge.nonce, signed, approvals), Done)
            except HsmRefusal as refusal:
                if member != untrusted:
                    raise ApprovalFailed(f"{refusal}; nothing was changed") from None
            except LinkLost:
                continue  # The command itself reports the member as missing.

    async def statuses(self) -> dict[NodeId, HsmStatus | str]:
        """Returns each member's status, or the reason why it didn't respond."""
        responses = await self.ask_each(read_status)
        return {m.node: responses.received.get(m.node) or responses.missing[m.node] for m in self.members}

    async def records(self) -> tuple[MemberRecords, dict[NodeId, str]]:
        """Fetches and merges the replicated records of all HSM nodes, leaving out KMIP objects.

        Returns the merged records and the nodes that didn't respond. Raises `OfficerFailed` if no node responds.
        """
        responses = await self.ask_living(_read_records)
        records = (record for replica in responses.received.values() for record in replica.facts.values())
        return MemberRecords(records), responses.missing

    async def keys(self, link: HsmLink) -> list[KeyDescribed]:
        """Lists all keys on a member."""
        keys: list[KeyDescribed] = []
        while True:
            page = await link.ask(DescribeKeys(keys[-1].key if keys else b""), KeysDescribed)
            keys += page.keys
            if len(page.keys) < FACTS_MAX:
                return keys

    async def learn_members(self) -> dict[NodeId, str]:
        """Refreshes this client's list of HSM nodes. All nodes are asked, because a single node's list may be stale.

        Returns the nodes that didn't respond, each with the reason. Raises `OfficerFailed` if no node responded.
        """
        asked: set[HsmMember] = set()
        responded: set[NodeId] = set()
        silent: dict[NodeId, str] = {}
        while new := [member for member in self.members if member not in asked]:
            asked.update(new)
            responses = await self.ask_each(_member_records, new)
            responded.update(responses.received)
            silent |= responses.missing
            self.note_members([record for records in responses.received.values() for record in records])
        if not responded:
            raise _no_member_responds(silent)
        return {member.node: silent[member.node] for member in self.members if member.node not in responded}

    def note_members(self, records: Sequence[Fact]) -> None:
        """Updates this client's list of HSM nodes from membership records.

        A record is ignored unless it is signed by the officer and supersedes the one already known.
        """
        keys = {OFFICER: public_key_of(self.tenant.ca)}
        for record in records:
            node = NodeId(record.name.decode(errors="replace"))
            if record.kind is FactKind.MEMBER and supersedes(record, self.member_records.get(node)):
                with suppress(RecordRefused):
                    check_record(record, cluster_id=self.tenant.cluster_id, key_of=keys.get)
                    self.member_records[node] = record
        unrecorded = [member for member in self.members if member.node not in self.member_records]
        living = [*living_members(list(self.member_records.values())), *unrecorded]
        if self.tenant.proposed is not None:  # That rotation may have retired this CA, and others may have its key.
            listed = {member.node: member for member in self.members if member.node not in self.changed}
            living = list(({member.node: member for member in living} | listed).values())
        # After `zeroise` all members are removed. Keep the last list, so that `status` can still show them.
        before, self.members = self.members, tuple(sorted(living, key=lambda member: member.node)) or self.members
        current = {member.node for member in self.members}
        self.unconfirmed |= {member.node: member for member in before if member.node not in current}

    # Removal.

    async def check_unconfirmed(self) -> Responses[HsmStatus]:
        """Checks whether removed HSM nodes have destroyed their keys. Nodes that confirmed this earlier are skipped.

        For each node that may still have keys, returns the node's status or the reason why the node didn't respond.
        """
        responses = await self.ask_each(read_status, list(self.unconfirmed.values()))
        for node, status in list(responses.received.items()):
            if knows_own_removal(status) and not status.is_suspended and not status.token_trouble:
                del responses.received[node]
                self._note_confirmed(node)
        for node in [node for node, reason in responses.missing.items() if ZEROISED in reason]:
            del responses.missing[node]
            self._note_confirmed(node)
        return responses

    async def remove(
        self,
        node: NodeId,
        *,
        force: bool = False,
        suspends_if_silent: bool = False,
        distrusts: bool = False,
        keeps_keys: bool = False,
        patience_s: float = PATIENCE_S,
        progress: Callable[[str], None] = lambda _: None,
        report: Callable[[str], None] = lambda _: None,
    ) -> Spread:
        """Permanently removes the HSM node `node` from the cluster. Raises `OfficerFailed` or `LinkLost`.

        The node is told to destroy its keys once the other responding members have copies. If it is unreachable, that
        can't be checked, so it is *suspended*: it leaves the cluster but keeps its keys. Call this again when the node
        is back, to check for copies and have it destroy its keys.

        - `force`: have the keys destroyed without checking for copies.
        - `suspends_if_silent`: suspend an unreachable node even with `force`.
        - `keeps_keys`: first copy from a suspended node any keys that the cluster lacks.
        - `report`: gets a line for each key or update that a suspended node has and the cluster lacks.
        - `distrusts`: if the node is already removed, treat it as compromised, and only resend its removal.
        """
        silent = await self.learn_members()
        removed = next((member for member in self.members if member.node == node), None)
        if removed is None:
            if (record := self.member_records.get(node)) is None:
                return await self._remove_unlisted(node, silent, force=force)
            if is_suspension(record) and not distrusts:
                return await self._end_suspension(record, silent, force=force, keeps_keys=keeps_keys, report=report)
            # The node is already removed, but may not know it. If a distrusted node demands approvals, it gets them
            # only under the cluster's current M-of-N setting.
            return await self._repeat_removal(_member_in(record), record, silent, distrusts=distrusts)

        if len(self.members) == 1:
            raise OfficerFailed(f"{node} is the last member: `keycluster hsm zeroise` destroys the cluster's keys")
        survivors = [member for member in self.members if member.node != node and member.node not in silent]
        if not survivors:
            raise _no_member_responds({other: reason for other, reason in silent.items() if other != node})
        # A member with another CA counts as silent, but is running. Its keys can be compared once the CAs agree.
        if not force and RETIRED_OFFICER in silent.get(node, ""):
            raise OfficerFailed(
                f"{node} is running with a newer CA: nothing was removed. Run `keycluster hsm rotate` again, or give "
                "--force to lose whatever only it has"
            )
        if not force and MISSED_ROTATION in silent.get(node, ""):
            raise OfficerFailed(
                f"{node} is running, but hasn't learnt of the last rotation: nothing was removed. Run `keycluster hsm "
                "rotate --resume`, or give --force to lose whatever only it has"
            )

        is_compared = not force and (node not in silent or await self._comes_back(removed, survivors, patience_s))
        if is_compared:
            await self._until_copied(removed, survivors, patience_s, progress)
        # Rule H4: only a comparison or `force` lets a member erase. Otherwise:
        #   1. A and B store a key while C is down, and then lose power.
        #   2. C starts, and serves only once the officer has removed them.
        #   3. A and B return intact, and erase the only copies.
        suspends = (suspends_if_silent and node in silent) if force else not is_compared
        record = self._removal(removed, suspends=suspends)
        return await self._send_removal(removed, record, silent)

    async def _end_suspension(
        self,
        record: Fact,
        silent: Mapping[NodeId, str],
        *,
        force: bool,
        keeps_keys: bool,
        report: Callable[[str], None],
    ) -> Spread:
        """Tells a suspended HSM node to erase its keys. Such a node was removed while unreachable, and kept its keys.

        Raises `OfficerFailed` instead if any of those keys is missing from a responding member of the cluster. `force`
        skips that check.
        """
        member = _member_in(record)
        if not force:
            spread = await self._repeat_removal(member, record, silent, distrusts=False)  # It may still be serving.
            status = (await self.ask_each(read_status, [member])).received.get(member.node)
            if status is None or not status.is_suspended:
                await self.check_unconfirmed()  # It may have erased its keys by itself.
                return spread
            survivors = [each for each in self.members if each.node not in silent]
            if obstacle := await compare_suspended(self.link, member, survivors, keeps_keys=keeps_keys, report=report):
                raise OfficerFailed(f"{member.node} is suspended, and nothing was erased: {obstacle}")
        return await self._send_removal(member, self._removal(member), silent)

    async def _repeat_removal(
        self, member: HsmMember, record: Fact, silent: Mapping[NodeId, str], *, distrusts: bool
    ) -> Spread:
        spread = await self._send_removal(member, record, silent)
        if member.node in spread.missing:  # The others needed no approval this time, but it may.
            quorum = stored_quorum((await self.records())[0].get) if distrusts else None
            await self.have_approved(
                {member: ChangeMember(record)}, untrusted=member if distrusts else None, quorum=quorum
            )
            if await self._tell_removed(member, record):
                return Spread(tuple(node for node in spread.missing if node != member.node))
        return spread

    async def unlisted_member(self, node: NodeId) -> HsmMember | None:
        """Returns the HSM node `node` if a CA rotation has accidentally dropped it from the cluster, or else None.

        Such a node joined under the old CA, but is missing from the member list that the new CA signed.
        """
        states = await self.ask_each(read_rotation, self.members if self.tenant.rotations else ())
        members = (_member_in(record) for state in states.received.values() for record in state.unlisted)
        return next((member for member in members if member.node == node), None)

    async def _remove_unlisted(self, node: NodeId, silent: Mapping[NodeId, str], *, force: bool) -> Spread:
        if (member := await self.unlisted_member(node)) is None:
            raise OfficerFailed(f"{node} is not a member")
        if not force:
            raise OfficerFailed(
                f"a rotation has left {node} out: nothing was removed. Stop it and run `keycluster hsm join` for it "
                "again, or give --force to lose whatever only it has"
            )
        return await self._send_removal(member, self._removal(member), silent)

    async def _send_removal(self, removed: HsmMember, record: Fact, silent: Mapping[NodeId, str]) -> Spread:
        """Sends the record that removes the HSM node `removed` to the remaining members, and then to that node itself.

        Remaining members in `silent`, which didn't respond earlier, are skipped. The result lists the nodes that
        haven't acknowledged the removal.
        """
        responding = [member for member in dict.fromkeys((*self.members, removed)) if member.node not in silent]
        survivors = [member for member in responding if member.node != removed.node]
        await self.have_approved(dict.fromkeys(responding, ChangeMember(record)), untrusted=removed)
        told = await self.ask_each(lambda link: link.ask(ChangeMember(record), Spread), survivors)
        if not told.received:
            raise _no_member_responds(told.missing)
        self.changed.add(removed.node)
        self.note_members([record])
        missing = set.intersection(*(set(spread.missing) for spread in told.received.values())) - told.received.keys()
        if not await self._tell_removed(removed, record):
            missing.add(removed.node)
        return Spread(tuple(sorted(missing)))

    async def zeroise(self) -> dict[NodeId, bool]:
        """Destroys all keys in the cluster. Returns for each member whether it confirmed that."""
        silent = await self.learn_members()
        suspended = [_member_in(record) for record in self.member_records.values() if is_suspension(record)]
        silent |= (await self.ask_each(read_status, suspended)).missing
        suspended = [each for each in suspended if each.node in self.unconfirmed or each.node not in silent]
        removals = {member: self._removal(member) for member in (*self.members, *suspended)}
        await self.have_approved({m: ChangeMember(record) for m, record in removals.items() if m.node not in silent})
        return {member.node: await self._tell_removed(member, record) for member, record in removals.items()}

    async def _comes_back(self, removed: HsmMember, survivors: Sequence[HsmMember], patience_s: float) -> bool:
        """Gives an unresponsive HSM node, `removed`, a last chance to respond before it is removed from the cluster.

        Returns True if it responds, and False if the other nodes (`survivors`) can't reach it either.

        Raises `OfficerFailed` if, after `patience_s`, a survivor reaches the node but this client doesn't. The node is
        then still running, but this client can't check that its data has been copied to the survivors.
        """
        until = trio.current_time() + patience_s
        while True:
            statuses = (await self.ask_each(read_status, survivors)).received
            peers = [
                node
                for node, status in statuses.items()
                if any(member.node == removed.node and member.is_reached for member in status.members)
            ]
            if not peers:
                return False
            own = await self.ask_each(read_status, [removed])
            if own.received:
                return True
            if trio.current_time() >= until:
                raise OfficerFailed(
                    f"{removed.node} is still connected to {', '.join(peers)}, but its records can't be compared from "
                    f"here ({own.missing[removed.node]}): nothing was removed"
                )
            await trio.sleep(POLL_S)

    async def _until_copied(
        self, removed: HsmMember, survivors: Sequence[HsmMember], patience_s: float, progress: Callable[[str], None]
    ) -> None:
        """Waits until the remaining HSM nodes (`survivors`) have all records of `removed`, which is about to leave.

        Raises `OfficerFailed` if a survivor makes no progress. Reading the records of `removed` once is enough: a key
        or object created later is acknowledged only after a second node has stored it.
        """
        source, reading = MemberRecords(), removed
        try:
            progress(f"reading the records of {removed.node}")
            async with self.link(removed) as link:
                await source.read(link)
                if self.tenant.rotations and (await read_rotation(link)).set_aside:
                    raise OfficerFailed(
                        f"{removed.node} has set aside updates that no other member has: nothing was removed. See "
                        "`keycluster hsm rotate --resume`"
                    )
            for reading in survivors:
                progress(f"checking that {reading.node} has all {len(source.facts):,} of them")
                async with self.link(reading) as link:
                    lacking = await lacking_after_wait(link, list(source.facts.values()), patience_s)
                    if not lacking:
                        await _until_budgeted(link, patience_s)
                if lacking:
                    raise OfficerFailed(
                        f"{removed.node} has records that {reading.node} lacks ({summary(lacking)}): nothing was "
                        f"removed. Try again when {reading.node} has caught up"
                    )
        except (LinkLost, HsmRefusal) as error:
            raise OfficerFailed(f"the records of {reading.node} can't be read ({error}): nothing was removed") from None

    def _removal(self, member: HsmMember, *, suspends: bool = False) -> Fact:
        """Signs and returns the record that removes an HSM node from the cluster.

        The record tells the node to destroy its keys, unless `suspends` is set.
        """
        # There is no membership record if the officer knows the node only from local files.
        known = self.member_records.get(member.node)
        token = "" if known is None else content_of(known, MemberFact).token
        removed = MemberFact(member.az, member.address, member.identity_key, token, is_removed=True)
        if suspends:
            removed = SuspensionFact(**asdict(removed), is_suspended=True)
        version = removal_version(0 if known is None else known.version)
        return self.tenant.signer.say(FactKind.MEMBER, member.node.encode(), removed, version=version)

    async def _tell_removed(self, member: HsmMember, record: Fact) -> bool:
        """Tells an HSM node that it was removed from the cluster, and returns whether the node has complied.

        To comply, the node destroys its keys or, if `record` only suspends it, stops serving and keeps them.
        """
        try:
            async with self.link(member) as link:
                link.collects_approvals = False
                await link.ask(ChangeMember(record), Spread)
        except (LinkLost, HsmRefusal) as error:
            if ZEROISED not in str(error):
                return False
        if not is_suspension(record):
            self._note_confirmed(member.node)
        return True

    def _note_confirmed(self, node: NodeId) -> None:
        """Notes that a removed HSM node has destroyed its keys, so that this client can stop tracking it.

        Does nothing if the node is still in `self.members`, or if an unfinished CA rotation could add it back.
        """
        # An interrupted CA rotation may yet install an older member list, which could bring the node back.
        if self.tenant.proposed is None and all(member.node != node for member in self.members):
            self.unconfirmed.pop(node, None)


def removal_version(version: int) -> int:
    """Returns the version number for a record that removes an HSM node. `version` is that of the node's current record.

    The removal must win over the current record, so the result is normally higher than `version`. If `version` is
    already the highest allowed number, it is returned unchanged. That is enough, because a removal wins a tie.
    """
    return min(version + REMOVAL_LEAP, FACT_VERSION_MAX)


async def read_status(link: HsmLink) -> HsmStatus:
    return await link.ask(ReadStatus(), HsmStatus, deadline=trio.current_time() + STATUS_S_MAX)


async def read_rotation(link: HsmLink) -> RotationState:
    return await link.ask(ReadRotation(), RotationState, deadline=trio.current_time() + TRANSFER_S_MAX)


def unreached_by(status: HsmStatus) -> set[NodeId]:
    """Returns the cluster members to which the HSM node that reported `status` has no connection."""
    return {member.node for member in status.members if not member.is_removed and not member.is_reached}


async def _read_records(link: HsmLink) -> MemberRecords:
    replica = MemberRecords()
    await replica.read(link, without_objects=True)
    return replica


def knows_own_removal(status: HsmStatus) -> bool:
    return any(each.node == status.node and each.is_removed for each in status.members)


def _rank(status: HsmStatus) -> tuple[bool, bool, int, int]:
    """Returns the sort key for choosing the HSM node at which to run a command. The best node sorts first."""
    reached = sum(each.is_reached for each in status.members)
    return knows_own_removal(status), bool(status.trouble), -status.link_version, -reached


async def custody_records(link: HsmLink) -> tuple[Fact, ...]:
    """Fetches a member's records of the backup recovery key, the M-of-N approval setting and the last backup."""
    return (await link.ask(ReadCustody(), Custody)).records


async def _member_records(link: HsmLink) -> tuple[Fact, ...]:
    return (await link.ask(ReadFacts(2**63 - 1), Facts)).members


async def lacking_after_wait(link: HsmLink, records: Sequence[Fact], patience_s: float) -> Sequence[Fact]:
    """Waits for the HSM node behind `link` to receive these replicated records, and returns those that it still lacks.

    It gives up once `patience_s` seconds pass without progress.
    """
    # A session key may have been destroyed and forgotten since `records` were read, and would then never arrive.
    records = [*without_session_keys(records), *filter(is_session_tombstone, records)]
    replica, until = MemberRecords(), None
    while True:
        await replica.read(link)
        left = [record for record in records if replica.lacks(record)]
        if until is None or len(left) < len(records):
            records, until = left, trio.current_time() + patience_s
        if not records or trio.current_time() >= until:
            return records
        await trio.sleep(POLL_S)


async def _until_budgeted(link: HsmLink, patience_s: float) -> None:
    """Waits up to `patience_s` until the HSM node behind `link` has a quota of encryptions for every key.

    AES-GCM limits the encryptions per key, and the nodes divide that limit among themselves. A newly joined node gets
    its quota from its peers. Call this before removing one of those peers, because a removed peer's quota is lost.
    """
    until = trio.current_time() + patience_s
    while (await read_status(link)).unbudgeted and trio.current_time() < until:  # noqa: ASYNC110
        await trio.sleep(POLL_S)


def _no_member_responds(reasons: Mapping[NodeId, str]) -> OfficerFailed:
    troubles = "; ".join(f"{node}: {reason}" for node, reason in reasons.items())
    return OfficerFailed(f"no member responds ({troubles or 'none is known'})")


def living_members(records: Sequence[Fact]) -> list[HsmMember]:
    return [_member_in(record) for record in records if not content_of(record, MemberFact).is_removed]


def _member_in(record: Fact) -> HsmMember:
    member = content_of(record, MemberFact)
    return HsmMember(NodeId(record.name.decode()), member.az, member.address, member.identity_key)
