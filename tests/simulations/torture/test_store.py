"""The object store of a region under torture."""

import random
from pathlib import Path
from typing import Any

import trio

from keycluster.simulations.torture.store import LinkedStore


async def test_store_is_out_and_comes_back(tmp_path: Path, autojump_clock: Any) -> None:
    """It comes back even if the run ends meanwhile, or an earlier run was killed. Its files are kept."""
    objects, link = tmp_path / "objects", tmp_path / "link"
    LinkedStore(link, objects).go_out()
    (objects / "file").write_text("a record")
    store, notes = LinkedStore(link, objects), list[str]()
    assert (link / "file").read_text() == "a record"

    def note(what: str) -> None:
        notes.append(what)
        assert link.is_dir() is what.endswith("back")

    with trio.move_on_after(600):
        await store.have_outages(random.Random(1), note)
    assert len(notes) > 20
    assert (link / "file").read_text() == "a record"
