"""Caches grantees' rows, and the results of grant lookups.

The event loop step that advances the state view also evicts the rows that changed (`NodeContext.invalidate`). Creating
or deleting a grant always changes its grantee's row, so no result is ever older than the view. Results are cached under
a grantee number that is never reused, and a grantee whose row changes gets a new one.
"""

from collections.abc import Mapping
from itertools import count
from typing import Final, NamedTuple

from keycluster.cluster.authorisation.grants import Grantee, grantee_names, use
from keycluster.cluster.policies import Principal
from keycluster.cluster.schema.keys.grants import GranteeRecord, grantee_row
from keycluster.cluster.schema.records import StateReader, Table, decode_record
from keycluster.cluster.types import KeyId
from keycluster.node.kms.serving.caches.row_cache import RowCache

# Memory estimates for a grantee, measured and rounded up: see `node/kms/serving/framework/node_context.py`.
_ENTRY_BYTES: Final = 1_500
_BYTES_PER_ROW_BYTE: Final = 4
_STRING_BYTES: Final = 150
_FORM_BYTES: Final = 400
_ANSWER_BYTES: Final = 400

ANSWER_BYTES_MAX: Final = 10 << 20
"""When the cached results reach this size, all of them are dropped."""
CHARACTERS_MAX: Final = 512
"""The size of the largest encryption context for which a result is cached."""

_GRANTEES: Final = Table.GRANTEES  # Looking up a global name is ten times as fast as an enum member.
_numbers: Final = count(1)

_Question = tuple[int, str, tuple[tuple[str, str], ...] | None]
"""The cache key of a result: the grantee's number, the action, and the encryption context if it can matter."""


class _CachedGrantee(NamedTuple):
    number: int
    grantee: Grantee


class GrantCache:
    """Finds the grant that allows a request, with caching. Grantees' rows are kept in the shared `RowCache`."""

    def __init__(self, cache: RowCache) -> None:
        self._cache = cache
        self._answers: dict[_Question, str] = {}
        self._answer_bytes = 0

    def allowing(
        self, state: StateReader, key_id: KeyId, principal: Principal, action: str, context: Mapping[str, str] | None
    ) -> str:
        """Returns the id of a grant that allows the principal this use of the key, or "". A cached `allowing_grant`."""
        for identity in grantee_names(principal):
            row = grantee_row(key_id, identity)
            known = self._cache.get((_GRANTEES, row)) or self._load(state, row)
            if known is None:
                continue
            number, grantee = known
            question = number, action, tuple(context.items()) if context and grantee.has_constraints else None
            answer = self._answers.get(question)
            if answer is None:
                answer = grantee.find(use(action, context))
                self._remember(question, answer)
            if answer:
                return answer
        return ""

    def _load(self, state: StateReader, row: bytes) -> _CachedGrantee | None:
        stored = state.get(_GRANTEES, row)
        if stored is None:
            return None
        record = decode_record(stored, GranteeRecord)
        known = _CachedGrantee(next(_numbers), Grantee(state, row, record))
        weight = _ENTRY_BYTES + _BYTES_PER_ROW_BYTE * len(stored)
        weight += sum(_FORM_BYTES + _STRING_BYTES * len(form.names) for form in record.forms)
        self._cache.keep((_GRANTEES, row), known, weight, account=record.account)
        return known

    def _remember(self, question: _Question, answer: str) -> None:
        pairs = question[2] or ()
        characters = sum(len(name) + len(value) for name, value in pairs)
        if characters > CHARACTERS_MAX:
            return
        if self._answer_bytes >= ANSWER_BYTES_MAX:
            self._answers.clear()
            self._answer_bytes = 0
        self._answers[question] = answer
        self._answer_bytes += _ANSWER_BYTES + 2 * _STRING_BYTES * len(pairs) + _BYTES_PER_ROW_BYTE * characters
