"""Exponential backoff for retry loops. The caller waits, and adds any jitter."""


class Backoff:
    """A pause that starts at `first_s` seconds and doubles up to `longest_s`."""

    def __init__(self, *, first_s: float, longest_s: float) -> None:
        self._first_s = first_s
        self._longest_s = longest_s
        self.pause_s = first_s

    def take(self) -> float:
        """Returns the current pause, and doubles the next one."""
        pause_s = self.pause_s
        self.advance()
        return pause_s

    def advance(self, *, made_progress: bool = False) -> None:
        """Doubles the pause, or resets it if the last attempt made progress."""
        self.pause_s = self._first_s if made_progress else min(2 * self.pause_s, self._longest_s)

    def reset(self) -> None:
        self.pause_s = self._first_s
