"""Builds one page of a report on access, in two phases.

`PageLoader` reads the state and evaluates no policy, so it can run on the event loop. `PageAnalysis` compiles and
evaluates policies and reads no state, so it can run in a thread. A page ends when either has used up its steps, if need
be between two actions of a principal. It always makes progress.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from keycluster.cluster.authorisation.analysis.bounds import (
    ANY_REQUEST,
    KeyAnalysis,
    KnownRequest,
    LoadedPrincipal,
    PrincipalAnalysis,
    ResourceAnalysis,
    Work,
)
from keycluster.cluster.authorisation.analysis.candidates import Candidate, Candidates
from keycluster.cluster.authorisation.analysis.grant_bounds import load_grant_bounds
from keycluster.cluster.authorisation.analysis.guardrail_bounds import Guardrail
from keycluster.cluster.authorisation.principals import Subject
from keycluster.cluster.authorisation.request_context import NO_VALUES, ContextLoader, Sender, Values
from keycluster.cluster.policies import Policy
from keycluster.cluster.policies.condition_keys import SUSPENSION
from keycluster.cluster.wire import access

LOAD_STEPS: Final = 3_000_000
"""The work after which loading ends: about 45 principals with small policies."""
PAGE_STEPS: Final = 10_000_000
"""The work after which the analysis ends: 10 to 25 ms. It also keeps a response far below the size of a frame."""
ENTRY_STEPS: Final = 20_000
PRINCIPAL_STEPS: Final = 40_000
CHARACTER_STEPS: Final = 50
"""The cost of one character in the response."""
_DELETED: Final = access.AccessDecision(access=access.DENIED, reason="the principal has been deleted")

Cell = tuple[access.AccessDecision, access.AccessDecision | None]
"""The fields `decision` and `previous` of an `ActionAccess`."""
Row = Callable[[str], Cell | None]
"""Returns one principal's entry for a column, or None if it isn't listed. A column is an action or a role."""
LoadedCall = tuple[str, LoadedPrincipal | None]
"""A recorded call's action, and its principal unless that has been deleted."""


class Cursor(NamedTuple):
    """The start of a page: the entries up to `after` are complete, and so are `done` actions of the entry `begun`."""

    done: int = 0
    after: str = ""
    begun: str = ""


class LoadedPage(NamedTuple):
    columns: tuple[str, ...]
    start: Cursor
    entries: list[tuple[str, LoadedPrincipal | None]]
    """Each entry's position, and its principal if that is selected."""
    is_last: bool


class PageLoader:
    """Reads all rows that the analysis of one page may need."""

    def __init__(
        self, sender: Sender, guardrail: Guardrail | None, candidates: Candidates, of_resource: Values = NO_VALUES
    ) -> None:
        self._state, self._guardrail, self._candidates = sender.state, guardrail, candidates
        self._contexts, self._values = ContextLoader(sender), of_resource
        self._steps = 0

    def page(self, columns: tuple[str, ...], start: Cursor, selected: str = "") -> LoadedPage:
        """Loads the next principals whose ARNs contain `selected`."""
        entries = []
        for entry in self._candidates.entries(start.after):
            self._steps += ENTRY_STEPS
            candidate = self._candidates.load(entry) if entry.arn and selected.lower() in entry.arn.lower() else None
            entries.append((entry.position, self._load(candidate, columns, ANY_REQUEST)))
            if self._steps > LOAD_STEPS:
                return LoadedPage(columns, start, entries, is_last=False)
        return LoadedPage(columns, start, entries, is_last=True)

    def calls(self, calls: Iterable[tuple[access.RecordedCall, KnownRequest]]) -> list[LoadedCall]:
        loaded = []
        for recorded, known in calls:
            self._steps += ENTRY_STEPS + 2_000 * len(known.values)
            candidate = self._candidates.caller(recorded.account, recorded.principal_id)
            loaded.append((recorded.action_name, self._load(candidate, [recorded.action_name], known)))
            if self._steps > LOAD_STEPS:
                break
        return loaded

    def _load(self, candidate: Candidate | None, actions: Sequence[str], known: KnownRequest) -> LoadedPrincipal | None:
        if candidate is None:
            return None
        key_id, principal = self._candidates.key_id, candidate.principal
        grants = load_grant_bounds(self._state, key_id, principal, actions, known.encryption_context) if key_id else {}
        self._steps += PRINCIPAL_STEPS + sum(one.steps for one in grants.values())
        self._steps += sum(5_000 + 4 * len(record.document) for record in candidate.records)
        accounts = (principal.account, self._candidates.account)
        # Rule A9: a report must not reveal that another account is suspended. If the caller's were, it couldn't call.
        values = {**self._values, (SUSPENSION, principal.account): ()}
        context = self._contexts.load(accounts, key_id or "", of_request=known.values, of_key=values)
        return LoadedPrincipal(candidate, known, context, grants, self._guardrail)


