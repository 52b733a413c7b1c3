"""Finds every sealed secret in the state, so that it can be resealed under a new domain key generation.

The leader, which reseals the secrets, and `apply`, which writes them to their rows, walk the state with the same
function. A secret that this module misses is lost when its generation is retired.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from hashlib import sha256
from typing import Any, Final, override

from msgspec.structs import replace

from keycluster.cluster.crypto.hierarchy import Purpose
from keycluster.cluster.crypto.token import TAG_BYTES, TokenInvalid, TokenMeta, generation_of
from keycluster.cluster.key_specs import SYMMETRIC_DEFAULT
from keycluster.cluster.schema.audit.digests import DigestKeyRecord
from keycluster.cluster.schema.iam.credentials import AccessKeyRecord
from keycluster.cluster.schema.iam.issuers import DiscoveryRecord
from keycluster.cluster.schema.key_stores.records import HsmClusterRecord, KeyStoreRecord
from keycluster.cluster.schema.keys.records import KeyRecord
from keycluster.cluster.schema.multi_region.links import LinkRecord
from keycluster.cluster.schema.records import Record, StateReader, Table, decode_record
from keycluster.cluster.schema.region.backups import RecoveryKeyRecord
from keycluster.cluster.schema.region.members import JoinTokenRecord
from keycluster.cluster.schema.region.rotation import AuthorityRecord, Place

BEGINNING: Final[Place] = (0, b"")
STEP_ROWS: Final = 64
STEP_BYTES: Final = 32 << 10
"""The size limit of one batch to reseal. With `STEP_ROWS`, it keeps the leader's work to a few milliseconds."""
SCANNED: Final = 8  # Rows read per scan. One row can be 180 kB.


@dataclass(frozen=True, slots=True)
class SealedSecret:
    sealed: bytes
    bound_to: TokenMeta | tuple[Purpose, bytes]
    """The associated data: a key token's metadata, or the purpose and owner of any other secret."""

    @property
    def tag(self) -> bytes:
        """The authentication tag, which identifies the secret in a command without copying the old ciphertext there."""
        return self.sealed[-TAG_BYTES:]

    @override
    def __repr__(self) -> str:
        return f"SealedSecret({self.bound_to})"


def _row_key(key: bytes, _record: Any) -> bytes:
    return key


def _public_key_hash(_key: bytes, record: Any) -> bytes:
    return sha256(record.public_key).digest()


@dataclass(frozen=True, slots=True)
class SealedFields:
    record: type[Record]
    purpose: Purpose
    names: tuple[str, ...]
    owner: Callable[[bytes, Any], bytes] = _row_key


SEALED_FIELDS: Final[Mapping[int, SealedFields]] = {
    Table.ACCESS_KEYS: SealedFields(AccessKeyRecord, Purpose.ACCESS_KEY, ("secret_sealed",)),
    Table.AUTHORITIES: SealedFields(AuthorityRecord, Purpose.AUTHORITY, ("private_key_sealed",)),
    Table.JOIN_TOKENS: SealedFields(JoinTokenRecord, Purpose.JOIN_TOKEN, ("secret_sealed",)),
    Table.DIGEST_KEY: SealedFields(DigestKeyRecord, Purpose.DIGEST_KEY, ("private_key_sealed",), _public_key_hash),
    Table.HSM_CLUSTERS: SealedFields(HsmClusterRecord, Purpose.HSM_CLIENT, ("private_key_sealed",)),
    Table.KEY_STORES: SealedFields(KeyStoreRecord, Purpose.HSM_PASSWORD, ("password_sealed", "next_password_sealed")),
    Table.RECOVERY_KEY: SealedFields(RecoveryKeyRecord, Purpose.RECOVERY, ("authentication_sealed",), _public_key_hash),
    Table.ISSUER_DISCOVERY: SealedFields(DiscoveryRecord, Purpose.ISSUER_TOKEN, ("bearer_token_sealed",)),
    Table.LINKS: SealedFields(LinkRecord, Purpose.LINK, ("private_keys_sealed",)),
}
"""The sealed fields of each table. In addition, the rows of `Table.KEYS` contain key tokens."""


