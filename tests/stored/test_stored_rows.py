"""A release's stores open without a node, and the current code can read all of their contents.

This also covers rows that no request exposes, such as a removed node's.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from keycluster.cluster.crypto.hierarchy import Keyring, Purpose
from keycluster.cluster.crypto.token import TokenMeta, open_backing_key, open_secret
from keycluster.cluster.raft.decisions import decode_decision
from keycluster.cluster.raft.messages import Entry, EntryKind, decode_membership_entry
from keycluster.cluster.schema.accounts.guardrail import GuardrailRecord
from keycluster.cluster.schema.accounts.records import AccountNameRecord, SuspensionRecord
from keycluster.cluster.schema.audit.digests import AuditChainRecord, DigestKeyRecord
from keycluster.cluster.schema.commands import decode_outcome, decode_payload
from keycluster.cluster.schema.iam import groups, identities, managed_policies, organisations, services, sessions
from keycluster.cluster.schema.iam.credentials import AccessKeyRecord
from keycluster.cluster.schema.iam.instance_profiles import InstanceProfileRecord
from keycluster.cluster.schema.iam.issuers import IssuerRecord
from keycluster.cluster.schema.iam.oidc_providers import ProviderRecord
from keycluster.cluster.schema.iam.people import PersonRecord
from keycluster.cluster.schema.key_stores import records as key_store_records
from keycluster.cluster.schema.keys import grants
from keycluster.cluster.schema.keys.aliases import AliasRecord
from keycluster.cluster.schema.keys.last_use import KeyUseRecord
from keycluster.cluster.schema.keys.records import KeyRecord
from keycluster.cluster.schema.multi_region import comparisons, links
from keycluster.cluster.schema.records import EMPTY_ROW, Record, Table, decode_record, encode_record
from keycluster.cluster.schema.region import backups, custody, rotation, settings
from keycluster.cluster.schema.region.archive import ArchiveRecord
from keycluster.cluster.schema.region.backups import RecoveryKeyRecord
from keycluster.cluster.schema.region.clock import ClockRecord
from keycluster.cluster.schema.region.copies import FormerPlaceRecord
from keycluster.cluster.schema.region.members import JoinTokenRecord, MemberRecord
from keycluster.cluster.schema.region.operators import BindingRecord
from keycluster.cluster.schema.region.public_address import PublicAddressRecord
from keycluster.cluster.schema.region.quotas import AccountRecord
from keycluster.cluster.schema.region.records import RegionRecord
from keycluster.cluster.schema.region.rotation import AuthorityRecord, GenerationRecord, WrapRecord
from keycluster.cluster.schema.region.voids import VoidsRecord
from keycluster.cluster.schema.requests import PrincipalRecord, RequestOrderRecord, RequestRecord
from keycluster.cluster.schema.roles_anywhere.records import AnchorRecord, CrlRecord, ProfileRecord
from keycluster.cluster.schema.thefts.records import TheftRecord
from keycluster.cluster.types import LogIndex
from keycluster.node.common.seals.sealing import open_secrets
from keycluster.node.common.seals.source import open_seal
from keycluster.node.common.settings.seals import SealConfig, SealKind
from keycluster.node.common.system.environment import real_environment
from keycluster.node.kms.config import load_config
from keycluster.node.kms.upkeep.data_directory import Stores, open_stores
from keycluster.node.kms.upkeep.membership.join_token import parse_join_token
from tests.support.stored.stored_region import ARCHIVES, PASSPHRASE, Manifest, recordings, unpack

ALL = 1_000_000
RECORDS: dict[Table, type[Record]] = {
    Table.REGION: RegionRecord,
    Table.CLOCK: ClockRecord,
    Table.KEYS: KeyRecord,
    Table.ALIASES: AliasRecord,
    Table.REQUESTS: RequestRecord,
    Table.REQUEST_ORDER: RequestOrderRecord,
    Table.PRINCIPALS: PrincipalRecord,
    Table.ACCESS_KEYS: AccessKeyRecord,
    Table.MEMBERS: MemberRecord,
    Table.AUTHORITIES: AuthorityRecord,
    Table.GENERATIONS: GenerationRecord,
    Table.WRAPS: WrapRecord,
    Table.JOIN_TOKENS: JoinTokenRecord,
}
"""The tables of release 0.1.0 whose rows have a value. Every stored region has rows in each."""
SINCE_VERSION_2: dict[Table, type[Record]] = {
    Table.ACCOUNTS: AccountRecord,
    Table.AUDIT_CHAINS: AuditChainRecord,
    Table.DIGEST_KEY: DigestKeyRecord,
    Table.KEY_USES: KeyUseRecord,
    Table.HSM_CLUSTERS: key_store_records.HsmClusterRecord,
    Table.KEY_STORES: key_store_records.KeyStoreRecord,
    Table.USERS: identities.UserRecord,
    Table.ROLES: identities.RoleRecord,
    Table.IDENTITIES: identities.IdentityRecord,
    Table.IDENTITY_COUNTS: identities.IdentityCountsRecord,
    Table.ISSUERS: IssuerRecord,
    Table.GRANTS: grants.GrantRecord,
    Table.KEY_GRANTS: grants.KeyGrantsRecord,
    Table.GRANTEES: grants.GranteeRecord,
    Table.SERVICES: services.ServiceRecord,
    Table.SERVICE_ACCOUNTS: services.ServiceAccountRecord,
    Table.RECOVERY_KEY: RecoveryKeyRecord,
    Table.ROTATION: rotation.RotationRecord,
}
SINCE_VERSION_3: dict[Table, type[Record]] = {
    Table.MANAGED_POLICIES: managed_policies.ManagedPolicyRecord,
    Table.POLICY_DOCUMENTS: managed_policies.DocumentRecord,
    Table.ATTACHMENT_COUNTS: managed_policies.AttachmentCountsRecord,
    Table.GROUPS: groups.GroupRecord,
    Table.GROUP_NAMES: groups.GroupNameRecord,
    Table.SESSION_TERMS: sessions.SessionTermsRecord,
    Table.SESSION_COUNTS: sessions.SessionCountRecord,
    Table.OIDC_PROVIDERS: ProviderRecord,
    Table.ORGANISATION_ACCOUNTS: organisations.MembershipRecord,
    Table.LINKS: links.LinkRecord,
    Table.LAST_BACKUP: backups.LastBackupRecord,
}
TABLES = {"0.1.0": RECORDS, "0.2.0": RECORDS | SINCE_VERSION_2, "0.3.0": RECORDS | SINCE_VERSION_2 | SINCE_VERSION_3}
TABLES["0.4.0"] = TABLES["0.3.0"] | {Table.INSTANCE_PROFILES: InstanceProfileRecord}
TABLES["0.5.0"] = TABLES["0.4.0"] | {
    Table.CUSTODY_CHANGES: custody.CustodyHistory,
    Table.COMPARISONS: comparisons.ComparisonRecord,
}
TABLES["0.7.0"] = TABLES["0.6.0"] = TABLES["0.5.0"]
TABLES["0.8.0"] = TABLES["0.7.0"] | {Table.FORMER_PLACES: FormerPlaceRecord}
OTHER_TABLES: dict[str, dict[Table, type[Record]]] = {
    "setup": {Table.PUBLIC_ADDRESS: PublicAddressRecord},
    "timelines": {Table.ARCHIVE: ArchiveRecord, Table.VOIDS: VoidsRecord},
    "hsm-rotated": {Table.HSM_CLUSTERS: key_store_records.HsmClusterRecord},
    "hsm-rotating": {Table.HSM_CLUSTERS: key_store_records.HsmClusterRecord},
    "hsm-automatic": {Table.HSM_CLUSTERS: key_store_records.HsmClusterRecord},
    "accounts": {
        Table.ACCOUNT_NAMES: AccountNameRecord,
        Table.SUSPENSIONS: SuspensionRecord,
        Table.GUARDRAIL: GuardrailRecord,
    },
    "theft": {
        Table.OPERATOR_BINDINGS: BindingRecord,
        Table.PEOPLE: PersonRecord,
        Table.TRUST_ANCHORS: AnchorRecord,
        Table.CERTIFICATE_PROFILES: ProfileRecord,
        Table.CRLS: CrlRecord,
        Table.THEFTS: TheftRecord,
    },
    "killed-lagging": {},
    "killed-dead": {},
    "standby": {
        Table.ARCHIVE: ArchiveRecord,
        Table.SETTINGS: settings.SettingsRecord,
        Table.FORMER_RECOVERY_KEYS: backups.FormerRecoveryKey,
        Table.QUORUM: custody.QuorumRecord,
        Table.APPROVAL_REQUESTS: custody.ApprovalRequestRecord,
    },
}
"""The other kinds of recordings, and the tables for which they exist."""
EMPTY = {Table.ACCOUNT_KEYS, Table.DUE}  # Their rows have only a key.


@pytest.mark.smoke
@pytest.mark.parametrize("archive", ARCHIVES)
def test_every_row_and_secret_opens(archive: str, tmp_path: Path) -> None:
    """Checks each node's rows, log entries and sealed secrets."""
    region = unpack(ARCHIVES[archive], tmp_path)
    for name in region.names:
        tables = TABLES[archive.rpartition("-")[2]]
        check_rows(*read_node(region.folder / name, tables, required={*tables, *EMPTY}), region.manifest)