def decisions(on: ResourceAnalysis, loaded: LoadedPrincipal, subject: Subject, *, with_denied: bool = False) -> Row:
    """Returns the row that has a principal's decision for each action."""
    analysis = PrincipalAnalysis(on, loaded, subject)

    def cell(action: str) -> Cell | None:
        decision = analysis.decision(action)
        return (decision, None) if with_denied or decision.access != access.DENIED else None

    return cell


class PageAnalysis:
    """Analyses loaded principals until the page is full. Its `ResourceAnalysis` objects must share `work`."""

    def __init__(self) -> None:
        self.work = Work()
        self._charged: set[Policy] = set()

    @property
    def _is_full(self) -> bool:
        return self.work.used > PAGE_STEPS

    def _compile(self, loaded: LoadedPrincipal) -> Subject:
        """Compiles a principal's policies, and charges for that as if nothing were cached."""
        subject = loaded.candidate.compile()
        policies = {*subject.policies, *(policy for limit in subject.limits for policy in limit.policies)}
        reading = sum(policy.read_steps for policy in policies - self._charged)
        self._charged |= policies
        barred = PAGE_STEPS if subject.barred else 0  # Its policies were read up to their limit.
        self.work.spend(PRINCIPAL_STEPS + reading + barred)
        return subject

    def page(
        self, page: LoadedPage, row: Callable[[LoadedPrincipal, Subject], Row]
    ) -> tuple[tuple[access.PrincipalAccess, ...], Cursor | None]:
        """Returns a page's principals, and the start of the next page if there is one."""
        found, after = list[access.PrincipalAccess](), page.start.after
        for position, loaded in page.entries:
            if self._is_full:
                return tuple(found), Cursor(0, after)
            if loaded is not None:
                candidate, start = loaded.candidate, page.start.done if position == page.start.begun else 0
                cells, done = self._cells(row(loaded, self._compile(loaded)), page.columns, start)
                if cells:
                    self.work.spend(CHARACTER_STEPS * len(candidate.arn))
                    found.append(access.PrincipalAccess(principal=candidate.arn, type=candidate.type, access=cells))
                if done < len(page.columns):
                    return tuple(found), Cursor(done, after, position)
            after = position
        return tuple(found), None if page.is_last else Cursor(0, after)

    def calls(self, calls: list[LoadedCall], *, old: KeyAnalysis, new: KeyAnalysis) -> tuple[access.ActionAccess, ...]:
        """Decides calls under both policies."""
        decided = []
        for action, loaded in calls:
            was, will, is_same = _DELETED, _DELETED, True
            if loaded is not None:
                before = PrincipalAnalysis(old, loaded, self._compile(loaded))
                will, was, is_same = before.compare(before.under(new), action)
            self._charge_response((will, was))
            decided.append(access.ActionAccess(actions=(action,), decision=will, previous=was, is_unchanged=is_same))
            if self._is_full:
                break
        return tuple(decided)

    def _cells(self, row: Row, actions: tuple[str, ...], start: int) -> tuple[tuple[access.ActionAccess, ...], int]:
        """Returns a principal's entries, and the number of actions that are done."""
        grouped: dict[Cell, list[str]] = {}
        done = start
        for action in actions[start:]:
            cell, done = row(action), done + 1
            if cell is not None:
                if cell not in grouped:
                    self._charge_response(cell)
                grouped.setdefault(cell, []).append(action)
                self.work.spend(CHARACTER_STEPS * len(action))
            if self._is_full:
                break
        entries = (
            access.ActionAccess(actions=tuple(names), decision=decision, previous=previous)
            for (decision, previous), names in grouped.items()
        )
        return tuple(entries), done

    def _charge_response(self, cell: Cell) -> None:
        for decision in filter(None, cell):
            statements = filter(None, (decision.statement, *(one.statement for one in decision.conditions)))
            characters = sum(100 + len(one.policy_name) + len(one.sid or "") for one in statements)
            self.work.spend(CHARACTER_STEPS * (200 + characters + sum(len(one.text) for one in decision.conditions)))
