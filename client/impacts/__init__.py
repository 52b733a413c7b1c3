"""Describes what a destructive step would do, for the console's confirmations and the command line's `--dry-run`.

The functions only read. They raise the region's error if the target doesn't exist, and do without any detail that the
caller may not read.
"""

from dataclasses import dataclass

from keycluster.client.last_use import RECENT_DAYS, LastUse

PERMANENT = "This can't be undone."


@dataclass(frozen=True, slots=True, kw_only=True)
class Impact:
    target: str
    effect: str
    last_use: LastUse | None = None
    used: str = "key"
    """The thing that `last_use` is about. It isn't the target if that has no use of its own, like a grant."""
    undo: str = ""
    undo_command: str = ""
    previous: str = ""
    """The policy that the step removes, which `undo_command` expects in policy.json."""
    risks: tuple[str, ...] = ()
    state: object = None
    """The stored values that the description rests on. If they change, it is out of date."""

    @property
    def warnings(self) -> tuple[str, ...]:
        if self.last_use is None or not self.last_use.is_recent:
            return self.risks
        return f"This {self.used} is in use: it was used within the last {RECENT_DAYS} days.", *self.risks
