"""Checks at the end of a run that each account's recorded usage matches its resources and is within its quota."""

from collections import Counter
from collections.abc import Callable
from typing import Final

from keycluster.cluster.schema.keys.grants import load_key_grants
from keycluster.cluster.schema.keys.records import KeyRecord
from keycluster.cluster.schema.records import SCAN_ROWS, StateReader, Table, decode_record
from keycluster.cluster.schema.region.quotas import load_account
from keycluster.cluster.schema.region.records import load_region
from keycluster.cluster.state_machine.quotas import in_blocks
from keycluster.cluster.state_machine.row_charges import CHARGED_TABLES, charge_for, is_surveyed
from keycluster.cluster.types import AccountId, KeyId

CHECKER: Final = "accounts"


def look_at_accounts(state: StateReader, found: Callable[[str, str], None]) -> None:
    """Compares each account's usage row with the rows that it owns. Skips rows that the region hasn't counted yet."""
    region = load_region(state)
    if region is None:
        return
    keys, size = Counter[AccountId](), Counter[AccountId]()
    after: bytes | None = None
    while rows := state.scan(Table.KEYS, after=after, limit=SCAN_ROWS):
        for key_id, row in rows:
            account = decode_record(row, KeyRecord).account
            size[account] += load_key_grants(state, KeyId(key_id.decode())).bytes_used
            if key_id.decode() <= region.counted:
                keys[account] += 1
                size[account] += in_blocks(row)
        after = rows[-1][0]
    size.update(_other_charges(state))
    counted = {AccountId(row.decode()) for row, _ in state.scan(Table.ACCOUNTS, limit=SCAN_ROWS)}
    for account in sorted(counted | keys.keys()):
        record = load_account(state, account)
        if (record.keys, record.bytes_used) != (keys[account], size[account]):
            found(
                CHECKER,
                f"{account} has {keys[account]} keys of {size[account]} bytes and is charged with {record.keys} of "
                f"{record.bytes_used}",
            )
        if record.keys_max is not None and keys[account] > record.keys_max:  # The quota was set before any key existed.
            found(CHECKER, f"{account} may have {record.keys_max} keys and has {keys[account]}")


def _other_charges(state: StateReader) -> Counter[AccountId]:
    size = Counter[AccountId]()
    for table in CHARGED_TABLES:
        after: bytes | None = None
        while rows := state.scan(table, after=after, limit=SCAN_ROWS):
            for key, row in rows:
                account, charge = charge_for(table, key, row)
                size[account] += charge if is_surveyed(state, table, key) else 0
            after = rows[-1][0]
    return size
