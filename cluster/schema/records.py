"""The tables of the applied state, and the functions that read and write rows. Each subject defines its records.

Every row is a msgpack array of its record's fields, in order. New fields are only ever added at the end, with a default
and the version that introduces them (`cluster/versions.py`). No field is removed or changes its meaning.

Times are cluster time in nanoseconds, unless their type is `RunningTime`. Secrets are stored sealed (`token.py`), and
the reprs of records leave them out.
"""

from contextlib import AbstractContextManager
from enum import IntEnum
from typing import Any, Protocol

import msgspec
from msgspec import Struct

from keycluster.cluster.types import AccountId
from keycluster.cluster.versions import encode

ONLY_ROW = b""
EMPTY_ROW = b""
SCAN_ROWS = 256  # Rows that a scan of a small table reads at a time.


class Table(IntEnum):
    """The tables of the applied state, with the numbers that the store uses. Each comment gives the key of a row."""

    REGION = 1  # empty: there is only one row.
    CLOCK = 2  # empty: there is only one row.
    KEYS = 3  # key id
    ACCOUNT_KEYS = 4  # account 12 ‖ key id; the row is empty. The order of ListKeys.
    ALIASES = 5  # account 12 ‖ alias name. The order of ListAliases.
    DUE = 6  # DueKind u8 ‖ time u64 ‖ key id or account; the row is empty. The schedule of maintenance.
    REQUESTS = 7  # principal hash 16 ‖ request id 16
    REQUEST_ORDER = 8  # principal hash 16 ‖ sequence u64. The order in which a principal's stored outcomes expire.
    PRINCIPALS = 9  # principal hash 16
    ACCESS_KEYS = 10  # access key id
    MEMBERS = 11  # node id
    AUTHORITIES = 12  # name
    GENERATIONS = 13  # generation u32
    WRAPS = 14  # generation u32 ‖ node id
    JOIN_TOKENS = 15  # join token id 16
    ACCOUNTS = 16  # account 12. This table and all later ones exist from version 2 on.
    CHANGES = 17  # event id 16
    AUDIT_FILES = 20  # account 12 ‖ log index u64 ‖ position u16. Audit files that no digest lists yet.
    AUDIT_CHAINS = 21  # account 12
    DIGEST_KEY = 22  # empty: there is only one row.
    KEY_USES = 23  # key id; later also the name of an access key, role or material (`state_machine/keys/last_use.py`)
    HSM_CLUSTERS = 24  # account 12 ‖ cluster id. Tables 24 to 28 are defined in `key_stores/records.py`.
    KEY_STORES = 25  # custom key store id
    ACCOUNT_KEY_STORES = 26  # account 12 ‖ custom key store id; the row is empty.
    STORE_KEYS = 27  # custom key store id ‖ key id; the row is empty. The keys that block a store's deletion.
    HSM_DELETIONS = 28  # custom key store id ‖ HSM key's name 16; the row is empty. Pending deletions in HSMs.
    USERS = 30  # account 12 ‖ name in lower case. Tables 30 to 35 are defined in `iam/`.
    ROLES = 31  # account 12 ‖ name in lower case
    IDENTITIES = 32  # unique id of a user or role
    IDENTITY_COUNTS = 33  # account 12
    SESSION_ENDS = 34  # expiry u64 ‖ access key id; the row is empty. Sessions in order of expiry.
    ISSUERS = 35  # URL
    SOURCE_SESSIONS = 36  # source hash 16 ‖ log index u64 ‖ access key id; the row is empty. See `sessions.py`.
    REVOCATIONS = 37  # source hash 16
    SESSION_COUNTS = 38  # account 12 ‖ hash 16 of a role's unique id or of a caller
    ACCOUNT_SESSIONS = 39  # account 12 ‖ unique id of the role or user, if any ‖ access key id; the row is empty.
    GRANTS = 40  # key id ‖ grant id 32. Tables 40 to 44 are defined in `grants.py`.
    KEY_GRANTS = 41  # 1 u8, or 0 if the key is deleted ‖ key id
    GRANTEES = 42  # key id ‖ principal hash 16. Tells a request whether any grant may apply to it.
    GRANTEE_GRANTS = 43  # key id ‖ principal hash 16 ‖ form 16 ‖ values 16 ‖ grant id; the row is empty.
    RETIRABLE_GRANTS = 44  # principal hash 16 ‖ grant id ‖ key id; the row is empty. Order of ListRetirableGrants.
    SHARED_KEYS = 45  # account 12 or `*` ‖ key id; the row is empty. Keys whose policy may allow that account.
    SERVICES = 46  # name. Tables 46 and 47 are defined in `services.py`.
    SERVICE_ACCOUNTS = 47  # account 12
    SESSION_MIGRATION = 48  # empty: there is at most one row. It is in `sessions.py`.
    KEY_UPDATES = 103  # region ‖ 0 ‖ key id. Tables 103 to 105: `multi_region/records.py`, from version 3 on.
    UPDATE_QUEUES = 104  # region ‖ 0 ‖ account 12 ‖ time u64 ‖ key id; the row is empty.
    RELATED_KEYS = 105  # region ‖ 0 ‖ key id; the row is empty. The keys that have a related key in that region.
    SESSION_TERMS = 85  # account 12 ‖ access key id. Defined in `sessions.py`, from version 3 on.
    ORGANISATION_ACCOUNTS = 88  # account 12. It is in `organisations.py`, from version 3 on.
    FORMER_RECOVERY_KEYS = 49  # the recovery key's id. Defined in `backups.py`, from version 5 on.
    RECOVERY_KEY = 50  # empty: there is only one row.
    LAST_BACKUP = 51  # empty: there is only one row. It is in `backups.py`. From version 3 on.
    ARCHIVE = 52  # empty: there is at most one row. Tables 52 and 53: `region/archive.py`, from version 4 on.
    UNARCHIVED = 53  # log index u64 ‖ key id; the row is empty. Keys whose held material waits for the archive.
    PUBLIC_ADDRESS = 54  # empty: there is at most one row. It is in `region/public_address.py`, from version 4 on.
    FORGOTTEN = 55  # node id
    ROTATION = 56  # empty: there is only one row. It is in `region/rotation.py`.
    SETTINGS = 57  # empty: there is at most one row. It is in `region/settings.py`, from version 5 on.
    VOIDS = 58  # empty: there is at most one row. It is in `region/voids.py`, from version 4 on.
    TERMS = 59  # 2^64 - 1 - term, u64. Defined in `region/terms.py`, from version 7 on.
    AUDIT_SPOOLS = 65  # node id. Tables 65 and 66 are defined in `audit/spools.py`, from version 3 on.
    AUDIT_INCIDENTS = 66  # time u64 ‖ node id
    SURVEY = 60  # empty (`row_charges.py`); from version 4 on, "policies" or "recheck" ‖ account (`policy_review.py`)
    COSTLY_POLICIES = 61  # table u8 ‖ key of a row with policies, or 0xFF ‖ account 12 ‖ unique id (`policy_review.py`)
    QUORUM = 62  # empty: there is at most one row. Tables 62 to 64: `region/custody.py`, from version 5 on.
    APPROVAL_REQUESTS = 63  # log index u64
    CUSTODY_CHANGES = 64  # the event's name in the audit trail
    TIME_CORRECTION = 106  # empty: there is at most one row. It is in `region/clock.py`, from version 4 on.
    WAITING_PERIODS = 107  # key id or account ‖ date u64. Defined in `waiting_periods.py`, from version 4 on.
    MANAGED_POLICIES = 70  # account 12 ‖ name in lower case. Tables 70 to 74: `managed_policies.py`, from version 3 on.
    POLICY_DOCUMENTS = 71  # account 12 ‖ name in lower case. The default version, which is all that decisions read.
    POLICY_VERSIONS = 72  # account 12 ‖ policy's unique id ‖ version number u32
    ATTACHMENTS = 73  # account 12 ‖ policy hash 16 ‖ PolicyUse u8 ‖ holder's unique id; the row is empty.
    ATTACHMENT_COUNTS = 74  # account 12 ‖ policy hash 16
    GROUPS = 75  # account 12 ‖ unique id. Tables 75 to 77 are defined in `groups.py`, from version 3 on.
    GROUP_NAMES = 76  # account 12 ‖ name in lower case
    GROUP_MEMBERS = 77  # account 12 ‖ group's unique id ‖ user's unique id; the row is empty.
    INSTANCE_PROFILES = 78  # account 12 ‖ name in lower case. Tables 78, 79: `instance_profiles.py`, from version 4 on.
    ROLE_PROFILES = 79  # account 12 ‖ role's unique id ‖ profile's name in lower case; the row is empty.
    ISSUER_DISCOVERY = 90  # URL. Tables 90 to 93 are defined in `issuers.py`, from version 3 on.
    ISSUER_FETCHES = 91  # URL
    OIDC_PROVIDERS = 92  # account 12 ‖ URL
    DELETED_PROVIDERS = 93  # account 12 ‖ URL; the row is empty. The account accepts none of this issuer's tokens.
    LINKS = 96  # the other region's name. Defined in `links.py`, from version 3 on.
    COMPARISONS = 97  # the other region's name. Defined in `comparisons.py`, from version 5 on.
    ACCOUNT_NAMES = 108  # name. Tables 108 to 112 are defined in `accounts/`, from version 7 on.
    ROOT_KEYS = 109  # account 12 ‖ access key id; the row is empty. A root's access keys, except operators'.
    SUSPENSIONS = 110  # account 12
    ACCOUNT_SWEEPS = 111  # account 12 ‖ log index u64
    GUARDRAIL = 112  # empty: there is at most one row.
    SCRUBS = 113  # node id. Tables 113 to 115 are defined in `region/copies.py`, from version 8 on.
    FORMER_PLACES = 114  # name
    FORMER_TIMELINES = 115  # timeline
    OPERATOR_BINDINGS = 116  # name. It is in `region/operators.py`, from version 8 on.
    PEOPLE = 117  # the person's id. It is in `iam/people.py`, from version 8 on.
    TRUST_ANCHORS = 120  # account 12 ‖ id, like the next three. They are in `roles_anywhere/`, from version 8 on.
    CERTIFICATE_PROFILES = 121
    CRLS = 122
    CRL_FILES = 123  # The row is the imported file.
    THEFTS = 126  # "theft" or "permit". Defined in `thefts/records.py`, from version 8 on.


