"""Restores a region from a backup by creating its first node in an empty directory, for `keycluster region restore`.

The node starts with the backup's state and domain keys. Two log entries follow: the command that turns this state into
a new region (`state_machine/region/restore.py`), and a membership with this node as the only voter. Both are applied
here, so an unusable backup is detected now rather than on the node's first start.
"""

from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from keycluster.cluster import features
from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.environment import Environment
from keycluster.cluster.raft.messages import (
    Entry,
    EntryKind,
    HardState,
    Membership,
    SnapshotMeta,
    encode_membership_entry,
)
from keycluster.cluster.schema.audit.digests import AuditChainRecord
from keycluster.cluster.schema.commands import encode_command, region_caller, stamp
from keycluster.cluster.schema.records import StateReader, Table, decode_record
from keycluster.cluster.schema.region.clock import load_clock
from keycluster.cluster.schema.region.members import MemberRole
from keycluster.cluster.schema.region.public_address import SetPublicAddress
from keycluster.cluster.schema.region.records import RegionRecord, load_region
from keycluster.cluster.schema.region.restore import RestoreRegion
from keycluster.cluster.state_machine.apply import apply_entry
from keycluster.cluster.store.log import LogStore
from keycluster.cluster.store.state import StateStore
from keycluster.cluster.types import AccountId, ClusterTime, LogIndex, RunningTime, Term, WallTime
from keycluster.cluster.versions import KNOWN
from keycluster.node.common.identity.pki import AuthorityName
from keycluster.node.common.seals.sealing import Seal, write_secrets
from keycluster.node.common.seals.source import new_seal
from keycluster.node.common.settings.toml_file import ConfigError
from keycluster.node.kms.config import NodeConfig
from keycluster.node.kms.upkeep.backup.format import OpenedBackup
from keycluster.node.kms.upkeep.backup.state_files import install_backup
from keycluster.node.kms.upkeep.data_directory import INCOMING_NAME, LOG_FOLDER, STATE_FOLDER, new_data_folder
from keycluster.node.kms.upkeep.identity.access_keys import AccessKeySecret, check_access_key, seal_access_key
from keycluster.node.kms.upkeep.identity.certificates import open_authority
from keycluster.node.kms.upkeep.membership.bootstrap import FoundedRegion, first_member, first_operator, new_secrets
from keycluster.node.kms.upkeep.membership.shared_settings import FormerSettings

SCANNED: Final = 1_000


class RestoreFailed(Exception):
    """The backup can't be restored here. The message is one line for the operator."""


@dataclass(frozen=True, slots=True)
class RestoredRegion(FoundedRegion):
    """The result of a restore, shown to the operator."""

    last_change: ClusterTime
    """Time of the last write in the backup."""
    last_digest: ClusterTime
    """End time of the newest audit trail digest recorded in the backup, or 0 if there is none."""
    last_index: int
    former: FormerSettings


