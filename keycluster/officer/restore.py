"""Restores an HSM cluster from a backup, by creating the restored cluster's first node.

The cluster keeps its id and its CA, so certificates and custom key stores stay valid. All earlier nodes are recorded as
removed.

AES-GCM limits the encryptions per key, and the number performed after the backup is unknown. So restored key material
only decrypts, and every key gets new material with a full quota of encryptions. That material is held until a backup
has it (`fresh_material.py`).

The tenant directory may show that the CA was rotated after the backup. The restored cluster then gets the newer CA and
new masking keys, so the restore doesn't undo the rotation.

An interrupted restore resumes when it is run again with the same backup.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import msgspec
from msgspec.structs import replace

from keycluster.cluster.environment import Environment
from keycluster.cluster.wire.approvals import Quorum
from keycluster.cluster.wire.hsm import HsmRefusal
from keycluster.cluster.wire.hsm_custody import RECORD_NAME, SetBackupStore
from keycluster.cluster.wire.hsm_device_keys import DeviceKey
from keycluster.cluster.wire.hsm_facts import (
    CryptoUserFact,
    Fact,
    FactKind,
    MemberFact,
    PasswordHash,
    RevocationFact,
    UserFact,
    UserOptionFact,
)
from keycluster.cluster.wire.hsm_officer import FACTS_MAX, Counted
from keycluster.node.common.hsm_protocol.facts import KMIP_KEY, content_of, needed_device_keys
from keycluster.node.common.hsm_protocol.link_client import HsmLink, HsmMember
from keycluster.node.hsm.config import HsmConfig
from keycluster.node.hsm.custody.automatic import SETTING
from keycluster.node.hsm.custody.backup_format import BackupFile, OpenBackup
from keycluster.node.hsm.custody.quorum_record import stored_quorum
from keycluster.node.hsm.custody.recovery_key import BACKUP_RECORDS
from keycluster.node.hsm.fresh_material import HELD
from keycluster.node.hsm.state.certificates import SERIAL_PREFIX, revocation_of
from keycluster.node.hsm.state.counts import ObjectCounts
from keycluster.node.hsm.state.replicated_state import ReplicatedState
from keycluster.node.hsm.state.secrets import TokenPins
from keycluster.node.hsm.tenant import KMIP_CLIENT, Tenant
from keycluster.node.hsm.token.interface import Token, TokenFull
from keycluster.node.hsm.token.masking import in_generation
from keycluster.node.hsm.token.recovery import rewrap_masking_keys
from keycluster.officer import ceremony
from keycluster.officer.client import Officer, OfficerFailed, living_members, read_status, removal_version
from keycluster.officer.journal import Event, JournalEntry, device_keys_in, quorums_in
from keycluster.officer.member_records import MemberRecords

RESTORED_FROM: Final = b"restored-from/"
"""The prefix, before a member's name, of the name of the record that says which backup the member was restored from."""
_USER_EVENTS: Final = (Event.USER_RESET, Event.USER_DELETED, Event.CRYPTO_USER_RESET, Event.CRYPTO_USER_DELETED)