class Record(Struct, frozen=True, array_like=True, gc=False):
    """The base class of all rows and their parts. They are immutable values, and never part of a reference cycle."""


class StateReader(Protocol):
    """Reads applied rows. Implemented by `StateView`, and by `StateTx`, which also sees its own uncommitted writes."""

    def get(self, table: int, key: bytes, /) -> bytes | None: ...

    def scan(
        self, table: int, *, prefix: bytes = b"", after: bytes | None = None, limit: int
    ) -> list[tuple[bytes, bytes]]: ...


class StateWriter(StateReader, Protocol):
    """Reads and writes rows in `apply`. Implemented by `StateTx`.

    If an exception leaves a `savepoint` block, all writes made inside the block are rolled back.
    """

    def put(self, table: int, key: bytes, value: bytes, /) -> None: ...

    def delete(self, table: int, key: bytes, /) -> None: ...

    def savepoint(self) -> AbstractContextManager[None]: ...


_DECODERS: dict[type[Record], msgspec.msgpack.Decoder[Any]] = {}


def encode_record(record: Record) -> bytes:
    return encode(record)


def decode_record[RecordType: Record](row: bytes, of: type[RecordType]) -> RecordType:
    """Decodes a row. msgspec's errors propagate: the store has authenticated the row, so they can only be a bug."""
    decoder = _DECODERS.get(of)
    if decoder is None:
        decoder = _DECODERS[of] = msgspec.msgpack.Decoder(of)
    return decoder.decode(row)  # type: ignore[no-any-return]  # The table of decoders isn't generic.


def load[RecordType: Record](state: StateReader, table: Table, key: bytes, of: type[RecordType]) -> RecordType | None:
    row = state.get(table, key)
    return None if row is None else decode_record(row, of)


def store(state: StateWriter, table: Table, key: bytes, record: Record) -> None:
    state.put(table, key, encode_record(record))


def delete_rows(state: StateWriter, table: Table, *, prefix: bytes = b"") -> None:
    while rows := state.scan(table, prefix=prefix, limit=SCAN_ROWS):
        for row, _ in rows:
            state.delete(table, row)


def account_of_row(key: bytes) -> AccountId:
    """Returns the account with which a row's key begins."""
    return AccountId(key[:12].decode())


def account_row(account: AccountId) -> bytes:
    return account.encode()
