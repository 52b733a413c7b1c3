"""The client side of `hsm rotate`, which replaces an HSM cluster's CA (docs/internals/decisions/hsm-rotation.md).

The functions raise `OfficerFailed`, `ApprovalFailed`, `HsmRefusal` or `LinkLost`.
"""

from collections.abc import Callable, Collection, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace
from typing import Final

import msgspec
import trio

from keycluster.cluster.crypto.approvals import ApprovalFailed, fingerprint
from keycluster.cluster.environment import Environment
from keycluster.cluster.types import SECOND, NodeId
from keycluster.cluster.wire.hsm import Done, HsmCode, HsmRefusal
from keycluster.cluster.wire.hsm_custody import RECORD_NAME, RecoveryKeyFact
from keycluster.cluster.wire.hsm_facts import Fact, FactKind, MemberFact, SuspensionFact
from keycluster.cluster.wire.hsm_officer import HsmStatus
from keycluster.cluster.wire.hsm_rotation import (
    CERTIFICATES_MAX,
    REGIONS_MAX,
    ROTATIONS_MAX,
    BeginRotation,
    ContinueRotation,
    RegionSession,
    Rotation,
    RotationState,
    SettleSetAsideKeys,
)
from keycluster.node.common.hsm_protocol.ca_chain import certificate_digest, rotation_name
from keycluster.node.common.hsm_protocol.facts import content_of, is_suspension
from keycluster.node.common.hsm_protocol.link_client import HsmMember, LinkLost
from keycluster.node.common.identity.pki import hosts_of, renew_authority
from keycluster.node.hsm.state.certificates import ClientCertificate, is_revoked, recorded_certificate
from keycluster.node.hsm.state.durability import absence_obstacle
from keycluster.node.hsm.state.expiries import effective_expiry_s
from keycluster.node.hsm.state.masking_keys import TRANSFER_S_MAX
from keycluster.node.hsm.state.set_aside import SET_ASIDE_TEXT
from keycluster.node.hsm.tenant import CA_PATH_LENGTH, ProposedRotation, Tenant, certify
from keycluster.officer.client import (
    PATIENCE_S,
    POLL_S,
    Officer,
    OfficerFailed,
    read_rotation,
    read_status,
    removal_version,
    unreached_by,
)

CODE_CHARS: Final = 16
BEGIN_S_MAX: Final = 60.0
SETTLE_S_MAX: Final = 600.0

Save = Callable[[Tenant], None]
"""Writes the tenant directory durably."""


@dataclass(frozen=True, slots=True)
class RotationPlan:
    """The HSM nodes, KMS regions and client certificates that will keep their access after a CA rotation.

    The officer must confirm this list before the rotation begins.
    """

    generation: int
    present: tuple[HsmMember, ...]
    """The members that take part in the rotation. The first of them begins it."""
    absent: tuple[HsmMember, ...]
    removed: tuple[HsmMember, ...]
    regions: tuple[RegionSession, ...]
    certificates: tuple[ClientCertificate, ...]
    set_aside: Mapping[NodeId, RotationState] = field(default_factory=dict)
    """The members to remove that still hold updates withdrawn after an earlier rotation.

    No other member has those keys.
    """

    @property
    def confirmation_code(self) -> str:
        """A digest of this CA rotation plan. A script passes the digest to `--confirm` to approve the plan.

        The digest stays the same when an HSM node stops or starts.
        """
        kept = sorted((each.node, each.az, each.address, each.identity_key) for each in (*self.present, *self.absent))
        regions = sorted(region.public_key for region in self.regions)
        certificates = [certificate.der for certificate in self.certificates]
        return fingerprint(msgspec.msgpack.encode((self.generation, kept, regions, certificates)))[:CODE_CHARS]


@dataclass(frozen=True, slots=True)
class RotationProgress:
    is_complete: bool
    """Whether all members that took part use the new masking keys, and any others that don't are in one AZ."""
    waiting: Mapping[NodeId, str]
    """The members that lack a part of the rotation, each with the reason."""
    set_aside: Mapping[NodeId, RotationState]
    """The members that have set aside updates made under the old CA, which await the officer's decision."""
    removed: tuple[NodeId, ...]
    """The members that took part, and have been removed since. They may have the new masking keys."""