@pytest.mark.smoke
@pytest.mark.parametrize(("kind", "archive"), [(kind, name) for kind in OTHER_TABLES for name in recordings(kind)])
def test_rows_of_the_other_recordings_keep_their_bytes(kind: str, archive: str, tmp_path: Path) -> None:
    region = unpack(recordings(kind)[archive], tmp_path)
    tables = TABLES[archive.rpartition("-")[2]] | OTHER_TABLES[kind]
    for name in region.names:
        read_node(region.folder / name, tables, required={*OTHER_TABLES[kind]})


def read_node(
    folder: Path, tables: dict[Table, type[Record]], *, required: set[Table]
) -> tuple[dict[Table, list[Any]], Keyring]:
    """Decodes a node's log and these tables. The `required` ones must have rows."""
    with opened(folder) as (stores, keyring):
        rows = {table: stores.state.view.scan(table, limit=ALL) for table in Table}
        entries = stores.log.entries(stores.log.first_index, LogIndex(stores.log.last_index + 1), bytes_max=ALL)
    assert {table for table in required if not rows[table]} == set()
    assert {row for table in EMPTY for _, row in rows[table]} == {EMPTY_ROW}
    found = {table: [decode_record(row, kind) for _, row in rows[table]] for table, kind in tables.items()}
    for table in tables:  # Later fields must not change the bytes of a stored row.
        assert [encode_record(record) for record in found[table]] == [row for _, row in rows[table]], table.name
    assert entries[-1].index == stores.log.last_index
    for entry in entries:
        read_entry(entry)
    return found, keyring


