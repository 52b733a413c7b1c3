"""Warns of a caller, resource, key or material whose records are in a trail that isn't searched, or don't name it."""

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import Final

from keycluster.cluster.schema.audit.iam_fields import ACCESS_KEY, USER
from keycluster.cluster.wire.arn import Arn
from keycluster.cluster.wire.key_ids import is_multi_region
from keycluster.trail.reading.filters import CallerFilter, caller_named, operations_named, short_name
from keycluster.trail.reading.iam_resources import resource_named
from keycluster.trail.reading.links import alias_of, is_subject
from keycluster.trail.reading.query import Query
from keycluster.trail.reading.search_warnings import SearchWarning, doubt, note, omission

UNKNOWN_CALLER_TEXT: Final = (
    "No searched account is known to have this caller. If it is another account's, its calls are missing, because "
    "their records here have no name or access key. Search for that account's id."
)
UNSEEN_CALLER_TEXT: Final = (
    "This caller wasn't seen, so its name may be mistyped or cut short. Search for it without other filters to check."
)
UNKNOWN_KEY_TEXT: Final = "This account has no key with this id, so calls with it may be missing."
OWNERS_TRAIL_TEXT: Final = "Search with an access key of the key's account, or search that account's files."
UNKNOWN_MATERIAL_TEXT: Final = (
    "No matching record names this material, so it may belong to another account's key. Name its key too."
)
UNSEEN_MATERIAL_TEXT: Final = "This material wasn't seen. `keycluster key rotations` shows whether the key has it."
INACTIVE_KEY_TEXT: Final = (
    "Attempts with an access key after its deactivation, deletion or expiry aren't attributed to it. They are only "
    "counted, in the operators' trail."
)
OPERATORS_TEXT: Final = (
    "An operator's changes to an access key, such as DeactivateAccessKey, don't name the key's user. Those before "
    "region version 5 are only in the operator's own trail."
)


@dataclass(frozen=True, slots=True)
class Reach:
    """The trails that a search reads, and its knowledge of the query's caller and key."""

    query: Query
    accounts: Collection[str]
    regions: Collection[str]
    is_caller_known: bool
    """Whether the caller is known to belong to a searched account."""
    is_key_own: bool | None = None
    """Whether the searched account owns the key that the query names by its id. None in a search of files."""
    was_always_valid: bool = False
    """Whether the caller is an access key that is known never to have been deactivated, or to have expired."""
    is_one_of_all: bool = False
    """Whether this is one account's part of a search of all accounts."""
    has_matched: bool = False

    def warnings(self) -> list[SearchWarning]:
        return [
            *self._foreign_caller(),
            *self._foreign_key(),
            *self._unseen_caller(),
            *self._unseen_material(),
            *self._unattributed_calls(),
            *self._other_regions(),
        ]

    def _foreign_caller(self) -> Iterator[SearchWarning]:
        """A resource owner's copy of another account's call has that account's id, but not the principal's name."""
        caller = self._caller
        if caller.principals and caller.account and caller.account not in self.accounts:
            yield doubt(
                f"Calls by this principal are missing: only the trail of account {caller.account} has its name. Search "
                "for that account's id, or for the principal's unique id."
            )
        if _is_named(caller) and not caller.account and not self.is_caller_known:
            yield doubt(UNKNOWN_CALLER_TEXT)

    def _foreign_key(self) -> Iterator[SearchWarning]:
        """Only the owner's trail has all calls with a key. Any other trail has just its own account's calls."""
        key = Arn.parse(self.query.key)
        if key is not None and key.account not in self.accounts:
            yield doubt(
                f"Calls with this key are missing: only the trail of its account, {key.account}, has them all. "
                f"{OWNERS_TRAIL_TEXT}"
            )
        elif key is None and self.query.key and not alias_of(self.query) and self.is_key_own is False:
            yield doubt(f"{UNKNOWN_KEY_TEXT} {OWNERS_TRAIL_TEXT} For a deleted key, search for its ARN.")

    def _unseen_caller(self) -> Iterator[SearchWarning]:
        """A mistyped name and an idle caller both give an empty result, which must not read as an all-clear."""
        caller = self._caller
        if (is_subject(caller) or (_is_named(caller) and caller.account in self.accounts)) and not self.is_caller_known:
            yield (doubt if self.is_one_of_all and not caller.account else note)(UNSEEN_CALLER_TEXT)

    def _unseen_material(self) -> Iterator[SearchWarning]:
        """A material's id doesn't show its key, and so not the account whose trail has all of its calls."""
        if self.query.material and not self.has_matched:
            if not self.query.key:
                yield doubt(UNKNOWN_MATERIAL_TEXT)
            elif not self.is_one_of_all:
                yield note(UNSEEN_MATERIAL_TEXT)

    def _unattributed_calls(self) -> Iterator[SearchWarning]:
        query = self.query
        if self._caller.access_key_id.startswith(("akia", "asia")) and not (query.succeeded or self.was_always_valid):
            yield note(INACTIVE_KEY_TEXT)
        may_deactivate = not query.operation or "DeactivateAccessKey" in operations_named(query.operation)
        if may_deactivate and query.resource and resource_named(query.resource).type in (USER, ACCESS_KEY):
            yield note(OPERATORS_TEXT)

    def _other_regions(self) -> Iterator[SearchWarning]:
        """Each region records only the calls that it has served."""
        query, key = self.query, Arn.parse(self.query.key)
        if (region := key.region.lower() if key else "") and region not in self.regions:
            yield omission(f"Calls with this key are missing: they are in the trail of region {region}.")
        elif len(self.regions) == 1 and any(is_multi_region(short_name(one)) for one in (query.key, *query.keys)):
            yield note("This is a multi-Region key. Calls with its related keys are in their regions' trails.")

    @property
    def _caller(self) -> CallerFilter:
        return caller_named(self.query.caller) if self.query.caller else CallerFilter()


def _is_named(caller: CallerFilter) -> bool:
    prefixes = "user/", "assumed-role/", "operator/"
    return not is_subject(caller) and any(name.startswith(prefixes) for name in caller.principals)
