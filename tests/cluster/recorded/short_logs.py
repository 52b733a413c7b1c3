"""Records the logs that a release's own tests write, with their outcomes, for the releases after it.

The tests provoke every refusal of `apply`, which the single log of `scenario.py` does only for the first release. This
module is a pytest plugin. Copy it into a clean checkout of the release, run it there, and commit the new file:

    RECORD_TO=short-logs-0.2.0.msgpack.xz python -m pytest -p tests.cluster.recorded.short_logs \\
        tests/cluster/state_machine tests/node/operations
"""

import lzma
import os
from collections.abc import Sequence
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import Final

import msgspec
import pytest

from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.raft.messages import Entry, EntryKind
from keycluster.cluster.schema.commands import encode_outcome
from keycluster.cluster.state_machine.apply import apply_entry
from tests.support.key_machine import KeyMachine

ENTRIES_MAX: Final = 120
BYTES_MAX: Final = 100_000
LOGS_PER_TEST_MAX: Final = 3


class ShortLog(msgspec.Struct, frozen=True, array_like=True):
    test: str
    entries: tuple[Entry, ...]
    outcomes: tuple[bytes, ...]
    rows: bytes  # SHA-256 of all rows after the last entry.


def replay(test: str, entries: Sequence[Entry]) -> ShortLog:
    """Applies the entries to an empty state."""
    machine = KeyMachine(founded=False)
    outcomes = tuple(encode_outcome(apply_entry(machine.state, entry)) for entry in entries)
    rows = sorted((int(table), key, row) for table, found in machine.rows().items() for key, row in found.items())
    return ShortLog(test, tuple(entries), outcomes, sha256(msgspec.msgpack.encode(rows)).digest())


def read_short_logs(path: Path) -> list[ShortLog]:
    return msgspec.msgpack.decode(lzma.decompress(path.read_bytes()), type=list[ShortLog])


_recorded: dict[tuple[bytes, ...], ShortLog] = {}


@pytest.fixture(autouse=True)
def _record_logs(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch):
    machines, initialise = [], KeyMachine.__init__

    def noting(machine: KeyMachine, *arguments, **keywords) -> None:
        machines.append(machine)
        initialise(machine, *arguments, **keywords)

    monkeypatch.setattr(KeyMachine, "__init__", noting)
    yield
    monkeypatch.undo()
    for machine in machines[-LOGS_PER_TEST_MAX:]:
        entries = [entry for entry in machine.entries if entry.kind is not EntryKind.LEADER]
        payloads = tuple(entry.payload for entry in entries)
        if len(entries) <= ENTRIES_MAX and sum(map(len, payloads)) <= BYTES_MAX and payloads not in _recorded:
            with suppress(InvariantBroken):  # Some tests write logs that must stop a node.
                _recorded[payloads] = replay(request.node.originalname, entries)


def pytest_sessionfinish() -> None:
    with Path(os.environ["RECORD_TO"]).open("xb") as file:
        file.write(lzma.compress(msgspec.msgpack.encode(list(_recorded.values())), preset=9))