async def plan_rotation(officer: Officer, *, remove: Collection[str], now_s: int) -> RotationPlan:
    """Plans a rotation of the HSM cluster's CA, by listing the members and clients that will keep their access.

    `remove` names the members to remove from the cluster, which must not get the new keys.
    """
    generation = officer.tenant.chain.generation + 1
    if generation > ROTATIONS_MAX:
        raise OfficerFailed(f"a cluster can be rotated at most {ROTATIONS_MAX} times")
    statuses = (await officer.ask_living(read_status)).received
    if unknown := sorted({*remove} - {member.node for member in officer.members} - officer.member_records.keys()):
        raise OfficerFailed(f"{unknown[0]} is not a member")

    remove = {*remove, *officer.unconfirmed}  # The members that respond may all have missed a removal.
    present, absent = _choose_participants(officer, statuses, remove)

    # The old CA's key may be stolen, so its certificates keep working only for the regions and clients listed here.
    # Every participant must respond, or a region that is logged in only there would lose its access.
    states = await officer.ask_each(read_rotation, present)
    if states.missing:
        raise OfficerFailed("; ".join(f"{node}: {reason}" for node, reason in states.missing.items()))
    regions = {region.public_key: region for state in states.received.values() for region in state.regions}
    if len(regions) > REGIONS_MAX:
        raise OfficerFailed(f"more than {REGIONS_MAX} regions are logged in")
    removed = tuple(member for member in officer.members if member.node in remove)
    certificates = await valid_certificates(officer, now_s=now_s)

    # The officer must know before confirming if a member to remove has keys set aside, which no other member has.
    set_aside = await read_set_aside(officer, removed)
    return RotationPlan(
        generation, tuple(present), tuple(absent), removed, tuple(regions.values()), certificates, set_aside
    )


def _choose_participants(
    officer: Officer, statuses: Mapping[NodeId, HsmStatus], remove: Collection[str]
) -> tuple[list[HsmMember], list[HsmMember]]:
    """Returns the remaining members that will take part in the rotation, coordinator first, and those that won't."""
    kept = [member for member in officer.members if member.node not in remove]
    # A member that has set updates aside has the current CA and masking keys. It only awaits the officer's decision.
    healthy = {node for node, status in statuses.items() if status.trouble in ("", SET_ASIDE_TEXT)}
    serving = [member for member in kept if member.node in healthy]
    if not serving and (unconfirmed := sorted(healthy & officer.unconfirmed.keys())):
        raise OfficerFailed(
            f"only {', '.join(unconfirmed)} is serving, and a rotation removes it, because you have removed it before: "
            "first add a member with `keycluster hsm join`"
        )
    if not serving:
        raise OfficerFailed("no member that would remain is serving: see `keycluster hsm status`")

    # A member that got an interrupted attempt must coordinate this one. Otherwise it could still accept the old
    # attempt, and the members would end up with different CAs. Among equals, take the best connected.
    asked = {each.member for each in officer.tenant.proposed.attempts} if officer.tenant.proposed else set()
    serving.sort(key=lambda member: (member.node not in asked, len(unreached_by(statuses[member.node]))))
    coordinator = serving[0].node

    # The coordinator runs a two-phase commit with all participants, so it must reach each of them.
    cut_off = unreached_by(statuses[coordinator])
    present = [member for member in serving if member.node not in cut_off]
    absent = [member for member in kept if member not in present]
    # Absent members will withdraw the updates that only they have (rule H3). If they spanned two AZs, those could
    # include acknowledged ones.
    if obstacle := absence_obstacle({member.node: member.az for member in absent}):
        if coordinator in asked and len(present) == 1 < len(serving):
            obstacle = (
                f"{coordinator} got the interrupted rotation, but is cut off from its peers: reconnect or remove it"
            )
        raise OfficerFailed(obstacle)
    _check_single_outcome(officer, asked - {coordinator}, absent)
    return present, absent


