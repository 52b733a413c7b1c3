"""`keycluster hsm backup …` and `keycluster hsm restore`."""

import argparse
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from keycluster.cli.common.arguments import given
from keycluster.cli.common.file_kinds import FileKind
from keycluster.cli.common.files import Target, written
from keycluster.cli.common.hsm_tenant import (
    NOT_REACHED,
    PASSPHRASE_QUESTION,
    OfficerSession,
    report_change,
    require_all_members,
    run_officer,
    unlock_tenant,
    warn,
    with_officer,
)
from keycluster.cli.common.installation import start_command
from keycluster.cli.common.output import CommandFailed, Output, failing_on, printable, when
from keycluster.cli.common.recovery_shares import can_hand_out, new_recovery_key
from keycluster.cli.common.secret_input import read_secret, read_secret_variants
from keycluster.cli.hsm.backup_report import backup_states, state_lines, states_json
from keycluster.cli.hsm.backup_source import BackupSource, reading
from keycluster.cli.hsm.ceremony import new_member_config, token_pins
from keycluster.cli.hsm.device_key import key_json, needed_lines
from keycluster.cli.hsm.member_files import generate_files
from keycluster.cli.hsm.quorum import quorum_json, quorum_text
from keycluster.cluster.crypto.approvals import fingerprint
from keycluster.cluster.crypto.recovery_key_id import recovery_key_id
from keycluster.cluster.environment import Environment
from keycluster.cluster.types import SECOND, NodeId
from keycluster.cluster.wire.hsm import KMS_USER, HsmRefusal, Spread
from keycluster.cluster.wire.hsm_custody import KEEP_DAYS_MAX, RECORD_NAME, SetBackupStore, SetRecoveryKey
from keycluster.cluster.wire.hsm_facts import FactKind
from keycluster.cluster.wire.hsm_officer import HsmStatus
from keycluster.node.common.hsm_protocol.facts import content_of
from keycluster.node.common.hsm_protocol.link_client import LinkLost
from keycluster.node.common.settings.toml_file import ConfigError
from keycluster.node.common.system.environment import real_environment
from keycluster.node.hsm.custody.automatic import SETTING
from keycluster.node.hsm.custody.backup_format import (
    BackupFile,
    read_backup,
)
from keycluster.node.hsm.custody.backup_store import parse_store
from keycluster.node.hsm.custody.recovery_key import generate_recovery_key, last_backup_s, stored_recovery_key
from keycluster.node.hsm.tenant import (
    KnownCluster,
    Tenant,
    has_tenant,
    keep_sealed_copy,
    read_known,
    update_tenant,
    write_ca,
    write_known,
    write_tenant,
)
from keycluster.officer import Officer
from keycluster.officer.backup_client import (
    FetchedBackup,
    confirm_backup,
    fetch_backup,
    read_custody,
    set_backup_store,
)
from keycluster.officer.journal import JOURNAL_NAME, JournalEntry, entries_after, read_journal
from keycluster.officer.member_records import MemberRecords
from keycluster.officer.restore import (
    RESTORED_FROM,
    RestorePlan,
    RestoreReport,
    check_cluster_is_lost,
    check_token_kind,
    restore_cluster,
)
from keycluster.reports.kept_settings import Unknown, kept

REPLACED_TEXT: Final = (
    "an earlier backup with the earlier shares still has the CA and the masking keys. If those shares may be in the "
    "wrong hands, run `keycluster hsm rotate`"
)
NO_DEVICE_KEY_TEXT: Final = "no device key is in force: if one was adopted after the backup, adopt it again"
LATER_DEVICE_KEY_TEXT: Final = (
    "the current device key was adopted after the backup. It stays in force, but its earlier ciphertexts need a later "
    "backup"
)


def check_shares_place(options: argparse.Namespace, output: Output) -> None:
    """Checks that the secret shares of a new backup recovery key can be saved or displayed as `options` ask.

    Raises CommandFailed otherwise.
    """
    if not can_hand_out(options, json=output.json):
        raise CommandFailed(
            "the shares can't be shown, because standard output is not a terminal or --json is given",
            hint="run it at a terminal, or give --shares-to DIR with --custodian",
        )
    if options.shares_to is not None and os.path.lexists(options.shares_to):
        raise CommandFailed(f"{options.shares_to} exists", hint="shares are only written to a new directory")


