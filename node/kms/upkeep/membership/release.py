"""The behaviour that may differ between two releases running in one region during a rolling upgrade."""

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
    """The region versions that a release supports, and its function for applying log entries."""

    versions: Versions
    apply_entry: Callable[[StateTx, Entry], Outcome]


THIS_RELEASE: Final = Release(KNOWN, apply_entry)
"""The running release. Only simulations and tests give a node a different `Release`."""
