"""Describes what a destructive step would do, for the console's confirmations and the command line's `--dry-run`.

The functions only read. They raise the region's error if the target doesn't exist, and do without any detail that the
caller may not read.
"""

import hashlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace

from keycluster.reports.last_use import RECENT_DAYS, LastUse

PERMANENT = "This can't be undone."
NO_CHANGE = "Nothing, because this changes nothing."


@dataclass(frozen=True, slots=True, kw_only=True)
class Impact:
    target: str
    effect: str
    last_use: LastUse | None = None
    used: str = "key"
    """The thing that `last_use` is about. It isn't the target if that has no use of its own, like a grant."""
    undo: str = ""
    undo_command: str = ""
    undo_endpoints: str = ""
    """A placeholder for the endpoints file of `undo_command`, if the caller's own credentials may not run it."""
    previous: str = ""
    """The policy that the step removes."""
    changes: tuple[str, ...] = ()
    """The difference between that policy and the new one, in lines."""
    risks: tuple[str, ...] = ()
    details: Mapping[str, object] = field(default_factory=dict)
    """Further members of a dry run's JSON, which has the lists that `risks` shorten."""
    omissions: tuple[str, ...] = ()
    """The checks that couldn't be made, so that risks may be missing."""
    state: object = None
    """The stored values that the description rests on. If they change, it is out of date."""
    is_lockout: bool = False
    """Whether the step locks the operators out. The command line then prints the risks before a real run too."""

    @property
    def warnings(self) -> tuple[str, ...]:
        if self.last_use is None or not self.last_use.is_recent:
            return self.risks
        return f"This {self.used} is in use: it was used within the last {RECENT_DAYS} days.", *self.risks


def reversible(impact: Impact, *, is_change: bool | None, needs: str) -> Impact:
    """Keeps the undo command only if the step changes something. Otherwise it could give access that nobody had.

    `is_change` is None if the caller lacks the permission `needs` to find that out.
    """
    if is_change:
        return impact
    undo = f"Unknown: reading the previous state needs {needs}." if is_change is None else NO_CHANGE
    return replace(impact, undo=undo, undo_command="")


def restoring(impact: Impact, previous: str | None, put: Callable[[str], str]) -> Impact:
    """Adds the undo of a step that removes a policy. `put` returns the command that stores a file as the policy.

    The file is named after its content, so it can't be the one that holds the new policy.
    """
    if not previous:
        return replace(impact, undo="Put your own copy of the previous policy back.")
    file = f"previous-policy-{hashlib.sha256(previous.encode()).hexdigest()[:8]}.json"
    undo = f"Save the previous policy as {file}, and put it back."
    return replace(impact, undo=undo, undo_command=put(file), previous=previous)
