"""Typed views of the record fields that searches and usage counts need.

Decoding only these fields costs less than half as much as decoding whole records. The rest is available in the record's
JSON.
"""

import re
from collections.abc import Iterator
from datetime import date, datetime, timedelta
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta, Raw, Struct

from keycluster.cluster.key_specs import SYMMETRIC_DEFAULT
from keycluster.cluster.schema.iam.identities import IdentityKind
from keycluster.cluster.schema.iam.oidc_providers import provider_url
from keycluster.cluster.schema.iam.people import person_id
from keycluster.cluster.schema.operation import Plane
from keycluster.cluster.schema.operations import CUSTODY_EVENTS, OPERATIONS
from keycluster.cluster.wire.arn import any_session, resource_of
from keycluster.cluster.wire.trail import CONSOLE_USER_AGENT
from keycluster.node.kms.audit.cloudtrail import event_at
from keycluster.node.kms.audit.record import CERTIFICATE_USER
from keycluster.trail.reading.catalogue import (
    MATERIAL_USES,
    METADATA_READS,
    REGION_WRITES,
    UNLOGGED_WRITES,
    WRITES,
    name_of,
)
from keycluster.trail.reading.certificates import CERTIFICATE, names_of_certificate
from keycluster.trail.reading.files import DamagedFile, TrailFile

CALL: Final = "AwsApiCall"
"""The `eventType` of a caller's request. Other records describe the region's own actions."""
KEY: Final = "AWS::KMS::Key"
RETRIES_WITHIN: Final = timedelta(minutes=3)
"""The region deduplicates writes by request id for at least this long."""
BITMAP_RECORDS: Final = 1_024

Time = Annotated[datetime, Meta(tz=True)]


class Identity(Struct, rename="camel", frozen=True, gc=False):
    """A record's `userIdentity`, or an entry of its `sessionOrigin`."""

    account_id: str = ""
    access_key_id: str = ""
    arn: str = ""
    type: str = ""
    principal_id: str = ""
    user_name: str = ""
    identity_provider: str = ""
    serial_number: str = ""

    @property
    def name(self) -> str:
        """`root`, `user/NAME`, `assumed-role/ROLE/SESSION`, `operator/NAME`, `web-identity/SUBJECT`,
        `certificate/NAME`, or empty."""
        if self.type == CERTIFICATE_USER:
            return CERTIFICATE + self.user_name
        if self.type == "FederatedUser":
            return f"operator/{self.user_name}"
        if self.type == "WebIdentityUser":
            return f"web-identity/{self.user_name}"
        name = resource_of(self.arn)
        return f"user/{name.rpartition('/')[2]}" if name.startswith("user/") else name

    @property
    def names(self) -> tuple[str, ...]:
        """The values of `CallerFilter.principals` that select this caller."""
        if self.type == CERTIFICATE_USER:
            return names_of_certificate(self.user_name, self.serial_number, self.principal_id, self.identity_provider)
        name = self.name
        if self.type == "WebIdentityUser":  # Reports on access put the issuer before the subject.
            return name, f"web-identity/{self.identity_provider.partition('/')[2]}:{self.user_name}"
        if self.type == "Role":
            return (f"assumed-role/{name.rpartition('/')[2]}/",)
        return (name, name[: name.rfind("/") + 1]) if name.startswith("assumed-role/") else (name,)

    @property
    def person(self) -> str:
        """The id of the person who has signed on as an operator, or who presented the identity token. Else empty."""
        if self.type == "WebIdentityUser":
            return person_id(provider_url(self.identity_provider), self.user_name)
        return self.principal_id if self.type == "FederatedUser" else ""

    @property
    def username(self) -> str:
        """CloudTrail's `Username`: for a role session, the session's name."""
        return self.user_name or self.name.rpartition("/")[2]

    @property
    def unique_id(self) -> str:
        """The user's or role's unique id, without the session name."""
        return self.principal_id.partition(":")[0]


class Resource(Struct, frozen=True, gc=False):
    """A key or role that the call was authorised for or denied on."""

    arn: str = msgspec.field(default="", name="ARN")
    account_id: str = msgspec.field(default="", name="accountId")
    type: str = KEY


class Parameters(Struct, rename="camel", frozen=True, gc=False):
    """The `requestParameters` that readers need, mostly those that name a key or an IAM resource."""

    key_id: str | None = None
    source_key_id: str | None = None
    destination_key_id: str | None = None
    target_key_id: str | None = None
    alias_name: str | None = None
    kind: str | None = None
    """The kind of revocation that a ReplayRevocation repeats."""
    target: str | None = None
    account: str | None = None
    accounts: list[Any] | None = None
    dry_run: bool | None = None
    user_name: str | None = None
    new_user_name: str | None = None
    group_name: str | None = None
    new_group_name: str | None = None
    role_name: str | None = None
    role_arn: str | None = None
    policy_name: str | None = None
    policy_arn: str | None = None
    policy_arns: list[dict[str, Any]] | None = None
    permissions_boundary: str | None = None
    access_key_id: str | None = None
    url: str | None = None
    open_id_connect_provider_arn: str | None = None
    instance_profile_name: str | None = None
    key_material_id: str | None = None
    encryption_algorithm: str | None = None
    source_encryption_algorithm: str | None = None
    destination_encryption_algorithm: str | None = None


