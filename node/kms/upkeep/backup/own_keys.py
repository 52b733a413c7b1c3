"""Recognises the region's own keys, in a backup or in the encryption headers of an object store.

A store may get its keys from the region. An archive or a backup that it encrypts with one of them passes every test
while the region runs, and can't be read once the region is lost.
"""

from collections.abc import Iterator
from typing import Final

from keycluster.cluster.schema.keys.aliases import AliasRecord, alias_row
from keycluster.cluster.schema.keys.records import KeyRecord, load_key
from keycluster.cluster.schema.records import StateReader, Table, load
from keycluster.cluster.schema.region.records import load_region
from keycluster.cluster.types import AccountId, KeyId

_ACCOUNT_BYTES: Final = 12


def find_key(state: StateReader, reference: str) -> KeyRecord | None:
    """Returns the key that an id, an ARN or an alias names, in any account. MinIO puts `arn:aws:kms:` before each."""
    *place, name = reference.split(":")
    region = load_region(state)
    has_arn = bool(place) and place[-1].isdigit()
    if region is None or (has_arn and place[-2:-1] != [region.region]):  # A replica elsewhere has the same id.
        return None
    if not name.startswith("alias/"):
        return load_key(state, KeyId(name.removeprefix("key/")))
    for account in [AccountId(place[-1])] if has_arn else _accounts_with_aliases(state):
        if (alias := load(state, Table.ALIASES, alias_row(account, name), AliasRecord)) is not None:
            return load_key(state, alias.key_id)
    return None


def present_material_ids(key: KeyRecord) -> tuple[bytes, ...]:
    """Returns the ids of the backing keys, except those of imported material that is deleted."""
    return tuple(one.id for one in key.backing_keys if one.token or key.imported is None)


def cycle_text(place: object, key: str) -> str:
    return (
        f"the store encrypts {place} with this region's own key {key}, so nothing there could be read after the "
        "region's loss: turn off the bucket's default encryption, or use another store"
    )


def _accounts_with_aliases(state: StateReader) -> Iterator[AccountId]:
    after: bytes | None = None
    while rows := state.scan(Table.ALIASES, after=after, limit=1):
        account = rows[0][0][:_ACCOUNT_BYTES]
        yield AccountId(account.decode())
        after = account + b"\xff"
