"""Tracks a change that takes many calls, so that an interruption can say what is done and what remains."""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import NamedTuple


class Step(NamedTuple):
    """One call."""

    items: Sequence[str]
    """Its work, as in "delete access key AKIA…"."""
    call: Callable[[], Awaitable[object]]


def step(item: str, call: Callable[..., Awaitable[object]], *arguments: object, **fields: object) -> Step:
    return Step((item,), lambda: call(*arguments, **fields))


class BulkChange:
    def __init__(self) -> None:
        self.done: list[str] = []
        self._remaining: dict[str, None] = {}

    @property
    def remaining(self) -> list[str]:
        """Includes the calls without a response, which may have taken effect."""
        return list(self._remaining)

    def plan(self, items: Iterable[str]) -> None:
        """Replaces the remaining work."""
        self._remaining = dict.fromkeys(items)

    def finish(self, item: str) -> None:
        self._remaining.pop(item, None)
        self.done.append(item)

    async def run(self, steps: Sequence[Step], *, then: str = "") -> None:
        """Makes the calls in order. `then` describes later work, whose steps aren't known yet."""
        self.plan(filter(None, (*(item for one in steps for item in one.items), then)))
        for one in steps:
            await one.call()
            for item in one.items:
                self.finish(item)