class KeyMetadata(Struct, rename="camel", frozen=True, gc=False):
    key_id: str = ""
    arn: str = ""
    key_manager: str = ""


class Credentials(Struct, rename="camel", frozen=True, gc=False):
    access_key_id: str = ""


class Entity(Struct, rename="camel", frozen=True, gc=False):
    """A user, group, role, policy or role session in a response."""

    arn: str = ""
    user_id: str = ""
    group_id: str = ""


class Response(Struct, rename="camel", frozen=True, gc=False):
    """The fields of `responseElements` that readers need."""

    key_id: str | None = None
    key_metadata: KeyMetadata | None = None
    credentials: Credentials | None = None
    corrected_time: Time | None = None
    backup_time: Time | None = None
    node_id: str | None = None
    removed_at: Time | None = None
    delivered_until: Time | None = None
    changed: bool | None = None
    user: Entity | None = None
    group: Entity | None = None
    policy: Entity | str | None = None
    assumed_role_user: Entity | None = None
    access_key: Credentials | None = None
    access_key_id: str | None = None
    audited_account: str | None = None
    key_material_id: str | None = None


class UniqueId(Struct, frozen=True, gc=False):
    arn: str
    id: str


class Chain(Struct, rename="camel", frozen=True, gc=False):
    """A record's position in the hash chain of its writer and account."""

    incarnation: str = ""
    number: int = 0
    applied_at: Time | None = None
    """The time of a successful write in the Raft log. Regions at version 2 don't record it."""
    repeat_of: str = ""
    """The event id of the write that this call repeated, without effect."""
    era: int = 0
    unique_ids: tuple[UniqueId, ...] = ()
    """The users, roles and groups that a write named. Regions before version 4 don't record them."""
    session_origin: tuple[Identity, ...] = ()
    """The callers that the caller's session descends from. Regions before version 5 don't record them."""


class Additional(Struct, rename="camel", frozen=True, gc=False):
    keycluster: Chain = Chain()
    count: int = 1
    """The number of calls that a `RefusedRequests` record stands for."""
    key_material_id: str = ""
    source_key_material_id: str = ""
    destination_key_material_id: str = ""


class ServiceDetails(Struct, rename="camel", frozen=True, gc=False):
    rotation_type: str = ""
    taken_at: Time | None = None
    part: int = 0
    parts: int = 0
    """`taken_at`, `part` and `parts` place a record in a key inventory (`inventories.py`)."""
    closing: bool = False


