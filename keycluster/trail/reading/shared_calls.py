"""Lets a search of all accounts show a cross-account call once, although two trails have a record of it.

Summaries don't have the ids that pair those records, and a node sees only one of them. So each record is judged by
itself: it is left out only if it proves that the search finds the other. That is normally the caller's record, which
names the principal.
"""

from collections.abc import Container
from typing import Final

from msgspec.structs import replace

from keycluster.cluster.schema.audit.journal import REGION_ACCOUNT
from keycluster.cluster.wire.errors import AccessDeniedException
from keycluster.trail.reading.events import Additional, Chain, Event
from keycluster.trail.reading.filters import caller_named, error_codes_named
from keycluster.trail.reading.query import Query, QueryFilter

_DENIED: Final = error_codes_named(AccessDeniedException.code)


class AllTenants:
    """The accounts that a search through the API repeats itself in."""

    def __contains__(self, account: object) -> bool:
        return isinstance(account, str) and account.isdigit() and account != REGION_ACCOUNT


class SharedCalls:
    def __init__(self, query: Query, accounts: Container[str]) -> None:
        """`query` is the one with which the other `accounts` are searched."""
        self._wanted = QueryFilter(query)
        self._follows_sessions = bool(query.sessions)
        self._accounts = accounts
        caller = caller_named(query.caller) if query.caller else None
        self._origin = caller.account if caller and not caller.principals and caller.account in accounts else ""

    def is_redundant(self, event: Event) -> bool:
        """Whether the call of this matching record has another one that matches too."""
        account = event.user_identity.account_id
        if event.is_copy:
            has_original = account in self._accounts and self._wanted.matches_at_any_time(self._original_of(event))
            return has_original or self._has_earlier_copy(event)
        # A session that the wanted account started elsewhere has used its key. That account's copy names the starter.
        owners = (resource.account_id for resource in event.resources or ())
        return self._origin not in ("", account) and not event.error_code and self._origin in owners

    def _has_earlier_copy(self, copy: Event) -> bool:
        """Whether this is a ReEncrypt between two owners' keys, and the copy of the one with the lower id matches."""
        if copy.event_name != "ReEncrypt" or copy.error_code:
            return False
        owners = {resource.account_id for resource in copy.resources or ()} - {copy.user_identity.account_id}
        shared = replace(copy, additional_event_data=_with_chain(copy, Chain()))
        return any(
            self._wanted.matches_at_any_time(replace(shared, recipient_account_id=owner))
            for owner in owners
            if owner < copy.recipient_account_id and owner in self._accounts
        )

    def _original_of(self, copy: Event) -> Event:
        """Returns as much of the caller's record as the copy proves.

        A denied caller may not learn of the key. Only links find the origin that the owner's trail has.
        """
        origin = copy.chain.session_origin if self._follows_sessions else ()
        return replace(
            copy,
            recipient_account_id=copy.user_identity.account_id,
            resources=None if copy.error_code in _DENIED else copy.resources,
            additional_event_data=_with_chain(copy, Chain(session_origin=origin)),
        )


def _with_chain(copy: Event, chain: Chain) -> Additional:
    """Keeps the ids of the key material, which all records of a call have."""
    return replace(copy.additional_event_data or Additional(), keycluster=chain)
