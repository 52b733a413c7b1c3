"""An in-memory bucket that records its requests."""

from collections import Counter
from collections.abc import Sequence

import trio

from keycluster.cluster.environment import NO_METADATA, ObjectStoreFailed, ObjectTooLarge, StoredObject

DEADLINE_S = 10.0


class MemoryReader:
    """An in-memory `ObjectStore`."""

    def __init__(self, objects: dict[str, bytes]) -> None:
        self.objects = objects
        self.listed: list[tuple[str, str]] = []
        """The prefix and the start-after name of each listing."""
        self.reads: Counter[str] = Counter()
        self.failure = ""
        self.together = 1
        """Reads block until this many are in flight."""
        self._waiting = 0
        self._enough = trio.Event()

    def __str__(self) -> str:
        return "s3://trail"

    async def folders(self, prefix: str, *, with_objects: bool = False) -> Sequence[str]:
        below = (name.removeprefix(prefix) for name in self.objects if name.startswith(prefix))
        return sorted({prefix + "".join(name.partition("/")[:2]) for name in below if with_objects or "/" in name})

    async def names(self, prefix: str, *, after: str, count: int) -> Sequence[str]:
        self.listed.append((prefix, after))
        return sorted(name for name in self.objects if name.startswith(prefix) and name > after)[:count]

    async def read(self, name: str, *, bytes_max: int) -> StoredObject | None:
        self.reads[name] += 1
        if self.failure:
            raise ObjectStoreFailed(self.failure)
        await self._wait_for_others()
        content = self.objects.get(name)
        if content is None:
            return None
        if len(content) > bytes_max:
            raise ObjectTooLarge(name)
        return StoredObject(content, NO_METADATA)

    async def _wait_for_others(self) -> None:
        self._waiting += 1
        if self._waiting >= self.together:
            self._enough.set()
        with trio.fail_after(DEADLINE_S):
            await self._enough.wait()