class Event(Struct, rename="camel", frozen=True, gc=False):
    """The decoded fields of one audit record."""

    event_id: str = msgspec.field(name="eventID")
    event_time: Time
    event_name: str
    event_source: str = ""
    event_type: str = CALL
    aws_region: str = ""
    recipient_account_id: str = ""
    source_address: str = msgspec.field(default="", name="sourceIPAddress")
    user_agent: str | None = None
    error_code: str = ""
    user_identity: Identity = Identity()
    request_parameters: Parameters | None = None
    response_elements: Response | None = None
    resources: list[Resource] | None = None
    additional_event_data: Additional | None = None
    service_event_details: ServiceDetails | None = None
    request_id: str | None = msgspec.field(default=None, name="requestID")
    read_only: bool = False

    @property
    def operation(self) -> str:
        """The operation's name in the catalogue, such as `iam:CreateUser`."""
        return name_of(self.event_name, self.event_source)

    @property
    def is_copy(self) -> bool:
        """Whether this is the resource owner's copy of a record in another account's trail."""
        return self.user_identity.type == "AWSAccount"

    @property
    def is_regions_copy(self) -> bool:
        """Whether this is the region's copy of an operator's custody change. It has the original's event id."""
        return not self.recipient_account_id and bool(self.user_identity.access_key_id)

    @property
    def may_be_retried(self) -> bool:
        """Whether it is a write that the region deduplicates by its request id, so that a retry has a record too."""
        operation = self.operation
        return operation in WRITES and operation not in UNLOGGED_WRITES and self.request_id != _NO_REQUEST_ID

    @property
    def is_audit(self) -> bool:
        """Whether an operator read an account as its auditor."""
        return self.response_elements is not None and self.response_elements.audited_account is not None

    @property
    def is_custody_change(self) -> bool:
        """Whether this records a write that affected custody, and isn't a tenant's copy."""
        is_dry_run = self.request_parameters is not None and self.request_parameters.dry_run
        had_no_effect = self.error_code or self.chain.repeat_of or is_dry_run
        return self.operation in CUSTODY_EVENTS and not (had_no_effect or self.is_copy)

    @property
    def principal(self) -> str:
        who = self.user_identity
        return who.arn or who.name or (who.account_id if self.is_copy else "")

    @property
    def origin_names(self) -> tuple[str, ...]:
        """The callers that the event's session descends from, in forms that the caller filter accepts."""
        callers = (who for who in self.chain.session_origin if who.type != "AssumedRole")  # Its role is listed too.
        names = dict.fromkeys(who.arn or who.name or who.account_id for who in callers)
        return tuple(name for name in names if name and name != self.user_identity.arn)

    @property
    def total(self) -> tuple[str, ...]:
        """Names the total by role that counts this record: its principal, and the caller that started its session."""
        return any_session(self.principal), *self.origin_names[:1]

    @property
    def is_untraced(self) -> bool:
        """Whether a role session made the call, and the record doesn't name all callers that it descends from."""
        origin = self.chain.session_origin
        return any(one.type == "Unknown" for one in origin) if origin else self.user_identity.type == "AssumedRole"

    @property
    def guest_accounts(self) -> set[str]:
        """The other accounts through which the caller came. Only their trails say who was before them in the chain."""
        accounts = {who.account_id for who in self.chain.session_origin if who.type == "AWSAccount"}
        is_session = self.is_copy and self.user_identity.principal_id.startswith(IdentityKind.ROLE.value)
        return accounts | {self.user_identity.account_id} if is_session else accounts

    @property
    def is_console_read(self) -> bool:
        """Whether the web console read metadata. Any client can claim to be it, so no use of a key ever counts,
        nor another account's call."""
        return (
            self.user_agent == CONSOLE_USER_AGENT
            and not self.error_code
            and self.operation in METADATA_READS
            and self.user_identity.account_id == self.recipient_account_id
        )

    @property
    def calls(self) -> int:
        """The number of calls that the record stands for."""
        return 1 if self.additional_event_data is None else self.additional_event_data.count

    @property
    def write_time(self) -> datetime:
        return self.chain.applied_at or self.event_time

    @property
    def chain(self) -> Chain:
        return Chain() if self.additional_event_data is None else self.additional_event_data.keycluster

    @property
    def key(self) -> str:
        """The id or ARN of the key that was used, created or modified. Empty if the call didn't reach a key."""
        for resource in self.resources or ():
            if resource.type == KEY:
                return resource.arn
        response = self.response_elements
        if response is None:
            return ""
        if response.key_metadata is not None:
            return response.key_metadata.arn or response.key_metadata.key_id
        return response.key_id or ""

    @property
    def material_ids(self) -> set[str]:
        """The `KeyMaterialId` of each material that the call used, changed or named."""
        used = self.additional_event_data or Additional()
        named = (part.key_material_id for part in (self.request_parameters, self.response_elements) if part is not None)
        return set(
            filter(None, (used.key_material_id, used.source_key_material_id, used.destination_key_material_id, *named))
        )

    @property
    def has_unnamed_material(self) -> bool:
        """Whether the call used a symmetric key's material that the record doesn't name, as an old ReEncrypt's."""
        if self.error_code or self.operation not in MATERIAL_USES:
            return False
        asked, used = self.request_parameters or Parameters(), self.additional_event_data or Additional()
        sides = [(asked.encryption_algorithm, used.key_material_id)]
        if self.event_name == "ReEncrypt":
            sides = [
                (asked.source_encryption_algorithm, used.source_key_material_id),
                (asked.destination_encryption_algorithm, used.destination_key_material_id),
            ]
        return any(algorithm in (None, SYMMETRIC_DEFAULT) and not material for algorithm, material in sides)

    def key_names(self) -> Iterator[str]:
        """Yields every reference to a key in the record: ids, ARNs and aliases."""
        for resource in self.resources or ():
            if resource.type == KEY:
                yield resource.arn
        if self.response_elements is not None:
            yield self.key
        asked = self.request_parameters
        if asked is not None:
            names = (asked.key_id, asked.source_key_id, asked.destination_key_id, asked.target_key_id, asked.alias_name)
            yield from filter(None, names)


class _Events(Struct, frozen=True, gc=False):
    records: list[Event] = msgspec.field(name="Records")


class _Texts(Struct, frozen=True, gc=False):
    records: list[Raw] = msgspec.field(name="Records")


_OTHER_FORMS: Final = re.compile(rb"\\[u/]")

