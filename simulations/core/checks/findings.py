"""The exception that the core simulator's checkers raise."""

from typing import Final

from keycluster.cluster.invariant import InvariantBroken


class Violation(InvariantBroken):
    """A checker found a violation. `checker` is its name, as used in reports and in the headers of planted bugs."""

    def __init__(self, checker: str, message: str, *, calls: tuple[int, ...] = ()) -> None:
        super().__init__(message)
        self.checker: Final = checker
        self.calls: Final = calls
        """The numbers of the calls involved in the violation."""


def demand(condition: bool, checker: str, message: str, *, calls: tuple[int, ...] = ()) -> None:
    """Raises `Violation` unless `condition` holds. Use it only in infrequent checks, because the message is always
    built."""
    if not condition:
        raise Violation(checker, message, calls=calls)