def _check_single_outcome(officer: Officer, asked: Set[NodeId], absent: Sequence[HsmMember]) -> None:
    """Raises `OfficerFailed` if a new CA rotation could conflict with an earlier, interrupted attempt.

    If both took effect, the HSM nodes would end up with different CAs.

    `asked` names the nodes that were sent the earlier attempt, apart from the node that will start the new rotation.
    `absent` has the members that won't take part in the new rotation.
    """
    # A node that was sent the earlier attempt may still accept it, and so must have been removed.
    if living := sorted(asked & {member.node for member in officer.members}):
        raise OfficerFailed(
            f"{living[0]} may still accept the interrupted rotation, so it must begin this one, or be removed first: "
            f"run `keycluster hsm remove {living[0]}`"
        )
    # Even a node that is now removed may have passed the earlier attempt on to an absent member.
    if asked and absent:
        raise OfficerFailed(
            f"{', '.join(member.node for member in absent)} may get the interrupted rotation from "
            f"{', '.join(sorted(asked))}, and so must take part in this one, or be removed first"
        )


async def read_set_aside(officer: Officer, members: Sequence[HsmMember]) -> dict[NodeId, RotationState]:
    """Finds the HSM nodes that have set aside updates after a CA rotation, and returns each one's rotation status.

    Nodes that don't respond are omitted.
    """
    states = await officer.ask_each(read_rotation, members if officer.tenant.rotations else ())
    return {node: state for node, state in states.received.items() if state.set_aside}


async def valid_certificates(officer: Officer, *, now_s: int) -> tuple[ClientCertificate, ...]:
    """Returns the client certificates known to the HSM cluster that are neither revoked nor expired, sorted by name."""
    (records, _), chain = await officer.records(), officer.tenant.chain

    def is_valid(certificate: ClientCertificate) -> bool:
        return now_s < effective_expiry_s(certificate.der, chain) and not is_revoked(certificate, records.get)

    recorded = filter(None, map(recorded_certificate, records.facts.values()))
    return tuple(sorted(filter(is_valid, recorded), key=lambda each: (each.name, each.serial)))


async def remove_members(officer: Officer, plan: RotationPlan, *, progress: Callable[[str], None]) -> None:
    """Removes from the cluster the HSM nodes in `plan.removed`. Call this before the CA rotation begins.

    The rotation itself would also remove them, but doing it first has two benefits. The nodes stop receiving new keys
    even if the rotation is delayed. And the removal is signed by the old CA, so even a node that never learns of the
    new CA accepts it.

    Otherwise a key that is created during the rotation could also get one of its two required copies on a node that
    is about to leave.
    """
    await officer.learn_members()
    _check_confirmed(officer, plan)
    for node in (await officer.check_unconfirmed()).received:
        try:
            await officer.remove(node, force=True, distrusts=True)
        except ApprovalFailed as error:  # It is removed already, and mustn't hold up the rotation.
            progress(f"{node} still has its keys: {error}")
    for member in plan.removed:
        await officer.remove(member.node, force=True, suspends_if_silent=True)
        progress(f"{member.node} is removed, whether or not the rotation succeeds")


def _check_confirmed(officer: Officer, plan: RotationPlan) -> None:
    if changed := [each.node for each in officer.members if each not in (*plan.present, *plan.absent, *plan.removed)]:
        raise OfficerFailed(
            f"the members have changed since they were confirmed ({', '.join(changed)}): nothing was rotated"
        )


