"""The rows of trust anchors, profiles and CRLs, and the sources that their sessions depend on.

docs/internals/decisions/certificates.md has the rules M1 to M7, which the code cites.
"""

import re
from bisect import bisect_left
from collections.abc import Iterator
from dataclasses import dataclass
from hashlib import sha256
from typing import Final

from keycluster.cluster.schema.iam.identities import Tags
from keycluster.cluster.schema.records import Record, StateReader, Table, load
from keycluster.cluster.schema.region.records import RegionRecord
from keycluster.cluster.types import AccountId, ClusterTime

ID_PATTERN: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
AUTHORITIES_MAX: Final = 10
ANCHOR_CRLS_MAX: Final = 10
ENTRY_BYTES: Final = 8
"""An *entry* is a truncated hash of a certificate's issuer and serial number. A collision can only revoke too much."""
CRL_ENTRIES_MAX: Final = 8_000


class AuthorityRecord(Record, frozen=True):
    """One CA certificate of a trust anchor."""

    key: str  # A hash of its public key. A renewed certificate has the same, so its sessions go on.
    subject: str
    expires: ClusterTime


class Bundle(Record, frozen=True):
    pem: str
    authorities: tuple[AuthorityRecord, ...]


class Revocations(Record, frozen=True):
    """The content of a verified CRL."""

    issuer: str
    issued: ClusterTime
    entries: bytes  # Sorted and joined.
    scope: str = ""  # A hash of its signer's key and its distribution point. One CA can have a CRL for each.

    @property
    def digest(self) -> str:
        """Stands for the CRL in audit records. A CRL that is issued again with the same entries has the same."""
        return sha256(self.entries).hexdigest()

    def __len__(self) -> int:
        return len(self.entries) // ENTRY_BYTES

    def __iter__(self) -> Iterator[bytes]:
        return map(self._entry, range(len(self)))

    def __contains__(self, entry: bytes) -> bool:
        return self._entry(bisect_left(range(len(self)), entry, key=self._entry)) == entry

    def _entry(self, place: int) -> bytes:
        return self.entries[place * ENTRY_BYTES : (place + 1) * ENTRY_BYTES]


class ResourceRecord(Record, frozen=True):
    """The fields that trust anchors, profiles and CRLs share."""

    account: AccountId
    id: str
    name: str
    enabled: bool
    created: ClusterTime
    updated: ClusterTime
    tags: Tags


class AnchorRecord(ResourceRecord, frozen=True):
    bundle: Bundle
    crls: tuple[str, ...] = ()  # Their ids.


class ProfileRecord(ResourceRecord, frozen=True):
    role_arns: tuple[str, ...]
    seconds: int
    accepts_session_name: bool
    policy: str
    policy_arns: tuple[str, ...]


class CrlRecord(ResourceRecord, frozen=True):
    """The CRL itself is in CRL_FILES, which no login reads."""

    anchor: str
    revocations: Revocations


@dataclass(frozen=True, slots=True)
class Kind[R: ResourceRecord]:
    """Trust anchors, profiles or CRLs."""

    noun: str
    in_arn: str
    table: Table
    record: type[R]
    most: int
    """Per account."""

    def arn(self, region: RegionRecord, account: str, resource_id: str) -> str:
        return f"arn:{region.partition}:rolesanywhere:{region.region}:{account}:{self.in_arn}/{resource_id}"

    def id_in(self, region: RegionRecord, account: str, arn: str) -> str:
        """Returns "" unless it is an ARN of this kind, region and account."""
        resource_id = arn.rpartition("/")[2]
        return resource_id if arn == self.arn(region, account, resource_id) else ""

    def load(self, state: StateReader, account: str, resource_id: str) -> R | None:
        is_id = ID_PATTERN.fullmatch(resource_id) is not None
        return load(state, self.table, resource_row(account, resource_id), self.record) if is_id else None


ANCHORS: Final = Kind("trust anchor", "trust-anchor", Table.TRUST_ANCHORS, AnchorRecord, 50)
PROFILES: Final = Kind("profile", "profile", Table.CERTIFICATE_PROFILES, ProfileRecord, 250)
CRLS: Final = Kind("CRL", "crl", Table.CRLS, CrlRecord, 50)


def resource_row(account: str, resource_id: str = "") -> bytes:
    return f"{account}{resource_id}".encode()


def authority_source(anchor: str, key: str) -> str:
    """Like the next two, it has a slash, which keeps it out of a grant's origin."""
    return f"authority/{anchor}/{key}"


def profile_source(profile: str, role_arn: str) -> str:
    return f"profile/{profile}/{role_arn}"


def entry_source(anchor: str, entry: bytes) -> str:
    return f"certificate/{anchor}/{entry.hex()}"
