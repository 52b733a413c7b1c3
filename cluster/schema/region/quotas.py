"""The rows, commands and operations for accounts' usage and quotas."""

from typing import Annotated, ClassVar, Final

from keycluster.cluster import features
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import (
    AfterRestore,
    Effect,
    SentBy,
    no_details,
    read,
    size_only,
    unaudited_internal,
    write,
)
from keycluster.cluster.schema.operation import Scope, operator_operation
from keycluster.cluster.schema.records import Record, StateReader, Table, account_row, load
from keycluster.cluster.types import AccountId, ClusterTime
from keycluster.cluster.versions import Since


class AccountRecord(Record, frozen=True):
    """An account's usage, quota and name. From version 7 on, every account has this row."""

    keys: int = 0
    bytes_used: int = 0  # The bytes charged for its rows (`quotas.py`, `row_charges.py`).
    keys_max: int | None = None  # For all three limits, None means the default.
    aliases_max: int | None = None  # Per key.
    bytes_max: int | None = None
    name: Annotated[str, Since(7)] = ""
    created: Annotated[ClusterTime, Since(7)] = ClusterTime(0)  # For an older account, its oldest root key's time.
    creator: Annotated[str, Since(7)] = ""  # The id of the access key that created it, if that is known.
    # A hash of CreateAccount's parameters, which a repetition must match. Or the id of the access key that opened it.
    opening: Annotated[bytes, Since(7)] = b""
    # The time by which a restore's replay has postponed the account's key deletions, and the time of that backup.
    replayed_pause_ns: Annotated[int, Since(7)] = 0
    replayed_backup: Annotated[ClusterTime, Since(7)] = ClusterTime(0)


def load_account(state: StateReader, account: AccountId) -> AccountRecord:
    return load(state, Table.ACCOUNTS, account_row(account), AccountRecord) or AccountRecord()


class CountKeys(Body, frozen=True, tag=35):
    """Internal, without fields: counts the next batch of rows that predate quotas (quotas.py, row_charges.py)."""

    since: ClassVar[int] = features.ACCOUNT_QUOTAS.since


class SetAccountQuota(Body, frozen=True, tag=72):
    """Updates an account's quota. A field that is None leaves that limit unchanged."""

    since: ClassVar[int] = features.ACCOUNT_QUOTAS.since

    account: AccountId
    keys_max: int | None
    aliases_max: int | None
    bytes_max: int | None


DECLARATIONS: Final = (
    read(
        operator_operation(
            "DescribeAccount",
            "Returns an account's name, state, usage and quota, and the evidence of its erasure.",
            custody=False,
            scopes=(Scope.READ,),
            shown=(),
        ),
        recorded=("account",),
        resources=(),
    ),
    write(
        SetAccountQuota,
        operator_operation(
            "SetAccountQuota",
            "Changes an account's quota of keys, aliases and bytes.",
            custody=False,
            scopes=(),
            shown=("Account", "KeysMax", "AliasesMax", "BytesMax"),
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={
            "account": lambda body: body.account,
            "keys_max": lambda body: body.keys_max,
            "aliases_max": lambda body: body.aliases_max,
            "bytes_max": lambda body: body.bytes_max,
        },
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.NEITHER, has_steps=False, advice="the quota is that of the backup: set it again"),
    ),
    unaudited_internal(CountKeys, grows=False, cost=size_only),
)
