"""Raises the region's version, and starts the migrations that the new version needs."""

from hashlib import sha256
from typing import Final

from msgspec.structs import replace

from keycluster.cluster import features
from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.schema.records import ONLY_ROW, SCAN_ROWS, StateWriter, Table, decode_record, delete_rows, store
from keycluster.cluster.schema.region.archive import load_archive
from keycluster.cluster.schema.region.clock import load_clock
from keycluster.cluster.schema.region.members import MemberState, load_members
from keycluster.cluster.schema.region.records import RegionRecord, load_region
from keycluster.cluster.schema.region.rotation import AuthorityRecord, change_rotation
from keycluster.cluster.state_machine.accounts.register import register_older_accounts
from keycluster.cluster.state_machine.iam import session_rows
from keycluster.cluster.state_machine.region.copies import register_older_places
from keycluster.cluster.types import ClusterTime
from keycluster.cluster.versions import KNOWN

REGION_ID_BYTES: Final = 16


def raise_version(state: StateWriter, version: int) -> None:
    """Raises the region's version to `version`, starting with this entry.

    Release 0.1.0 stored the domain keys wrapped to each member. Nothing reads those rows, and every copy of a disk
    would contain them, so version 2 deletes them. Members that 0.1.0 removed still have the domain key, so a new one is
    due.

    Nodes report key usage from this entry on. The entry has no timestamp, but the previous one is only seconds old.
    """
    region, clock = load_region(state), load_clock(state)
    if region is None or not region.version < version <= KNOWN.newest:
        raise InvariantBroken(f"this release knows {KNOWN}, and the region's rises to {version}: install a newer one")
    if any(
        region.version < since <= version
        for since in (features.SESSION_REVOCATION.since, features.SESSION_TOKEN_REVOCATION.since)
    ):
        session_rows.begin_migration(state)
    if region.version < features.OPERATOR_COPIES.since <= version and clock and clock.time != region.founded:
        region = replace(region, copies_since=clock.time)
    uses_since = region.uses_since or (ClusterTime(0) if clock is None else clock.time)
    if region.version < features.DISABLED_MATERIAL.since <= version and clock and clock.time != region.founded:
        region = replace(region, material_uses_since=clock.time)
    if region.version < features.REGION_ID.since <= version:
        region = replace(region, region_id=_new_region_id(state, region))
    if version >= features.REQUIRED_ARCHIVE_ROW.since:
        region = replace(region, has_archive=load_archive(state) is not None)
    store(state, Table.REGION, ONLY_ROW, replace(region, version=version, uses_since=uses_since))
    if region.version < features.ACCOUNTS.since <= version:
        register_older_accounts(state)
    if region.version < features.ERASURE_EVIDENCE.since <= version:
        register_older_places(state, region)
    if region.version < features.HYBRID_WRAPS.since:
        delete_rows(state, Table.WRAPS)
        if any(member.state is MemberState.REMOVED for member in load_members(state)):
            change_rotation(state, generation_due=True)


def _new_region_id(state: StateWriter, region: RegionRecord) -> str:
    """Derives a region id from the CAs' randomly generated keys, because `apply` can't generate random bytes."""
    digest = sha256(b"keycluster/region-id/1" + region.founded.to_bytes(8, "big"))
    for _, row in state.scan(Table.AUTHORITIES, limit=SCAN_ROWS):
        digest.update(decode_record(row, AuthorityRecord).certificate)
    return digest.digest()[:REGION_ID_BYTES].hex()
