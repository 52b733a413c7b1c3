"""Finds the accounts in a trail's files, and their names."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final

import msgspec
from msgspec import Struct

from keycluster.cluster.authorisation.resolve import ACCOUNT_PATTERN
from keycluster.cluster.schema.audit.journal import REGION_ACCOUNT
from keycluster.trail.reading.excerpts import UnreadableFiles
from keycluster.trail.reading.query import Query
from keycluster.trail.reading.search import TrailSearch
from keycluster.trail.reading.sources import ROOT, Source
from keycluster.trail.reading.time_order import MatchedRecord, TimeOrder
from keycluster.trail.reading.trail_days import TrailDays, trails_in

_OPENING: Final = Query(operation="CreateAccount keycluster:CreateAccessKey CreateScopedAccessKey", succeeded=True)
_NAMING: Final = Query(operation="NameAccount", succeeded=True)


class _Fields(Struct):
    name: str | None = None
    account: str | None = None


class _Record(Struct, rename="camel"):
    request_parameters: _Fields | None = None
    response_elements: _Fields | None = None


def accounts_in(sources: Sequence[Source]) -> list[str]:
    """Returns the ids in order, without the region's own. Raises OSError."""
    found = {folder.split("/")[1] for source in sources for folder in source.folders([ROOT])}
    return sorted(filter(ACCOUNT_PATTERN.fullmatch, found - {REGION_ACCOUNT}))


def account_names(sources: Sequence[Source], *, uses_summaries: bool) -> dict[str, str]:
    """Returns names by id, as far as their records can be read. Raises OSError.

    The region's trail has each CreateAccount. It also shows the operators' accounts, whose trails have NameAccount.
    """

    def records(query: Query, accounts: set[str]) -> Iterator[MatchedRecord]:
        trails = [one for name in accounts for one in trails_in(sources, account=name, uses_summaries=uses_summaries)]
        days, search = TrailDays(trails), TrailSearch(query, UnreadableFiles(), uses_summaries=uses_summaries)
        return iter(TimeOrder(search.by_file(days.each(sorted(days.days)), newest_first=False), newest_first=False))

    opened = list(records(_OPENING, {REGION_ACCOUNT}))
    operators = set(filter(ACCOUNT_PATTERN.fullmatch, (one.event.user_identity.account_id for one in opened)))
    accounts: dict[str, str] = {}
    # After a restore, a name may have been given again.
    for record in sorted((*opened, *records(_NAMING, operators)), key=lambda one: one.event.write_time):
        with suppress(msgspec.ValidationError):
            fields = msgspec.json.decode(record.text, type=_Record)
            asked, shown = fields.request_parameters or _Fields(), fields.response_elements or _Fields()
            if asked.name and (account := shown.account or asked.account):
                accounts[asked.name] = account
    return {account: name for name, account in accounts.items()}