def keep_shares(options: argparse.Namespace, records: MemberRecords) -> None:
    """Sets an omitted --shares to the numbers of the cluster's current recovery key."""
    key = stored_recovery_key(records.get)
    stored = None if key is None else (key.threshold, key.shares)
    options.shares = kept("--shares", given(options, "shares"), stored=stored, default=options.shares)


def new_key(options: argparse.Namespace, output: Output) -> int:
    """Creates the recovery key, to which the HSM cluster's backups are encrypted, and outputs its secret shares.

    Returns exit status 1 if a member hasn't acknowledged the new key.
    """
    check_shares_place(options, output)
    journal = _journal(options.tenant)

    async def act(officer: Officer, _known: KnownCluster, environment: Environment) -> tuple[str, Spread]:
        tenant, entropy = officer.tenant, environment.entropy
        records, _ = await read_custody(officer)
        keep_shares(options, records)
        threshold, count = options.shares
        shared = new_recovery_key(options, tenant.cluster_id, entropy, kind="HSM cluster")
        current = records.get(FactKind.RECOVERY_KEY, RECORD_NAME)
        if current is not None and not options.replace:
            hint = "--replace creates another. Earlier backups still need the earlier shares"
            raise CommandFailed("the cluster has a recovery key already", hint=hint)
        key = generate_recovery_key(tenant, shared.key, threshold=threshold, shares=count, entropy=entropy)
        # Rule H2: the version also exceeds all that this tenant directory has used. Otherwise a key that was set with a
        # fast clock, and that only an absent member has, would replace this one when that member returns.
        latest_s = max([environment.clock.wall() // SECOND, *(entry.time for entry in journal)])
        version = max(latest_s + len(journal), 1 if current is None else current.version + 1)
        request = SetRecoveryKey(tenant.signer.say(FactKind.RECOVERY_KEY, RECORD_NAME, key, version=version))
        async with officer.any_link() as link:
            await link.have_approved(request)
            shared.hand_out()  # Shares first: a cluster must never have a recovery key that nobody can reconstruct.
            try:
                return recovery_key_id(key.file_public_key), await link.ask(request, Spread)
            except HsmRefusal as refusal:
                raise CommandFailed(str(refusal), hint="the new shares are useless: destroy them") from None
            except LinkLost as error:
                hint = "keep the new shares if `keycluster hsm backup status` shows their recovery key"
                raise CommandFailed(str(error), hint=hint) from None

    name, spread = with_officer(options, act)
    threshold, count = options.shares
    lines = [
        f"backups are encrypted to recovery key {name}",
        f"any {threshold} of its {count} shares, with a backup, give every key of the cluster",
        *([REPLACED_TEXT] if options.replace else []),
    ]
    return report_change(output, {"RecoveryKey": name}, lines, spread.missing)


def write_backup_file(session: OfficerSession, file: Target, path: Path) -> tuple[BackupFile, FetchedBackup]:
    """Fetches a backup from the HSM cluster, verifies its signatures, and writes it to `file`.

    The backup is also noted in the tenant directory's journal, from which a restore repeats the revocations that were
    made after the backup. Raises CommandFailed.
    """

    async def act(officer: Officer, _known: KnownCluster, _environment: Environment) -> FetchedBackup:
        return await fetch_backup(officer, on_snapshot=session.backup_recorder())

    fetched = session.run(act)
    with reading(path):
        backup = read_backup(fetched.content)
    file.write(fetched.content)
    return backup, fetched


def confirm_backup_file(session: OfficerSession, backup: BackupFile) -> None:
    """Tells the HSM cluster that a backup file was written, so that the keys in the file count as backed up.

    Call this once the file is on disk. A failure to notify the cluster causes only a warning, because the file is still
    a valid backup.
    """
    for node, why in session.run(lambda officer, _known, _environment: confirm_backup(officer, backup.header)).items():
        warn(f"{node} couldn't record the backup, so its keys don't count as backed up: {why}")


@contextmanager
def new_backup_file(path: Path) -> Iterator[Target]:
    with written(path, replaces=FileKind.EMPTY) as file:
        if file.is_standard_output:
            raise CommandFailed("a backup can't be written to standard output: name a file")
        yield file


def create(options: argparse.Namespace, output: Output) -> int:
    """Writes a backup of the HSM cluster to a file.

    If the backup may lack a member's updates, for example because the member didn't respond, the command prints a
    warning and returns exit status 1.
    """
    with new_backup_file(options.out) as file:
        session = OfficerSession(options)
        backup, fetched = write_backup_file(session, file, options.out)
    confirm_backup_file(session, backup)
    value = {"File": str(options.out), **backup_json(backup, fetched.content), "Missing": list(fetched.missing)}
    value["SetAside"] = list(fetched.set_aside)
    output.result(value, lines=[f"{options.out} is written", *backup_lines(backup, fetched.content)])
    for node, why in fetched.missing.items():
        warn(f"updates that only {node} has aren't in the backup: {why}")
    # These nodes missed a CA rotation, and the officer has yet to review their updates from that time.
    for node in fetched.set_aside:
        warn(f"the updates that {node} has set aside aren't in the backup: see `keycluster hsm rotate --resume`")
    return NOT_REACHED if fetched.missing or fetched.set_aside else 0


def enable(options: argparse.Namespace, output: Output) -> int:
    """Turns automatic backups on. Returns exit status 1 unless every member has stored a backup and read it back."""
    try:
        parse_store(options.place)
    except ConfigError as error:
        raise CommandFailed(str(error), status=2) from None

    def request(stored: int | Unknown | None) -> SetBackupStore:
        days = kept("--keep-days", given(options, "keep_days"), stored=stored, default=options.keep_days)
        return SetBackupStore(options.place, days)

    return _set_store(options, output, request)


def turn_off(options: argparse.Namespace, output: Output) -> int:
    """The retention stays stored, for the next `enable`. An unknown one becomes the longest."""
    return _set_store(
        options, output, lambda days: SetBackupStore("", days if isinstance(days, int) else KEEP_DAYS_MAX)
    )


def _stored_days(records: MemberRecords) -> int | Unknown | None:
    if (setting := records.get(FactKind.OBJECT, SETTING)) is not None:
        return content_of(setting, SetBackupStore).keep_days
    if any(each.kind is FactKind.OBJECT and each.name.startswith(RESTORED_FROM) for each in records.facts.values()):
        return Unknown("this cluster was restored without its retention, and older backups may exist")
    return None


def _set_store(
    options: argparse.Namespace, output: Output, request: Callable[[int | Unknown | None], SetBackupStore]
) -> int:
    """`request` gets the stored retention."""

    async def act(
        officer: Officer, _known: KnownCluster, _environment: Environment
    ) -> tuple[dict[NodeId, HsmStatus | str], bool]:
        records, _ = await officer.records()
        return await set_backup_store(officer, request(_stored_days(records)))

    statuses, is_done = with_officer(options, act)
    lines = [] if is_done else ["the setting is stored, but doesn't work at every member yet. The members keep trying"]
    output.result(states_json(statuses), lines=[*state_lines(statuses), *lines])
    return 0 if is_done else NOT_REACHED


def status(options: argparse.Namespace, output: Output) -> int:
    """Returns exit status 1 if automatic backups are on, but work at no member that responds."""
    session = OfficerSession(options)
    records, missing = session.run(lambda officer, _known, _environment: read_custody(officer))
    statuses = session.run(lambda officer, _known, _environment: officer.statuses())
    times = [last_backup_s(records.get) or 0, *(each.last_s for each in backup_states(statuses).values())]
    key, last = stored_recovery_key(records.get), max(times) or None
    name = None if key is None else recovery_key_id(key.file_public_key)
    lines = [
        "there is no recovery key: `keycluster hsm backup new-key` creates one"
        if key is None
        else f"recovery key {name}: {key.threshold} of {key.shares} shares",
        f"last backup: {'never' if last is None else when(last)}",
        *state_lines(statuses),
    ]
    shares = {} if key is None else {"Threshold": key.threshold, "Shares": key.shares}
    value = {"RecoveryKey": name, **shares, "LastBackup": last, "Missing": list(missing), **states_json(statuses)}
    output.result(value, lines=lines)
    require_all_members(missing)
    enabled = [state for state in backup_states(statuses).values() if state.place]
    return NOT_REACHED if enabled and not any(state.is_automatic for state in enabled) else 0


def verify(options: argparse.Namespace, output: Output) -> None:
    """Even with the shares, this unwraps neither the masking keys nor any key that they protect."""
    source = BackupSource(options)
    backup, content = source.newest.file, source.newest.content
    is_decrypted = bool(options.decrypt or options.shares_file)
    if is_decrypted:
        source.open()
    result = "the shares decrypt it, and all its records are authentic" if is_decrypted else "its signature matches"
    value = {**backup_json(backup, content), "Decrypted": is_decrypted, **source.as_json()}
    output.result(value, lines=[*source.lines(), *backup_lines(backup, content), result])


def restore(options: argparse.Namespace, output: Output) -> None:
    """Before it creates the member, this checks the shares, the backup, and the kind of the member's key storage."""
    if options.node or options.az or options.address or options.seal or options.kmip_address:
        options.s3_url, options.env_file = None, options.bucket_file  # The new member's backups need them too.
        generate_files(options, output)
    config, pins, environment = new_member_config(options), token_pins(options), real_environment()
    directory, disk = options.tenant, environment.disk
    source = BackupSource(options)
    file, content = source.newest.file, source.newest.content
    header = file.header

    async def check_tenant() -> tuple[Tenant | None, str]:
        """Checks that the backup can be restored on this node's type of HSM, and matches the tenant directory's CA.

        Returns the unlocked CA and its passphrase. If there is no tenant directory, it requires `--new-tenant`,
        and returns None and a new passphrase. The caller then recreates the directory from the backup.
        """
        check_token_kind(config, file)
        if not has_tenant(directory, disk=disk):
            if not options.new_tenant:
                raise CommandFailed(f"{directory} isn't a tenant directory", hint="--new-tenant recreates a lost one")
            return None, read_secret(options.passphrase_file, f"New {PASSPHRASE_QUESTION.lower()}", confirm=True)
        passphrases = read_secret_variants(options.passphrase_file, PASSPHRASE_QUESTION)
        tenant = unlock_tenant(directory, passphrases, disk=disk)
        if tenant.cluster_id != header.cluster_id:
            raise CommandFailed(
                f"this is a backup of {header.cluster_id}, but {directory} is for {tenant.cluster_id}",
                hint="give a backup and a tenant directory of the same cluster",
            )
        if header.ca not in tenant.chain.cas:
            hint = "if the directory is a copy from before a rotation, give a new one and --new-tenant"
            raise CommandFailed(f"{options.backup} wasn't signed under the CA in {directory}", hint=hint)
        return tenant, passphrases[0]

    def progress(text: str) -> None:
        if not output.json:
            print(printable(text), file=sys.stderr, flush=True)

    (tenant, passphrase), journal = run_officer(check_tenant), _journal(directory)
    for line in backup_lines(file, content):
        progress(line)
    backup = source.open()
    for line in source.lines():
        progress(line)
    later = entries_after(journal, backup_id=header.backup_id, created_s=source.oldest_s)
    plan = RestorePlan(backup, later, keeps_quorum=not options.without_quorum, tenant=tenant, journal=journal)

    async def act() -> RestoreReport:
        known = read_known(directory, disk=disk)
        await check_cluster_is_lost(config, plan, known.members, environment=environment)
        settled = replace(plan.current_tenant, proposed=None, is_rotating=False)  # A restore ends any rotation.
        if tenant is not None and tenant.proposed is not None:
            copy = keep_sealed_copy(directory, disk=disk)
            warn(f"old members may obey the CA of an interrupted rotation: {copy} keeps its key")
        if settled != tenant:
            write = write_tenant if tenant is None else update_tenant
            write(directory, settled, passphrase.encode(), disk=disk, entropy=environment.entropy)
        write_ca(directory, settled, disk=disk)
        report = await restore_cluster(config, plan, environment=environment, pins=pins, progress=progress)
        write_known(directory, KnownCluster(header.cluster_id, (report.member,), known.logs), disk=disk)
        return report

    report = run_officer(act)
    value = {
        **backup_json(file, content),
        **source.as_json(),
        "Node": report.member.node,
        "Revoked": report.revoked,
        "Undeleted": report.undeleted,
        "DecryptOnlyKeys": report.decrypt_only,
        "Quorum": quorum_json(report.quorum),
        "RecoveryKeyRetired": plan.retires_recovery_key,
        "Shares": report.shares,
        "DeviceKeys": [key_json(each) for each in report.device_keys],
    }
    output.result(value, lines=[printable(line) for line in _restore_lines(report, plan, options)])


def _restore_lines(report: RestoreReport, plan: RestorePlan, options: argparse.Namespace) -> Sequence[str]:
    file = plan.backup.file
    key = f"recovery key {file.recovery_key_id}"
    full = f"the key storage is full: {report.decrypt_only:,} key store keys can only decrypt"
    return [
        f"{file.header.cluster_id} is restored; its only member is {report.member.node}",
        quorum_text(report.quorum),
        f"{key} stays retired: `keycluster hsm backup new-key` must create one before the next backup"
        if plan.retires_recovery_key
        else f"{key} is in force: if it had been replaced, run `keycluster hsm rotate`",
        *(["the later rotation stays in force"] if plan.current_tenant.ca != file.header.ca else []),
        *(needed_lines(report.device_keys) or [NO_DEVICE_KEY_TEXT]),
        *([LATER_DEVICE_KEY_TEXT] if plan.later_device_key() else []),
        *(f"revoked again: {text}" for text in report.revoked),
        *(f"deleted after the backup, and restored: {name}" for name in report.undeleted),
        *([full] if report.decrypt_only else []),
        f"everything else that changed after {when(file.header.created_at / SECOND)} is undone, including:",
        f"  the officer's commands that {options.tenant / JOURNAL_NAME} doesn't list"
        + (", which is all of them, because the directory is new" if plan.tenant is None else ""),
        "  passwords that users have changed, and keys that they have revoked, deleted or destroyed",
        *(
            [f"  any unsharing of keys: check the {report.shares:,} key shares that `hsm user keys` lists"]
            if report.shares
            else []
        ),
        "Next:",
        f"  1. start the node: {start_command(options.config, 'hsm')}",
        *([f"     first make sure that {options.config} has a [device] table"] if report.device_keys else []),
        "  2. add a member in another AZ: keycluster hsm join",
        "  3. turn automatic backups on again: keycluster hsm backup enable",
        "     key store keys can only decrypt until you do that, or run `keycluster hsm backup create`",
        f"  4. for each region: keycluster hsm register; if {KMS_USER}'s password has changed, set and update it",
        "     the region's `keycluster doctor` then names the KMS keys whose material is missing",
        "  5. issue new credentials to applications, which don't know the new members",
    ]


def _journal(tenant: Path) -> list[JournalEntry]:
    with failing_on(ValueError):
        return read_journal(tenant, disk=real_environment().disk)


def backup_lines(backup: BackupFile, content: bytes) -> list[str]:
    header, key = backup.header, backup.recovery_key
    lines = [
        f"backup of {header.cluster_id}, {when(header.created_at / SECOND)}, fingerprint {fingerprint(content)}",
        f"it needs {key.threshold} shares of recovery key {backup.recovery_key_id}, and a {backup.member.token} token",
        "; ".join(f"{noun}: {count:,}" for noun, count in header.counts.items()),
        *(f"its keys also need device key {each}, which isn't in it" for each in header.device_keys),
    ]
    return [printable(line) for line in lines]


def backup_json(backup: BackupFile, content: bytes) -> dict[str, Any]:
    header = backup.header
    return {
        "ClusterId": header.cluster_id,
        "BackupId": header.backup_id.hex(),
        "Created": header.created_at / SECOND,
        "Fingerprint": fingerprint(content),
        "RecoveryKey": backup.recovery_key_id,
        "Token": backup.member.token,
        "Records": header.counts,
        "DeviceKeys": [key_json(each) for each in header.device_keys],
    }