@contextmanager
def opened(folder: Path) -> Iterator[tuple[Stores, Keyring]]:
    """Opens and verifies the stores as a starting node does."""
    config, environment = load_config(folder / "node.toml"), real_environment()
    if config.seal.kind is SealKind.PASSPHRASE:
        with (folder / PASSPHRASE).open("rb") as given:
            seal = open_seal(
                replace(config, seal=SealConfig(SealKind.PASSPHRASE, descriptor=given.fileno())), disk=environment.disk
            )
    else:
        seal = open_seal(config, disk=environment.disk)
    secrets = open_secrets(seal, region=config.region, node=config.node, data=config.data, disk=environment.disk)
    stores = open_stores(config, secrets, environment=environment)
    try:
        yield stores, secrets.keyring()
    finally:
        stores.log.close()
        stores.state.close()


def read_entry(entry: Entry) -> None:
    """Raises if a node couldn't apply the entry, or send it to a lagging member."""
    if entry.kind is EntryKind.COMMAND:
        decode_payload(entry.payload)
    elif entry.kind is EntryKind.MEMBERSHIP:
        decode_membership_entry(entry.payload)
    elif entry.kind is EntryKind.DECISION:
        decode_decision(entry)


def check_rows(found: dict[Table, list[Any]], keyring: Keyring, manifest: Manifest) -> None:
    """Checks that the rows match the manifest, and that their secrets can be unsealed."""

    def secret(purpose: Purpose, sealed: bytes, owner: bytes) -> bytes:
        return open_secret(keyring, purpose, sealed, owner=owner)

    accounts = {key.account for key in manifest.keys}  # `Features` and `Access` have their own accounts.
    keys = [key for key in found[Table.KEYS] if key.account in accounts]
    assert {key.key_id for key in keys} == {key.key_id for key in manifest.keys}
    for key in keys:
        for backing_key in key.backing_keys:
            meta = TokenMeta(
                account=key.account,
                key_id=key.key_id,
                backing_key_id=backing_key.id,
                spec=key.spec,
                usage=key.usage,
                origin=key.origin,
            )
            open_backing_key(keyring, backing_key.token, meta)
    assert {member.node: member.state for member in found[Table.MEMBERS]} == manifest.members
    assert {
        row.access_key_id: secret(Purpose.ACCESS_KEY, row.secret_sealed, row.access_key_id.encode()).decode()
        for row in found[Table.ACCESS_KEYS]
        if row.account in accounts
    } == {access_key.access_key_id: access_key.secret for access_key in manifest.access_keys}
    tokens = {
        row.token_id: secret(Purpose.JOIN_TOKEN, row.secret_sealed, row.token_id) for row in found[Table.JOIN_TOKENS]
    }
    issued = parse_join_token(manifest.join_token)
    assert tokens[issued.token_id] == issued.secret
    for row in found[Table.AUTHORITIES]:
        assert secret(Purpose.AUTHORITY, row.private_key_sealed, row.name.encode())
    for row in found[Table.REQUESTS]:
        decode_outcome(row.outcome)
