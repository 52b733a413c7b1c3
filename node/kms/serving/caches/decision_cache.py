"""Caches policy decisions, keyed by the condition values that they depend on.

A decision depends on the key, the credential and the action, by which `node/kms/serving/framework/authoriser.py` finds
a `DecisionCache`, and on the request values that conditions tested. Most policies test none, and a few test the
caller's address or a pair of the encryption context. A decision is cached under just those values, and applies to every
request that has the same ones.

Values are stored as the request has them, because converting them to the form that conditions compare is the expensive
part. Conditions ignore the case of encryption context names, so the full tuple of names determines which pairs a
condition refers to. Requests of one kind usually have the same names.

Only the policies' decision is cached. If they neither allow nor deny a request, grants are checked every time.
"""

from collections.abc import Callable, Iterable, Mapping
from operator import attrgetter, itemgetter
from typing import Any, Final

from keycluster.cluster.authorisation.request_context import (
    CONTEXT_NAMES,
    CONTEXT_PAIR,
    FACTS_OF_CALLER,
    FACTS_OF_REQUEST,
    SAME_KEY,
    TIME_KEYS,
    member_for,
)
from keycluster.cluster.policies import fold
from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.types import SECOND, ClusterTime

Now = Callable[[], ClusterTime]
Asked = Iterable[tuple[str, str]]
"""The condition keys that a policy evaluation tested, as (name, suffix) pairs. The suffix is the part that the policy's
author chose, such as a tag's name."""

ASKED_MAX: Final = 16
CHARACTERS_MAX: Final = 512
"""The most encryption context characters cached for one decision: all names, and the values that were tested."""

# Memory estimates, measured and rounded up.
_VERDICT_BYTES: Final = 2_500
_STRING_BYTES: Final = 200
_CHARACTER_BYTES: Final = 4


class DecisionCache:
    """The cached policy decisions for one credential and one action on one key."""

    __slots__ = ("_action", "_asked", "_asks_more", "_asks_time", "_by_names", "_context", "_of_caller", "_of_request")

    def __init__(self, action: str) -> None:
        self._action = action
        self._asked: frozenset[tuple[str, str]] = frozenset()
        self._context = ""
        """The name of the request field that holds the encryption context, if a condition tests it."""
        self._asks_more = False
        """Whether a condition tests anything besides the encryption context: the caller, other request fields, or the
        time."""
        self._of_caller: Callable[[Caller], Any] = _nothing
        self._of_request: tuple[str, ...] = ()
        self._asks_time = False
        self._by_names: dict[tuple[str, ...], tuple[Callable[[Any], Any], dict[Any, bool]]] = {}
        """Maps an encryption context's names to a getter for the tested values, and the decisions by those values."""

    def find(self, caller: Caller, request: Any, now: Now) -> bool | None:
        """Returns True if policies allow the request, False if only a grant can, and None on a cache miss."""
        context = getattr(request, self._context, None) if self._context else None
        known = self._by_names.get(tuple(context) if context else ())
        if known is None:
            return None
        values_of, verdicts = known
        facts = values_of(context)
        return verdicts.get(self._with_more(facts, caller, request, now) if self._asks_more else facts)

    def keep(self, asked: Asked, caller: Caller, request: Any, now: Now, *, allowed: bool) -> int:
        """Caches a decision. Returns an upper bound on the bytes that it takes, or 0 if it can't be cached.

        `asked` has the condition keys that the evaluation tested.
        """
        if not self._ask(self._asked.union(asked)):
            return 0
        context: Mapping[str, str] = (getattr(request, self._context, None) if self._context else None) or {}
        if len(context) > CHARACTERS_MAX:
            return 0
        parts = {part for name, part in self._asked if name == CONTEXT_PAIR}
        chosen = [name for name in context if fold(name) in parts]
        characters = sum(map(len, context)) + sum(len(context[name]) for name in chosen)
        if characters > CHARACTERS_MAX:
            return 0
        take_out = itemgetter(*chosen) if chosen else _nothing
        values_of, verdicts = self._by_names.setdefault(tuple(context), (take_out, {}))
        facts = values_of(context)
        verdicts[self._with_more(facts, caller, request, now) if self._asks_more else facts] = allowed
        characters += len(caller.credential) + sum(len(part) for _, part in self._asked)
        strings = len(context) + len(chosen) + 2 * len(self._asked)
        return _VERDICT_BYTES + _STRING_BYTES * strings + _CHARACTER_BYTES * characters

    def _with_more(self, facts: Any, caller: Caller, request: Any, now: Now) -> Any:
        second = now() // SECOND if self._asks_time else 0
        return (facts, self._of_caller(caller), second, *[getattr(request, name, None) for name in self._of_request])

    def _ask(self, asked: frozenset[tuple[str, str]]) -> bool:
        """Sets the condition keys that decisions are cached under. If they change, existing entries are dropped.

        Returns False if there are too many, or if one of them can't be cached.
        """
        if asked == self._asked:
            return True
        names = {name for name, _ in asked}
        if len(asked) > ASKED_MAX or SAME_KEY in names:
            return False
        self._asked = asked
        if names & {CONTEXT_PAIR, CONTEXT_NAMES}:
            self._context = member_for(self._action, "encryption_context")
        of_caller = sorted(FACTS_OF_CALLER[name] for name in names & FACTS_OF_CALLER.keys())
        self._of_caller = attrgetter(*of_caller) if of_caller else _nothing
        of_request = sorted(FACTS_OF_REQUEST[name] for name in names & FACTS_OF_REQUEST.keys())
        self._of_request = tuple(member_for(self._action, name) for name in of_request)
        self._asks_time = bool(names & TIME_KEYS)
        self._asks_more = bool(of_caller or of_request or self._asks_time)
        self._by_names.clear()
        return True


def _nothing(_: object) -> None:
    """Returns None. Stands in for a getter of condition values when the policies test none."""