@dataclass(frozen=True, slots=True)
class RestorePlan:
    backup: OpenBackup
    later: Sequence[JournalEntry] = ()
    """The officer's revocations and deletions that the backup may lack."""
    keeps_quorum: bool = True
    tenant: Tenant | None = None
    """The tenant directory's CA, if there is a directory. It is the backup's, or a later one."""
    journal: Sequence[JournalEntry] = ()
    """All entries of the officer's journal.

    Those before the backup count too, because its member may have missed them.
    """

    @property
    def current_tenant(self) -> Tenant:
        return self.tenant or self.backup.secrets.tenant

    @property
    def retires_recovery_key(self) -> bool:
        """Whether the backup being restored is encrypted to a recovery key that has since been replaced."""
        own = self.backup.file.recovery_key_id
        rotated = (Event.ROTATED, self.current_tenant.chain.id.hex())

        def keys_in(entries: Sequence[JournalEntry]) -> list[str]:
            start = max((n for n, entry in enumerate(entries) if (entry.event, entry.subject) == rotated), default=0)
            return [entry.subject for entry in entries[start:] if entry.event is Event.RECOVERY_KEY_SET]

        later, every = keys_in(self.later), keys_in(self.journal)
        # A rotation's own recovery key has no entry, but precedes all that are set afterwards.
        newer = every if any((entry.event, entry.subject) == rotated for entry in self.journal) else later
        is_replaced = (own not in newer and bool(newer)) or own in every[:-1] or own in later[:-1]
        return is_replaced or self.current_tenant.ca != self.backup.file.header.ca

    def later_device_key(self) -> DeviceKey | None:
        """Returns the cluster's last device key according to the journal, if that isn't the backup's current one."""
        stored, adopted = next(iter(needed_device_keys(self.backup.records)), None), device_keys_in(self.journal)
        if stored is not None and stored not in adopted:  # It was adopted with another copy of the tenant directory.
            adopted = device_keys_in(self.later)
        return adopted[-1] if adopted and adopted[-1] != stored else None

    def quorum(self) -> Quorum:
        """Returns the M-of-N approval setting for the restored cluster. Approval is off if `keeps_quorum` is false.

        If the setting was changed after the backup, the old and new settings are combined. The result has the higher
        threshold, and only the officers listed in both settings. Raises `OfficerFailed` if too few officers remain to
        meet the threshold.
        """
        stored, later = stored_quorum(MemberRecords(self.backup.records).get), quorums_in(self.later)
        if not self.keeps_quorum:
            return Quorum()
        if not stored.threshold:
            return later[-1] if later else stored
        last = next((quorum for quorum in reversed(later) if quorum.threshold), stored)
        # The journal isn't signed, so it can only remove officers.
        officers = tuple(officer for officer in stored.officers if officer in last.officers)
        if len(officers) < (threshold := max(stored.threshold, last.threshold)):
            raise OfficerFailed(
                f"the quorum has changed since the backup, and fewer than {threshold} of its officers remain: restore "
                "with --without-quorum, and then run `keycluster hsm quorum set`"
            )
        is_unattended = stored.has_unattended_backups and last.has_unattended_backups
        return Quorum(threshold, officers, min(stored.valid_s, last.valid_s), is_unattended)


@dataclass(slots=True)
class RestoreReport:
    member: HsmMember
    quorum: Quorum = field(default_factory=Quorum)
    revoked: list[str] = field(default_factory=list)
    """A description of each revocation that was repeated."""
    undeleted: list[str] = field(default_factory=list)
    """The names of the keys and certificates that the officer had deleted after the backup."""
    decrypt_only: int = 0
    """The number of keys whose new material didn't fit into the token."""
    shares: int = 0
    """The number of key shares that are in force again. Their owners may have revoked some since the backup."""
    device_keys: tuple[DeviceKey, ...] = ()
    """The device keys that the restored cluster needs, beginning with the current one."""


def check_token_kind(config: HsmConfig, backup: BackupFile) -> None:
    """Raises `OfficerFailed` unless the node's token can import the backup's keys."""
    if backup.member.token != config.token.kind.value:
        raise OfficerFailed(
            f"the backup needs a {backup.member.token} token, not a {config.token.kind.value} token: change the "
            "[token] table in the configuration"
        )


async def check_cluster_is_lost(
    config: HsmConfig, plan: RestorePlan, known: Sequence[HsmMember], *, environment: Environment
) -> None:
    """Raises `OfficerFailed` if the cluster to be restored is still running, or has used the new node's name before.

    The check contacts every HSM node listed in the backup or in `known`. The cluster counts as running if any of those
    nodes responds and still has its keys.
    """
    records = [record for record in plan.backup.records if record.kind is FactKind.MEMBER]
    if config.node in {*(record.name.decode() for record in records), *(member.node for member in known)}:
        raise OfficerFailed(f"the member name {config.node} has been used before: choose another name")
    members = {member.node: member for member in (*living_members(records), *known)}
    officer = Officer(plan.current_tenant, list(members.values()), environment=environment)
    if running := [node for node, has_keys in (await officer.ask_each(_has_keys)).received.items() if has_keys]:
        raise OfficerFailed(
            f"the cluster is still running on {', '.join(running)}: nothing was restored. Add members with "
            "`keycluster hsm join`, or stop the old ones permanently first"
        )


async def _has_keys(link: HsmLink) -> bool:
    try:
        status = await read_status(link)
    except HsmRefusal:  # It obeys another of the cluster's CAs, or its release is too old.
        return True
    return not any(member.node == status.node and member.is_removed for member in status.members)