@dataclass(frozen=True, slots=True)
class SealedRow:
    """A decoded row that may contain sealed secrets."""

    table: Table
    key: bytes
    record: Record
    size: int

    def secrets(self) -> list[SealedSecret]:
        record = self.record
        if isinstance(record, KeyRecord):
            found = [SealedSecret(one.token, token_meta(record, one.id)) for one in record.backing_keys]
            if record.imported is not None:
                found += [SealedSecret(one.token, import_meta(record, one.id)) for one in record.imported.secrets]
        else:
            fields = SEALED_FIELDS[self.table]
            bound_to = fields.purpose, fields.owner(self.key, record)
            found = [SealedSecret(getattr(record, name), bound_to) for name in fields.names]
        return [secret for secret in found if secret.sealed]

    def outdated(self, generation: int) -> list[SealedSecret]:
        """Returns the row's secrets that are sealed under any generation other than `generation`."""
        return [secret for secret in self.secrets() if generation_claimed(secret.sealed) not in (generation, None)]

    def with_secrets(self, new: Mapping[bytes, bytes]) -> Record:
        """Returns the row's record with its sealed secrets replaced according to `new`, which maps old to new."""
        record = self.record
        if isinstance(record, KeyRecord):
            backing_keys = tuple(replace(one, token=new.get(one.token, one.token)) for one in record.backing_keys)
            if record.imported is not None:
                secrets = tuple(replace(one, token=new.get(one.token, one.token)) for one in record.imported.secrets)
                record = replace(record, imported=replace(record.imported, secrets=secrets))
            return replace(record, backing_keys=backing_keys)
        old = {name: getattr(record, name) for name in SEALED_FIELDS[self.table].names}
        return replace(record, **{name: new.get(sealed, sealed) for name, sealed in old.items()})


def token_meta(key: KeyRecord, backing_key_id: bytes) -> TokenMeta:
    """Returns the metadata that the token of one of the key's backing keys is bound to."""
    return TokenMeta(
        account=key.account,
        key_id=key.key_id,
        backing_key_id=backing_key_id,
        spec=key.spec,
        usage=key.usage,
        origin=key.origin,
    )


def import_meta(key: KeyRecord, secret_id: bytes) -> TokenMeta:
    """Returns the metadata that an import token's secret is bound to. No real key has the usage IMPORT."""
    return TokenMeta(
        account=key.account,
        key_id=key.key_id,
        backing_key_id=secret_id,
        spec=SYMMETRIC_DEFAULT,
        usage="IMPORT",
        origin=key.origin,
    )


def generation_claimed(sealed: bytes) -> int | None:
    """Returns the generation in a sealed secret's header, or None if the bytes are malformed."""
    try:
        return generation_of(sealed)
    except TokenInvalid:
        return None


def sealed_rows(state: StateReader, behind: Place = BEGINNING) -> Iterator[SealedRow]:
    """Yields all rows after `behind` that may contain secrets, in order of table and key."""
    for table in sorted((Table.KEYS, *SEALED_FIELDS)):
        if table < behind[0]:
            continue
        of = KeyRecord if table == Table.KEYS else SEALED_FIELDS[table].record
        after = behind[1] if table == behind[0] else None
        while rows := state.scan(table, after=after, limit=SCANNED):
            for key, value in rows:
                yield SealedRow(Table(table), key, decode_record(value, of), len(value))
            after = rows[-1][0]


def next_step(state: StateReader, behind: Place) -> tuple[list[SealedRow], bool]:
    """Returns the rows that the next command reseals, and whether they are the last."""
    rows: list[SealedRow] = []
    size = 0
    for row in sealed_rows(state, behind):
        if len(rows) == STEP_ROWS or size >= STEP_BYTES:
            return rows, False
        rows.append(row)
        size += row.size
    return rows, True