def restore_region(
    config: NodeConfig,
    backup: OpenedBackup,
    *,
    account: AccountId,
    access_key: AccessKeySecret,
    environment: Environment,
    seal: Seal | None = None,
    adopt_settings: Callable[[StateReader], None] | None = None,
) -> RestoredRegion:
    """Creates the region's first node, a voter, in the configured data directory. Blocking: run it in a thread.

    `seal` replaces the configured one. `adopt_settings` gets the state before the node is complete, so that no
    interruption leaves a node without them. With it, the region also keeps its public address.

    After an interruption, the next attempt clears the directory. A directory that already holds a node is rejected.
    Raises `RestoreFailed`, `DirectoryTaken`, `SealError`, `InvalidAccessKey`, `ConfigError`, `StoreError` or `OSError`,
    and any exception from `backup.content`.
    """
    if config.role is not MemberRole.VOTER:
        raise ConfigError("role: a region's first node must be a voter")
    if config.region != backup.region:
        raise ConfigError(f"region: this is a backup of {backup.region!r}, and its key ARNs contain that name")
    check_access_key(account, access_key)
    disk, entropy = environment.disk, environment.entropy
    with new_data_folder(config.data, disk, keep_pending=False):
        _check_room(config.data, backup, environment)
        seal = seal or new_seal(config, disk=disk, entropy=entropy)
        keyring = Keyring(config.region, dict(backup.generations), backup.generations[-1][0])
        state = install_backup(backup, keyring, config.data / INCOMING_NAME, config.data / STATE_FOLDER, disk)
        with closing(state):
            region = _region_of(state.view)
            clock = load_clock(state.view)
            last_change = ClusterTime(0) if clock is None else clock.time
            last_digest = _last_digest(state.view)
            now = ClusterTime(max(environment.clock.wall(), last_change + 1))
            secrets = new_secrets(
                config,
                {name: open_authority(state.view, name, keyring) for name in AuthorityName},
                backup.generations,
                version=region.version,
                entropy=entropy,
                now=WallTime(now),
            )
            former, address = FormerSettings.of(state.view), None
            if adopt_settings is not None:
                adopt_settings(state.view)
                address = former.public_address
            command = RestoreRegion(
                after=backup.snapshot.index,
                member=first_member(config, secrets),
                access_key=seal_access_key(
                    access_key, account=account, operator=True, keyring=keyring, entropy=entropy
                ),
                backup_time=last_change if region.version >= features.BACKUP_TIME.since else ClusterTime(0),
                from_archive=backup.from_archive,
                keeps_public_address=address is not None and region.version >= features.CUSTODY.since,
            )
            running_ns = RunningTime(0) if clock is None else clock.running_ns
            commands = [encode_command(command, region_caller(config.node))]
            if address is not None and not command.keeps_public_address:  # No quorum can reject it in older versions.
                again = SetPublicAddress(address.url, address.ca_certificates, address.uses_system_cas)
                commands.append(encode_command(again, first_operator(command.access_key, config), asked=running_ns))
            payloads = [stamp(one, now, running_ns) for one in commands]
            _begin(config, backup.snapshot, payloads, state, keyring, environment=environment)
        write_secrets(secrets, seal, data=config.data, disk=disk, entropy=entropy)
    return RestoredRegion(access_key, secrets.client_ca, last_change, last_digest, backup.snapshot.index, former)


def _check_room(data: Path, backup: OpenedBackup, environment: Environment) -> None:
    """Requires free space for three times the snapshot: one for its copy, and two because SQLite writes the state
    twice."""
    needed, free = 3 * backup.snapshot_bytes, environment.disk.free(data)
    if free < needed:
        raise RestoreFailed(f"{data}: the restore needs {needed >> 20:,} MiB, but only {free >> 20:,} MiB are free")


def _region_of(view: StateReader) -> RegionRecord:
    region = load_region(view)
    if region is None:
        raise RestoreFailed("the backup has no region")
    if region.version > KNOWN.newest:
        raise RestoreFailed(
            f"the backup is in version {region.version}, which this release doesn't support: install a newer one"
        )
    return region


def _last_digest(view: StateReader) -> ClusterTime:
    newest, after = ClusterTime(0), None
    while rows := view.scan(Table.AUDIT_CHAINS, after=after, limit=SCANNED):
        digests = [decode_record(row, AuditChainRecord).newest for _, row in rows]
        newest = max(newest, *(digest.end for digest in digests if digest is not None), ClusterTime(0))
        after = rows[-1][0]
    return newest


def _begin(
    config: NodeConfig,
    snapshot: SnapshotMeta,
    commands: Sequence[bytes],
    state: StateStore,
    keyring: Keyring,
    *,
    environment: Environment,
) -> None:
    """Writes and applies the first log entries of the restored region. The membership follows the first command."""
    term = Term(snapshot.term + 1)
    membership = encode_membership_entry(Membership(voters=(config.node,)))
    contents = [(EntryKind.COMMAND, command) for command in commands]
    contents.insert(1, (EntryKind.MEMBERSHIP, membership))
    entries = [Entry(term, LogIndex(index), *content) for index, content in enumerate(contents, snapshot.index + 1)]
    keys = keyring.state_keys(keyring.newest)
    with closing(LogStore.create(environment.disk, config.data / LOG_FOLDER, keys, base=snapshot)) as log:
        log.bind(config.node)
        log.write(hard_state=HardState(term, config.node), entries=entries)
    # The command deletes all stored request outcomes: two rows for each write of the region's last minutes.
    for outcome in state.apply_bulk(entries, apply_entry):
        refusal = None if outcome is None else outcome.error()
        if refusal is not None:
            raise RestoreFailed(f"can't start a region from the backup's state: {refusal.message}")
