"""Checks of invariants. Unlike `assert`, they also run under `python -O`."""


class InvariantBroken(Exception):
    """An invariant doesn't hold, so the node stops. The message includes the offending values."""


def require(condition: bool, message: str) -> None:
    """Raises `InvariantBroken` unless `condition` holds."""
    if not condition:
        raise InvariantBroken(message)
