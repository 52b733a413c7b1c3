"""The releases that the nodes of a simulated region run.

An upgrade starts at an older release and ends at the current code. The two must apply the log identically until the
region's version rises, so the older release uses its own `apply`, imported from another copy of the package. Its nodes
also log wrapped domain keys if that release did. In all other respects they run the current code, limited to the
versions that the release knows. `tests/region/test_upgrade.py` runs complete nodes of two releases.
"""

import random
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from importlib import import_module
from pathlib import Path
from types import ModuleType

import msgspec
from msgspec.structs import replace

from keycluster.cluster import features
from keycluster.cluster.raft.messages import Entry
from keycluster.cluster.schema.commands import Outcome, decode_command, encode_command
from keycluster.cluster.schema.region.members import AdmitMember
from keycluster.cluster.store.transaction import StateTx
from keycluster.cluster.versions import FIRST, KNOWN, Versions
from keycluster.node.consensus.proposals import Proposals
from keycluster.node.membership.release import THIS_RELEASE, Release
from keycluster.simulations.runs import SpecMalformed

PACKAGE = "keycluster"
APPLY_PLACES = ("keycluster.cluster.state_machine.apply", "keycluster.cluster.keys.apply")
"""The modules in which releases define `apply_entry`, newest first."""
WRAPS = ((1, b"domain key 1, wrapped to the new member"),)


def older_release(folder: str | None, *, seed: int = 0) -> Release:
    """Returns the release of the package in `folder`. For None, returns the current code limited to an older region
    version, which `seed` selects.

    Raises `SpecMalformed` if there is no such package.
    """
    if folder is not None:
        return _release_in(folder)
    newest = random.Random(f"release/{seed}").randrange(KNOWN.oldest, KNOWN.newest)
    return Release(Versions(KNOWN.oldest, newest), THIS_RELEASE.apply_entry)


@cache
def _release_in(folder: str) -> Release:
    if not Path(folder, PACKAGE, "cluster").is_dir():
        raise SpecMalformed(f"{folder} holds no package {PACKAGE}: give the folder of another checkout")
    with _importing_from(folder):
        versions = _import_first(("keycluster.cluster.versions",))
        apply = _import_first(APPLY_PLACES)
        messages = import_module("keycluster.cluster.raft.messages")
    if apply is None:
        raise SpecMalformed(f"{folder}: this {PACKAGE} applies its log in none of {', '.join(APPLY_PLACES)}")

    def apply_entry(state: StateTx, entry: Entry) -> Outcome:
        """Calls the older `apply_entry`, converting to and from the older package's own types."""
        kind = messages.EntryKind(entry.kind)
        outcome = apply.apply_entry(state, messages.Entry(entry.term, entry.index, kind, entry.payload))
        return msgspec.msgpack.decode(msgspec.msgpack.encode(outcome), type=Outcome)

    known = Versions(FIRST, FIRST) if versions is None else Versions(*msgspec.structs.astuple(versions.KNOWN))
    return Release(known, apply_entry)


def admit_as_before(release: Release, proposals: Proposals) -> None:
    """Emulates releases before `features.HYBRID_WRAPS`, which logged the domain keys wrapped for a new member."""
    if release.versions.newest >= features.HYBRID_WRAPS.since:
        return
    propose = proposals.propose

    async def propose_with_wraps(command: bytes) -> Outcome:
        decoded = decode_command(command)
        if isinstance(decoded.body, AdmitMember):
            body = replace(decoded.body, member=replace(decoded.body.member, wraps=WRAPS))
            command = encode_command(body, decoded.caller)
        return await propose(command)

    proposals.propose = propose_with_wraps  # type: ignore[method-assign]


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


def _import_first(names: tuple[str, ...]) -> ModuleType | None:
    for name in names:
        with suppress(ModuleNotFoundError):
            return import_module(name)
    return None
