"""Records as they are searched and counted: the members that matter for that, with their types.

Decoding only these costs less than half of decoding whole records. Whoever wants the rest has the record's text.
"""

import re
from collections.abc import Iterator
from datetime import date, datetime
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Raw, Struct

from keycluster.node.audit.reading.files import DamagedFile, TrailFile

CALL: Final = "AwsApiCall"
"""The `type` of records that somebody asked for. The others tell what the region did by itself."""


class Identity(Struct, rename="camel", frozen=True, gc=False):
    """Who asked."""

    account_id: str = ""
    access_key_id: str = ""
    arn: str = ""


class Resource(Struct, frozen=True, gc=False):
    """A key that was used."""

    arn: str = msgspec.field(default="", name="ARN")
    account_id: str = msgspec.field(default="", name="accountId")


class Parameters(Struct, rename="camel", frozen=True, gc=False):
    """Wherever a request names a key."""

    key_id: str | None = None
    source_key_id: str | None = None
    destination_key_id: str | None = None
    target_key_id: str | None = None
    alias_name: str | None = None


class KeyMetadata(Struct, rename="camel", frozen=True, gc=False):
    key_id: str = ""
    arn: str = ""
    key_manager: str = ""


class Response(Struct, rename="camel", frozen=True, gc=False):
    """What CloudTrail shows of answers about a key."""

    key_id: str | None = None
    key_metadata: KeyMetadata | None = None


class Chain(Struct, frozen=True, gc=False):
    """A record's place among those of its writer and account."""

    incarnation: str = ""
    number: int = 0


class Additional(Struct, frozen=True, gc=False):
    keycluster: Chain = Chain()
    count: int = 1
    """How many calls a record of `RefusedRequests` is about."""


class ServiceDetails(Struct, rename="camel", frozen=True, gc=False):
    rotation_type: str = ""


class Event(Struct, rename="camel", frozen=True, gc=False):
    """One record."""

    event_id: str = msgspec.field(name="eventID")
    event_time: Annotated[datetime, Meta(tz=True)]
    event_name: str
    event_source: str = ""
    event_type: str = CALL
    aws_region: str = ""
    recipient_account_id: str = ""
    source_address: str = msgspec.field(default="", name="sourceIPAddress")
    error_code: str = ""
    user_identity: Identity = Identity()
    request_parameters: Parameters | None = None
    response_elements: Response | None = None
    resources: list[Resource] | None = None
    additional_event_data: Additional | None = None
    service_event_details: ServiceDetails | None = None

    @property
    def chain(self) -> Chain:
        return Chain() if self.additional_event_data is None else self.additional_event_data.keycluster

    @property
    def key(self) -> str:
        """The key that was used, made or changed, by its id or ARN. Empty if the call came to none."""
        if self.resources:
            return self.resources[0].arn
        response = self.response_elements
        if response is None:
            return ""
        if response.key_metadata is not None:
            return response.key_metadata.arn or response.key_metadata.key_id
        return response.key_id or ""

    def key_names(self) -> Iterator[str]:
        """All names of keys in the record: ids, ARNs and aliases."""
        for resource in self.resources or ():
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

_EVENTS: Final = msgspec.json.Decoder(_Events)
_TEXTS: Final = msgspec.json.Decoder(_Texts)
_EVENT: Final = msgspec.json.Decoder(Event)


def decode_events(content: bytes) -> list[Event]:
    """All records of an unpacked file. Raises `DamagedFile`."""
    try:
        return _EVENTS.decode(content).records
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
        raise DamagedFile(f"it isn't a file of the trail: {error}") from None


def split_records(content: bytes) -> list[Raw]:
    """The texts of a file's records. They keep `content` in memory. Raises `DamagedFile`."""
    try:
        return _TEXTS.decode(content).records
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
        raise DamagedFile(f"it isn't a file of the trail: {error}") from None


def decode_event(text: bytes) -> Event:
    """One record. Raises `DamagedFile`."""
    try:
        return _EVENT.decode(text)
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
        raise DamagedFile(f"it isn't a file of the trail: {error}") from None


def is_plain(content: bytes) -> bool:
    """Whether a word that isn't in the text isn't in its records either.

    JSON has several forms for each character. Nodes write `\\u` for control characters alone, and never `\\/`.
    """
    return b"\\" not in content or _OTHER_FORMS.search(content) is None


class SeenEvents:
    """Tells which records were there before, in files that are read in order of time, forwards or backwards.

    Ids are forgotten once no other file can have them (`FILE_SPAN`), so memory doesn't grow with the trail.
    """

    DAYS = 3
    """Copies of a record may be in files of two days that follow each other. The third is for midnight between them."""

    def __init__(self) -> None:
        self._days: dict[date, set[str]] = {}
        self._today: set[str] = set()

    def turn_to(self, file: TrailFile) -> None:
        """Must be called before the file's records."""
        self._today = self._days.setdefault(file.newest.date(), set())
        if len(self._days) > self.DAYS:
            del self._days[next(iter(self._days))]

    def is_new(self, event_id: str) -> bool:
        """Whether no record had this id. From now on, one has."""
        for ids in self._days.values():  # Not by any(): that takes twice as long.
            if event_id in ids:
                return False
        self._today.add(event_id)
        return True