async def restore_cluster(
    config: HsmConfig,
    plan: RestorePlan,
    *,
    environment: Environment,
    pins: TokenPins | None = None,
    progress: Callable[[str], None] = lambda _: None,
) -> RestoreReport:
    """Creates the first node of a restored HSM cluster, with everything in the backup.

    Raises `OfficerFailed`, `SealError` or `TokenError`.
    """
    backup, disk, now = plan.backup, environment.disk, environment.clock.wall()
    tenant, quorum = plan.current_tenant, plan.quorum()
    check_token_kind(config, backup.file)
    with ceremony.locked(config, environment):
        seal, secrets = await disk.run(partial(ceremony.begin_member, config, tenant, environment))
        secrets = await ceremony.prepare_member_token(config, seal, secrets, pins, environment)
        report = RestoreReport(ceremony.as_member(config, secrets))
        async with ceremony.member_parts(config, secrets, environment) as (token, state):
            own_record = ceremony.member_record(config, secrets, tenant, b"", version=1)
            await _claim(state, config, backup, [*tenant.rotations, own_record])
            wrapped = rewrap_masking_keys(
                backup.masking_keys,
                backup.secrets.rsa_private_key,
                kind=config.token.kind,
                transport_key=await token.make_transport_key(),
                entropy=environment.entropy,
            )
            await token.take_masking_key(wrapped, generation_max=len(backup.secrets.tenant.rotations))
            await state.begin()
            await _import_records(state, plan, progress)
            await _renew_masking_keys(state, token)
            await _repeat_revocations(state, plan.later, report)
            if quorum != stored_quorum(state.store.get):
                await _say(state, FactKind.QUORUM, RECORD_NAME, quorum)
            if (store := MemberRecords(backup.records).get(FactKind.OBJECT, SETTING)) is not None:
                # Safety rule 3. Otherwise the next `hsm backup enable` shortens the retention, and deletes old backups.
                await _say(
                    state, FactKind.OBJECT, SETTING, SetBackupStore("", content_of(store, SetBackupStore).keep_days)
                )
            report.quorum, report.shares = quorum, ObjectCounts(state).current()[Counted.SHARES]
            # Before the new materials, which would otherwise encrypt without the device, or with a replaced key.
            if (device_key := plan.later_device_key()) is not None:
                await state.set_device_key(device_key, entropy=environment.entropy)
            report.device_keys = needed_device_keys(record for _, record in state.store.after(0))
            progress(f"generating new material for {len(state.keys):,} keys")
            report.decrypt_only = await _add_materials(state, now)
        await disk.run(partial(ceremony.finish_member, config, seal, secrets, environment))
    return report


async def _claim(state: ReplicatedState, config: HsmConfig, backup: OpenBackup, first_records: Sequence[Fact]) -> None:
    """Reserves a new node's data directory for restoring this backup, by storing the backup's id in it.

    Raises `OfficerFailed` unless the directory is empty or holds an interrupted restore of the same backup. So the
    backup is never merged with other state.
    """
    name, backup_id = RESTORED_FROM + config.node.encode(), backup.file.header.backup_id
    mark = state.store.get(FactKind.OBJECT, name)
    if mark is None and state.store.last_place <= len(first_records) and not state.others():
        await state.adopt(first_records)
        await state.learn(first_records)
        await state.say(FactKind.OBJECT, name, backup_id)
    elif (
        mark is None or mark.content != backup_id or state.others() or state.chain.generation != len(first_records) - 1
    ):
        raise OfficerFailed(f"{config.data} holds an HSM node already: choose another directory")


async def _import_records(state: ReplicatedState, plan: RestorePlan, progress: Callable[[str], None]) -> None:
    records, tenant = plan.backup.records, plan.current_tenant
    left_out = (
        FactKind.MEMBER,
        FactKind.ROTATION_ATTEMPT,
        *([FactKind.RECOVERY_KEY] if plan.retires_recovery_key else []),
    )
    lost = [_as_lost(record, tenant) for record in records if record.kind is FactKind.MEMBER]
    # No backup has the new materials. And automatic backups stay off, or a rehearsal would write to the real store.
    records = [each for each in records if each.kind is not FactKind.OBJECT or not each.name.startswith(BACKUP_RECORDS)]
    ordered = [*lost, *(record for record in records if record.kind not in left_out)]
    for start in range(0, len(ordered), FACTS_MAX):
        progress(f"restoring records: {start:,} of {len(ordered):,}")
        result = await state.learn(ordered[start : start + FACTS_MAX])
        if failures := result.refused + result.postponed:
            raise OfficerFailed(f"the restore is incomplete ({failures[0]}): run it again to resume")


async def _renew_masking_keys(state: ReplicatedState, token: Token) -> None:
    """Makes a restored cluster use the masking keys that belong to its current CA.

    Each CA rotation also replaces the masking keys. If the backup is too old to have the current ones, new ones are
    generated.
    """
    if generation := state.chain.generation:
        for id_ in sorted(in_generation(generation, await token.masking_keys())):
            await token.make_masking_key(id_)
        await state.use_masking_generation(generation)


