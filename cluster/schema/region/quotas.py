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
from keycluster.cluster.schema.region.records import load_region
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
    creator: Annotated[str, Since(7)] = ""  # The id of the access key or person that created it, if that is known.
    # A hash of CreateAccount's parameters, which a repetition must match. Or the id of the access key that opened it.
    opening: Annotated[bytes, Since(7)] = b""
    # The time by which a restore's replay has postponed the account's key deletions, and the time of that backup.
    replayed_pause_ns: Annotated[int, Since(7)] = 0
    replayed_backup: Annotated[ClusterTime, Since(7)] = ClusterTime(0)
    person: Annotated[str, Since(8)] = ""  # The person whose login led to it (`people.py`).
    is_onboarded: Annotated[bool, Since(8)] = False  # Whether a session with the scope `accounts` created it.
    calls_per_second: Annotated[int, Since(8)] = 0  # Its own rate limit, if it has one.


def load_account(state: StateReader, account: AccountId) -> AccountRecord:
    return load(state, Table.ACCOUNTS, account_row(account), AccountRecord) or AccountRecord()


def default_rate_limit(state: StateReader) -> int:
    region = load_region(state)
    return 0 if region is None else region.calls_per_second


def rate_limit_of(account: AccountRecord, default: int) -> int:
    """Returns the calls a second to which the use of the account's keys is limited, or 0 if it isn't."""
    return account.calls_per_second or default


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
    calls_per_second: Annotated[int | None, Since(features.RATE_LIMITS.since)] = None  # 0 removes the limit.


class SetDefaultRateLimit(Body, frozen=True, tag=273):
    since: ClassVar[int] = features.RATE_LIMITS.since

    calls_per_second: int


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
            "Changes an account's quota of keys, aliases and bytes, or its rate limit.",
            custody=False,
            scopes=(),
            shown=("Account", "KeysMax", "AliasesMax", "BytesMax", "CallsPerSecond"),
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={
            "account": lambda body: body.account,
            "keys_max": lambda body: body.keys_max,
            "aliases_max": lambda body: body.aliases_max,
            "bytes_max": lambda body: body.bytes_max,
            "calls_per_second": lambda body: body.calls_per_second,
        },
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.NEITHER, has_steps=False, advice="the quota is that of the backup: set it again"),
    ),
    write(
        SetDefaultRateLimit,
        operator_operation(
            "SetDefaultRateLimit",
            "Limits the use of each account's keys, unless the account has a rate limit of its own.",
            custody=False,
            scopes=(),
            shown=(),
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={"calls_per_second": lambda body: body.calls_per_second},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.NEITHER, has_steps=False, advice="the limit is that of the backup: set it again"),
    ),
    unaudited_internal(CountKeys, grows=False, cost=size_only),
)
