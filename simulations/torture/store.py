"""The object store of a region under torture, with occasional outages.

Nodes deliver audit records through a symbolic link to the trail's directory. During an outage the link points to a
device, under which not even root can create a directory. The directory itself is never moved, because a run may be
killed at any moment and the trail belongs to the user.
"""

import random
from collections.abc import Callable
from pathlib import Path
from typing import Final

import trio

WELL_S: Final = (2.0, 20.0)
OUT_S: Final = (1.0, 15.0)
"""The ranges of the time between outages and of their duration. Nodes of `dev` deliver every ten seconds."""
NO_FOLDER: Final = Path("/dev/null")


class LinkedStore:
    """An object store behind the symbolic link `link`, which is created, or repaired if an earlier run left it."""

    def __init__(self, link: Path, objects: Path) -> None:
        self.link = link
        self._objects = objects
        objects.mkdir(mode=0o700, parents=True, exist_ok=True)  # Nodes can't create the target of a dangling link.
        self.come_back()

    def go_out(self) -> None:
        self._lead_to(NO_FOLDER)

    def come_back(self) -> None:
        self._lead_to(self._objects)

    def _lead_to(self, target: Path) -> None:
        """Repoints the link atomically."""
        new = self.link.with_name(f"{self.link.name}.new")
        new.unlink(missing_ok=True)
        new.symlink_to(target)
        new.replace(self.link)

    async def have_outages(self, rng: random.Random, note: Callable[[str], None]) -> None:
        """Causes outages at random intervals until cancelled. `note` is called when each begins and ends."""
        try:
            while True:
                await trio.sleep(rng.uniform(*WELL_S))
                self.go_out()
                note("the object store is out")
                await trio.sleep(rng.uniform(*OUT_S))
                self.come_back()
                note("the object store is back")
        finally:
            self.come_back()