def _as_lost(record: Fact, tenant: Tenant) -> Fact:
    member = replace(content_of(record, MemberFact), transport_key=b"", is_removed=True, is_lost=True)
    return tenant.signer.say(FactKind.MEMBER, record.name, member, version=removal_version(record.version))


async def _add_materials(state: ReplicatedState, now: int) -> int:
    """Adds new key material to each restored key. Returns the number of keys skipped because the token was full.

    The old material must not encrypt again: AES-GCM limits the encryptions per key, and the number performed after the
    backup is unknown.
    """
    names = sorted(state.keys)
    for done, name in enumerate(names):
        # A backup that has a KMIP object also has the material that encrypts it, so that material needn't wait.
        request_id = b"" if name == KMIP_KEY else HELD
        try:
            await state.new_key(name, request_id=request_id, made_at=now, is_additional=True)
        except TokenFull:
            return len(names) - done
    return 0


async def _repeat_revocations(state: ReplicatedState, entries: Sequence[JournalEntry], report: RestoreReport) -> None:
    """Repeats, in a restored cluster, the revocations that the officer performed after the backup was taken.

    `entries` come from the officer's journal. They include revoked certificates, deleted users and password resets. Key
    deletions aren't repeated, but only added to `report`, because recovering a deleted key may be the purpose of the
    restore.
    """
    objects = {name.hex() for name in (*state.keys, *state.objects.by_name)}
    for entry in entries:
        name, text = entry.subject.encode(), ""
        if entry.event in (Event.KEY_DELETED, Event.OBJECT_DELETED):
            if entry.subject in objects and entry.subject not in report.undeleted:
                report.undeleted.append(entry.subject)
        elif entry.event is Event.CERTIFICATE_REVOKED:
            await _say(state, FactKind.REVOCATION, SERIAL_PREFIX + name, RevocationFact(entry.time))
            text = f"certificate {entry.subject} is revoked"
        elif entry.event is Event.USER_OPTION_SET:
            text = await _turn_option_off(state, entry)
        elif entry.subject.startswith(KMIP_CLIENT):
            if entry.event is Event.USER_DELETED:
                await _block_kmip_client(state, entry)
                text = f"{entry.subject} is blocked, and its certificates are revoked"
        elif entry.event in _USER_EVENTS:
            text = await _disable_user(state, entry)
        if text and text not in report.revoked:
            report.revoked.append(text)


async def _turn_option_off(state: ReplicatedState, entry: JournalEntry) -> str:
    name, _, value = entry.subject.partition(" ")
    record = state.store.get(FactKind.USER_OPTION, name.encode())
    if value != "off" or record is None:
        return ""
    await _say(state, record.kind, record.name, replace(content_of(record, UserOptionFact), is_allowed=False))
    return f"the option {name} is off"


async def _disable_user(state: ReplicatedState, entry: JournalEntry) -> str:
    """Locks a restored user that was deleted, or whose password was reset, after the backup.

    A deleted user is only locked, because repeating the deletion would leave the user's restored keys without an owner.
    Returns a line for the restore's report, or "".
    """
    is_crypto_user = entry.event in (Event.CRYPTO_USER_RESET, Event.CRYPTO_USER_DELETED)
    record = state.store.get(FactKind.CRYPTO_USER if is_crypto_user else FactKind.USER, entry.subject.encode())
    if record is None:
        return ""
    user = content_of(record, CryptoUserFact) if is_crypto_user else content_of(record, UserFact)
    if user.is_deleted:
        return ""
    await _say(state, record.kind, record.name, replace(user, is_locked=True))
    cause = "it was deleted" if entry.event in (Event.USER_DELETED, Event.CRYPTO_USER_DELETED) else "it was reset"
    return f"the {'crypto user' if is_crypto_user else 'user'} {entry.subject} is locked, because {cause}"


async def _block_kmip_client(state: ReplicatedState, entry: JournalEntry) -> None:
    name = entry.subject.encode()
    user = await _say(state, FactKind.USER, name, UserFact(PasswordHash(b"", b""), 0, is_deleted=True))
    until_s = max(entry.time, revocation_of(entry.subject, state.store.get).until_s)
    await _say(state, FactKind.REVOCATION, name, RevocationFact(until_s, user.version))


async def _say(state: ReplicatedState, kind: FactKind, name: bytes, content: msgspec.Struct) -> Fact:
    return await state.say(kind, name, msgspec.msgpack.encode(content))