async def begin_rotation(
    officer: Officer,
    plan: RotationPlan,
    *,
    renewal_s: int,
    new_recovery_key: Callable[[Tenant], RecoveryKeyFact],
    hand_out_shares: Callable[[], None],
    save: Save,
    environment: Environment,
) -> None:
    """Switches the HSM cluster to a new CA and a new recovery key.

    On success, `officer` uses the new CA too.
    """
    old, now = officer.tenant, environment.clock.wall()
    authority, link_certificate = renew_authority(
        old.authority, new_key=True, entropy=environment.entropy, now=now, path_length=CA_PATH_LENGTH
    )
    present, regions = tuple(each.node for each in plan.present), tuple(each.public_key for each in plan.regions)
    renew_by_s = now // SECOND + renewal_s if renewal_s else 0
    kept = plan.certificates if renewal_s else ()
    if len(kept) > CERTIFICATES_MAX:
        raise OfficerFailed(
            f"a rotation can keep at most {CERTIFICATES_MAX:,} client certificates valid, not {len(kept):,}: revoke "
            "unused ones, or give --renewal-days 0"
        )
    digests = b"".join(certificate_digest(each.der) for each in kept)
    rotation = Rotation(old.ca, authority.certificate, link_certificate, now, present, regions, renew_by_s, digests)
    record = old.signer.say(FactKind.ROTATION, rotation_name(plan.generation), rotation, version=plan.generation)
    new = old.rotated(record, authority.private_key)
    request = BeginRotation(
        record,
        _member_records(officer, plan, new),
        new.signer.say(FactKind.RECOVERY_KEY, RECORD_NAME, new_recovery_key(new), version=now // SECOND),
    )
    async with officer.link(plan.present[0]) as link:
        await link.have_approved(request)
        save(old)  # Hand out no shares unless the tenant directory can be written.
        hand_out_shares()  # First: a cluster must never have a recovery key that nobody can reconstruct.
        earlier = old.proposed.attempts if old.proposed else ()
        save(replace(old, proposed=ProposedRotation(record, authority.private_key, plan.present[0].node, earlier)))
        # Even a refusal leaves the proposal in place: the member may have failed only to log its success.
        await link.ask(request, Done, deadline=trio.current_time() + BEGIN_S_MAX)
    save(new)
    officer.use_tenant(new)
    officer.note_members(request.members)


def _member_records(officer: Officer, plan: RotationPlan, tenant: Tenant) -> tuple[Fact, ...]:
    """Returns all membership records, signed again by the new CA of a rotation.

    The members that `plan` excludes are marked as removed.
    """
    _check_confirmed(officer, plan)
    removed, records = {member.node for member in plan.removed}, []
    for node, record in sorted(officer.member_records.items()):
        old: MemberFact = content_of(record, SuspensionFact if is_suspension(record) else MemberFact)
        is_removed = old.is_removed or node in removed
        member = msgspec.structs.replace(old, transport_key=b"", is_removed=is_removed)
        version = removal_version(record.version) if is_removed and not old.is_removed else record.version
        records.append(tenant.signer.say(FactKind.MEMBER, record.name, member, version=version))
    return tuple(records)


async def settle_proposal(officer: Officer, *, save: Save, is_rotating: bool = True) -> bool:
    """Finds out whether an interrupted CA rotation took effect. If so, saves the new CA and makes `officer` use it.

    A rotation may have been attempted several times, each time with a different new CA and recovery key. Returns True
    only if an attempt other than the latest took effect. The caller must then warn the officer to keep the recovery key
    from that attempt.

    Raises `OfficerFailed` if the rotation has split the cluster, or if unreachable nodes leave the outcome unknown.
    Commands other than `hsm rotate` pass `is_rotating=False` to tolerate an unknown outcome.
    """
    tenant, proposed = officer.tenant, officer.tenant.proposed
    if proposed is None:
        return False
    candidates = [tenant.rotated(each.record, each.private_key) for each in reversed(proposed.attempts)]
    states = await officer.ask_each(read_rotation)
    obeyed = {state.ca for state in states.received.values()}
    is_unconfirmed = any(each.member not in states.received for each in proposed.attempts)
    if new := next((each for each in candidates if each.ca in obeyed), None):
        lagging = {node for node, state in states.received.items() if state.ca == tenant.ca}
        # Other commands keep using the old CA while any participant in the rotation still reports that CA.
        if not is_rotating and not lagging.isdisjoint(new.chain.rotations[-1].present):
            return False
        await _check_not_abandoned(
            officer, {node for node, state in states.received.items() if state.ca == new.ca}, states.missing
        )
        save(new)
        officer.use_tenant(new)
        return new is not candidates[0]
    if is_rotating and is_unconfirmed and states.missing:  # The member that was asked may have passed it on.
        silent = "; ".join(f"{node}: {reason}" for node, reason in states.missing.items())
        raise OfficerFailed(
            f"the interrupted rotation may have begun at members that don't respond ({silent}): start or remove them"
        )
    # The proposed CA stays in the tenant directory, because the rotation request may still be in transit.
    return False


async def _check_not_abandoned(officer: Officer, rotated: Set[NodeId], silent: Collection[NodeId]) -> None:
    """Raises `OfficerFailed` if an interrupted CA rotation has split the HSM cluster in two.

    The cluster is split if the nodes in `rotated` have the new CA, but some node reports that all of those nodes have
    been removed. Only the officer knows whether those removals are genuine, or were forged with the old CA's key.
    """
    for node, status in (await officer.ask_each(read_status)).received.items():
        if rotated <= {each.node for each in status.members if each.is_removed}:
            if silent:
                raise OfficerFailed(f"{', '.join(silent)} may have the interrupted rotation: start or remove them")
            raise OfficerFailed(
                f"only {', '.join(sorted(rotated))} got the interrupted rotation, and {node} has a later removal of "
                "them. If that was yours, from another copy of the tenant directory, use that copy. Otherwise the "
                f"retired CA has been used there: stop {node}, and run the command again"
            )


async def survivors_tenant(officer: Officer) -> tuple[Tenant, list[NodeId]]:
    """Returns the officer's credentials under an old CA, and the names of the HSM nodes that still use an old CA.

    This is for recovery when all nodes that took part in the last CA rotation are lost. The surviving nodes missed the
    rotation, and so reject the officer's current credentials.

    The caller must then start a new rotation. The survivors can't complete the one that they missed, because they would
    have to compare their records with a node that took part in it.
    """
    tenant, states = officer.tenant, (await officer.ask_each(read_rotation)).received
    if current := [node for node, state in states.items() if state.ca == tenant.ca]:
        raise OfficerFailed(
            f"{', '.join(current)} has the current CA: run `keycluster hsm rotate --resume` or, if it can't be "
            "reconnected, stop it permanently first"
        )
    obeyed = [ca for ca in tenant.chain.cas if any(state.ca == ca for state in states.values())]
    if not obeyed:
        raise OfficerFailed(
            "no member with a retired CA responds. If you have rotated the survivors, use their directory"
        )
    if (earlier := tenant.earlier(obeyed[-1])) is None:
        raise OfficerFailed("this tenant directory was restored from a backup, and lacks the key of that retired CA")
    return earlier, [node for node, state in states.items() if state.ca in obeyed]


async def continue_rotation(
    officer: Officer,
    *,
    environment: Environment,
    patience_s: float = PATIENCE_S,
    progress: Callable[[str], None] = lambda _: None,
) -> RotationProgress:
    """Completes the last CA rotation at every member that responds, and returns how far the rotation has got.

    Each member gets a certificate from the new CA, and the cluster's new masking keys.
    """
    await officer.learn_members()
    # The rotation installed a list of members that was signed before it began, and so has undone any later removal.
    # Repeat those first, or the removed members would get the new masking keys.
    for node in [member.node for member in officer.members if member.node in officer.unconfirmed]:
        progress(f"removing {node} again: the rotation's list of members is older than its removal")
        await officer.remove(node, force=True, suspends_if_silent=True)

    # This takes several rounds: one member generates the masking keys, and they come into use only once all
    # participants have them.
    tenant, reasons = officer.tenant, dict[NodeId, str]()
    fewest_behind, until = len(officer.members) + 1, 0.0
    while True:
        states = await officer.ask_each(read_rotation)
        behind = [node for node, state in states.received.items() if not _has_rotated(state, tenant)]
        if len(behind) < fewest_behind:  # Only time without progress counts against `patience_s`.
            fewest_behind, until = len(behind), trio.current_time() + patience_s
        living = {member.node for member in officer.members}
        # If all participants have been removed, the others take their place. An empty set would count as complete.
        present = living & {*tenant.chain.rotations[-1].present} or living
        # While a participant is silent, the others can't switch to the new masking keys. They still get one round,
        # which gives them their certificates.
        is_stuck = bool(reasons) and not present.isdisjoint(states.missing)
        if not behind or is_stuck or trio.current_time() >= until:
            break

        if reasons:
            await trio.sleep(POLL_S)
        for member in (member for member in officer.members if member.node in states.received):
            if member.node not in reasons:
                progress(f"distributing the certificate and masking keys: {member.node}")
            reasons[member.node] = await _continue_at(officer, member, states.received[member.node], environment)

    # A member that first responded just now has had no round, and so has no reason.
    waiting = {node: reasons.get(node) or "it doesn't use the new masking keys yet" for node in behind} | states.missing
    waiting_azs = {member.node: member.az for member in officer.members if member.node in waiting}
    # A participant creates keys under the retired masking keys until it has switched, so none may be waiting. The
    # others may lag only within one AZ, as when the rotation began.
    is_complete = present.isdisjoint(waiting) and not absence_obstacle(waiting_azs)
    removed = tuple(node for node in tenant.chain.rotations[-1].present if node not in living)
    set_aside = {node: state for node, state in states.received.items() if state.set_aside}
    return RotationProgress(is_complete, dict(sorted(waiting.items())), set_aside, removed)


async def settle_set_aside_keys(officer: Officer, node: str, *, keep: bool) -> None:
    """Tells the HSM node `node` to keep or destroy the keys that it has set aside after a CA rotation.

    If a node misses a rotation, it goes on trusting the old CA, whose key may have been stolen. So once it learns of
    the rotation, it sets aside the keys that its peers lack: an attacker could have created them.
    """
    member = next((member for member in officer.members if member.node == node), None)
    if member is None:
        raise OfficerFailed(f"{node} is not a member")
    async with officer.link(member) as link:
        until = trio.current_time() + PATIENCE_S
        while (await read_rotation(link)).set_aside:
            await link.have_approved(request := SettleSetAsideKeys(keep))
            try:
                await link.ask(request, Done, deadline=trio.current_time() + SETTLE_S_MAX)
            except HsmRefusal as refusal:  # It may still be fetching the keys that its new masking keys open.
                if refusal.code is not HsmCode.NOT_READY or trio.current_time() >= until:
                    raise
                await trio.sleep(POLL_S)
            else:
                return


def _has_rotated(state: RotationState, tenant: Tenant) -> bool:
    has_certificate = state.ca == tenant.ca and tenant.chain.issuer_of(state.certificate) == tenant.chain.generation
    return has_certificate and state.has_masking_keys and state.uses_masking_keys


async def _continue_at(officer: Officer, member: HsmMember, state: RotationState, environment: Environment) -> str:
    """Continues a CA rotation at one HSM node. Returns "" on success, or else the reason for the failure.

    The node is sent a certificate from the new CA. The node then generates the cluster's new masking keys or, if it
    already has those keys, sends them to its peers.
    """
    entropy, now, hosts = environment.entropy, environment.clock.wall(), hosts_of(state.certificate)
    certificate = certify(officer.tenant, member.node, member.identity_key, hosts=hosts, entropy=entropy, now=now)
    deadline = trio.current_time() + 3 * TRANSFER_S_MAX * len(officer.members)
    try:
        async with officer.link(member) as link:
            listed = {each.node for each in (await read_status(link)).members if not each.is_removed}
            if stale := sorted(listed & officer.member_records.keys() - {each.node for each in officer.members}):
                # It would give them the new masking keys.
                return f"it hasn't learnt of the removal of {stale[0]}: run `keycluster hsm remove {stale[0]}` again"
            await link.ask(ContinueRotation(certificate), Done, deadline=deadline)
    except (LinkLost, HsmRefusal) as error:
        return str(error)
    return ""
