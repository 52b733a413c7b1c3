"""Records the logs that a release's own tests write, with their outcomes, for the releases after it.

The tests provoke every refusal of `apply`, which the single log of `scenario.py` does only for the first release. This
module is a pytest plugin. Copy it into a clean checkout of the release, run it there, and commit the new file:

    RECORD_TO=short-logs-0.8.0.msgpack.xz python -m pytest -p tests.cluster.recorded.short_logs \\
        tests/cluster/state_machine tests/cluster/authorisation tests/node/kms/serving tests/trail/replay \\
        tests/node/kms/upkeep/multi_region tests/node/kms/upkeep/rotation/test_steps.py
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
from tests.support.context_on_memory import MemoryState
from tests.support.key_machine import KeyMachine

ENTRIES_MAX: Final = 120
BYTES_MAX: Final = 100_000
LOGS_PER_TEST_MAX: Final = 3

Planted = dict[int, list[tuple[int, bytes, bytes | None]]]
"""Rows that a test wrote or deleted itself, such as a link to another region, by the index of the next entry."""


class ShortLog(msgspec.Struct, frozen=True, array_like=True):
    test: str
    entries: tuple[Entry, ...]
    outcomes: tuple[bytes, ...]
    rows: bytes  # SHA-256 of all rows after the last entry.
    planted: Planted = {}


def replay(test: str, entries: Sequence[Entry], planted: Planted) -> ShortLog:
    """Applies the entries to an empty state."""
    machine = KeyMachine(founded=False)
    outcomes = []
    for entry in entries:
        for table, key, row in planted.get(entry.index, ()):
            if row is None:
                machine.state.delete(table, key)
            else:
                machine.state.put(table, key, row)
        outcomes.append(encode_outcome(apply_entry(machine.state, entry)))
    rows = sorted((*place, row) for place, row in _rows(machine).items())
    return ShortLog(test, tuple(entries), tuple(outcomes), sha256(msgspec.msgpack.encode(rows)).digest(), planted)


def _rows(machine: KeyMachine) -> dict[tuple[int, bytes], bytes]:
    return {(int(table), key): row for table, found in machine.rows().items() for key, row in found.items()}


def read_short_logs(path: Path) -> list[ShortLog]:
    return msgspec.msgpack.decode(lzma.decompress(path.read_bytes()), type=list[ShortLog])


_recorded: dict[tuple[bytes, ...], ShortLog] = {}


@pytest.fixture(autouse=True)
def _record_logs(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch):
    machines: dict[KeyMachine, Planted] = {}
    applied, apply_payload = {}, KeyMachine.apply_payload

    def noting(machine: KeyMachine, *arguments, **keywords):
        if len(machine.entries) > ENTRIES_MAX or not isinstance(machine.state, MemoryState):
            return apply_payload(machine, *arguments, **keywords)
        planted, rows = machines.setdefault(machine, {}), _rows(machine)
        if changed := {place for place, _ in rows.items() ^ applied.get(machine, {}).items()}:
            planted[len(machine.entries) + 1] = [(*place, rows.get(place)) for place in sorted(changed)]
        try:
            return apply_payload(machine, *arguments, **keywords)
        finally:
            applied[machine] = _rows(machine)

    monkeypatch.setattr(KeyMachine, "apply_payload", noting)
    yield
    monkeypatch.undo()
    for machine, planted in list(machines.items())[-LOGS_PER_TEST_MAX:]:
        entries = [entry for entry in machine.entries if entry.kind is not EntryKind.LEADER]
        payloads = (msgspec.msgpack.encode(planted), *(entry.payload for entry in entries))
        if len(entries) <= ENTRIES_MAX and sum(map(len, payloads)) <= BYTES_MAX and payloads not in _recorded:
            with suppress(InvariantBroken):  # Some tests write logs that must stop a node.
                _recorded[payloads] = replay(request.node.originalname, entries, planted)


def pytest_sessionfinish() -> None:
    with Path(os.environ["RECORD_TO"]).open("xb") as file:
        file.write(lzma.compress(msgspec.msgpack.encode(list(_recorded.values())), preset=9))