_NO_REQUEST_ID: Final = "00000000-0000-0000-0000-000000000000"
_WITH_REQUEST_ID: Final = REGION_WRITES | {
    operation.title for operation in OPERATIONS.values() if operation.plane in (Plane.WRITE, Plane.OPERATOR)
}
"""Names of the events for which different records may share an event id. Every other event's id is a hash of the
record's position in its hash chain, and so is unique."""

_EVENTS: Final = msgspec.json.Decoder(_Events)
_TEXTS: Final = msgspec.json.Decoder(_Texts)
_EVENT: Final = msgspec.json.Decoder(Event)


def decode_events(content: bytes) -> list[Event]:
    """Decodes all records of an uncompressed file. Raises `DamagedFile`."""
    try:
        return _EVENTS.decode(content).records
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
        raise DamagedFile(f"it isn't a file of the trail: {error}") from None


def split_records(content: bytes) -> list[Raw]:
    """Returns the raw JSON of each record in a file. They keep `content` in memory. Raises `DamagedFile`."""
    try:
        return _TEXTS.decode(content).records
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
        raise DamagedFile(f"it isn't a file of the trail: {error}") from None


def decode_event(text: bytes | Raw) -> Event:
    """Decodes one record. Raises `DamagedFile`."""
    try:
        return _EVENT.decode(text)
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
        raise DamagedFile(f"it isn't a file of the trail: {error}") from None


def is_plain(content: bytes) -> bool:
    """Whether a substring search of the raw JSON finds every string that is in its records.

    JSON can escape a character in several ways. Nodes write `\\u` only for control characters, and never write `\\/`.
    """
    return b"\\" not in content or _OTHER_FORMS.search(content) is None


class SeenEvents:
    """Deduplicates records across files that are read in time order, forwards or backwards.

    Ids are dropped once no other file can contain them (`FILE_SPAN`), so memory doesn't grow with the trail. Most ids
    are derived from a position in a hash chain, and positions are consecutive, so each takes one bit.
    """

    DAYS = 3
    """Days of ids to keep. A record's copies may be in files of two consecutive days; the third covers midnight."""

    def __init__(self) -> None:
        self._days: dict[date, set[str]] = {}
        self._bitmaps: dict[tuple[str, str, int], tuple[int, date]] = {}
        """Seen positions and the day of the last one, by incarnation, account and block of `BITMAP_RECORDS`."""
        self._day = date.min
        self._today: set[str] = set()
        self._write_times: dict[date, dict[str, list[datetime]]] = {}
        self._write_times_today: dict[str, list[datetime]] = {}

    def turn_to(self, file: TrailFile) -> None:
        """Selects the set of seen ids for this file's day, and drops the oldest day. Call it before each file."""
        self._day = file.newest.date()
        self._today = self._days.setdefault(self._day, set())
        self._write_times_today = self._write_times.setdefault(self._day, {})
        if len(self._days) > self.DAYS:
            oldest = next(iter(self._days))
            del self._days[oldest], self._write_times[oldest]
            self._bitmaps = {block: seen for block, seen in self._bitmaps.items() if seen[1] != oldest}

    def is_first(self, event: Event) -> bool:
        """Whether this is the first record of its event.

        The event id alone isn't enough. At region version 2 it is derived from the request id, which a caller may
        reuse. And a restored region reuses log indexes, from which other ids are derived.
        """
        chain, account = event.chain, event.recipient_account_id
        if event.event_id.replace("-", "") == event_at(chain.incarnation, account, chain.number).hex():
            return self._is_new_position(chain, account)
        if event.event_name not in _WITH_REQUEST_ID:
            return self.is_new(event.event_id)
        name = f"{event.event_id} {event.event_name}"
        if chain.applied_at is not None:
            return self.is_new(f"{name} {chain.applied_at}")
        if not event.may_be_retried:
            return self.is_new(f"{name} {chain.incarnation} {chain.number}")
        earlier = (time for times in self._write_times.values() for time in times.get(name, ()))
        if any(abs(time - event.event_time) < RETRIES_WITHIN for time in earlier):
            return False
        self._write_times_today.setdefault(name, []).append(event.event_time)
        return True

    def _is_new_position(self, chain: Chain, account: str) -> bool:
        block = chain.incarnation, account, chain.number // BITMAP_RECORDS
        bit = 1 << chain.number % BITMAP_RECORDS
        bits, _ = self._bitmaps.get(block, (0, None))
        self._bitmaps[block] = bits | bit, self._day
        return not bits & bit

    def is_new(self, event_id: str) -> bool:
        """Whether this id is new. Also marks it as seen."""
        for ids in self._days.values():  # any() would take twice as long.
            if event_id in ids:
                return False
        self._today.add(event_id)
        return True
