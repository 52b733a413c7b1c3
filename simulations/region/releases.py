"""The releases that the nodes of a simulated region run.

An upgrade starts at the previous release and ends at the current code. The two must apply the log identically until the
region's version rises, so the older release uses its own `apply`, imported from another copy of the package. In all
other respects its nodes run the current code, limited to the versions that the release knows.
`tests/region/maintenance/test_upgrade.py` runs complete nodes of two releases.
"""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from importlib import import_module
from pathlib import Path
from types import ModuleType

import msgspec

from keycluster.cluster.raft.messages import Entry
from keycluster.cluster.schema.commands import Outcome
from keycluster.cluster.store.transaction import StateTx
from keycluster.cluster.versions import KNOWN, Versions
from keycluster.node.kms.upkeep.membership.release import THIS_RELEASE, Release
from keycluster.simulations.runs import SpecMalformed

PACKAGE = "keycluster"


def older_release(folder: str | None) -> Release:
    """Returns the release of the package in `folder`. For None, returns the current code limited to the previous
    release's version.

    Raises `SpecMalformed` if there is no such package.
    """
    if folder is not None:
        return _release_in(folder)
    return Release(Versions(KNOWN.oldest, KNOWN.oldest), THIS_RELEASE.apply_entry)


@cache
def _release_in(folder: str) -> Release:
    if not Path(folder, PACKAGE, "cluster").is_dir():
        raise SpecMalformed(f"{folder} holds no package {PACKAGE}: give the folder of another checkout")
    with _importing_from(folder):
        try:
            versions = import_module("keycluster.cluster.versions")
            apply = import_module("keycluster.cluster.state_machine.apply")
            messages = import_module("keycluster.cluster.raft.messages")
        except ModuleNotFoundError as error:
            raise SpecMalformed(f"{folder} doesn't hold the previous release: it lacks {error.name}") from None
    known = Versions(*msgspec.structs.astuple(versions.KNOWN))
    if known.newest < KNOWN.oldest:
        raise SpecMalformed(f"{folder} holds a release before the previous one: it supports only {known}")

    def apply_entry(state: StateTx, entry: Entry) -> Outcome:
        """Calls the older `apply_entry`, converting to and from the older package's own types."""
        kind = messages.EntryKind(entry.kind)
        outcome = apply.apply_entry(state, messages.Entry(entry.term, entry.index, kind, entry.payload))
        return msgspec.msgpack.decode(msgspec.msgpack.encode(outcome), type=Outcome)

    return Release(known, apply_entry)


@contextmanager
def _importing_from(folder: str) -> Iterator[None]:
    """Imports the package's modules from `folder` within the block, and restores this process's own modules
    afterwards."""
    ours = _taken_out()
    sys.path.insert(0, folder)
    try:
        yield
    finally:
        sys.path.remove(folder)
        _taken_out()
        sys.modules.update(ours)


def _taken_out() -> dict[str, ModuleType]:
    names = [name for name in sys.modules if name.partition(".")[0] == PACKAGE]
    return {name: sys.modules.pop(name) for name in names}
