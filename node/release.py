"""What two releases that run in one region at the same time may differ in."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from keycluster.cluster.raft.messages import Entry
from keycluster.cluster.schema.commands import Outcome
from keycluster.cluster.state_machine.apply import apply_entry
from keycluster.cluster.store.transaction import StateTx
from keycluster.cluster.versions import KNOWN, Versions


@dataclass(frozen=True, slots=True)
class Release:
    """The versions that a release knows, and how it applies the log."""

    versions: Versions
    apply_entry: Callable[[StateTx, Entry], Outcome]


THIS_RELEASE: Final = Release(KNOWN, apply_entry)
"""Only simulations and tests run nodes as another one."""
