"""The formats of recordings, and their replay with the current code.

A recorded log is one JSON document, compressed by gzip, with bytes in Base64 (`zcat FILE | jq` shows it):

    {"steps": [{"entry": [term, index, kind, payload],    0 command, 1 membership, 2 leader, 3 version, 4 decision
                "planted": [[table, key, value], …],      rows written just before the entry, mostly none
                "outcome": …,                             the encoded Outcome; null for a leader's entry
                "digest": …,                              the state's keyed set hash after the entry
                "written": {table: …, …}}, …],            a short hash of the rows that it wrote, to name the table
     "tables": {table: SHA-256 of its rows after the last entry, …}}     those that have any

Planted rows stand for a past that no log of this size can hold: 400,000 requests that are remembered.

Recorded requests are a JSON array, a line for each:

    {"operation": …, "request": …,                        as AWS's server has it
     "params_hash": …,                                    by which a repeat is known
     "command": …}                                        null where the operation is no write, or refuses the request
"""

import gzip
from collections.abc import Sequence
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import Any, Final

import msgspec

from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.raft.decisions import DecisionIndex
from keycluster.cluster.raft.messages import Entry, Membership
from keycluster.cluster.schema.commands import Outcome, encode_command, encode_outcome, hash_parameters
from keycluster.cluster.schema.operation import Plane
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.schema.records import Table
from keycluster.cluster.state_machine.apply import apply_entry
from keycluster.cluster.state_machine.voiding import apply_as_decided
from keycluster.cluster.store.state import StateStore
from keycluster.cluster.store.transaction import StateTx
from keycluster.cluster.types import KeyId, LogIndex, NodeId
from keycluster.cluster.wire.errors import KmsError
from keycluster.node.common.system.environment import RealDisk
from keycluster.node.kms.serving.registry import request_type
from tests.support.applying_context import ApplyingContext

STATE_KEYS: Final = Keyring("us-east-1", {1: bytes(range(32))}, 1).state_keys(1)
ROWS_MAX: Final = 1_000_000
KEY: Final = KeyId("1234abcd-12ab-34cd-56ef-1234567890ab")  # There is one where recorded requests are asked.

REQUEST_TYPES: Final = {name: request_type(operation) for name, operation in OPERATIONS.items()}


class Step(msgspec.Struct, frozen=True, omit_defaults=True):
    """An entry and its result. The result is empty in a log that hasn't been recorded yet."""

    entry: Entry
    planted: tuple[tuple[int, bytes, bytes], ...] = ()
    outcome: bytes | None = None
    digest: bytes = b""
    written: dict[int, str] = {}


class RecordedLog(msgspec.Struct, frozen=True):
    steps: tuple[Step, ...]
    tables: dict[int, str]


class RecordedRequest(msgspec.Struct, frozen=True):
    operation: str
    request: dict[str, Any]
    params_hash: bytes
    command: bytes | None


def read_log(path: Path) -> RecordedLog:
    return msgspec.json.decode(gzip.decompress(path.read_bytes()), type=RecordedLog)


def read_requests(path: Path) -> tuple[RecordedRequest, ...]:
    return msgspec.json.decode(path.read_bytes(), type=tuple[RecordedRequest, ...])


class Noting:
    """A state that notes which rows are written."""

    def __init__(self, state: StateTx) -> None:
        self._state = state
        self._written: set[tuple[int, bytes]] = set()
        self.get = state.get
        self.scan = state.scan
        self.savepoint = state.savepoint

    def put(self, table: int, key: bytes, value: bytes, /) -> None:
        self._written.add((table, key))
        self._state.put(table, key, value)

    def delete(self, table: int, key: bytes, /) -> None:
        self._written.add((table, key))
        self._state.delete(table, key)

    def written(self) -> dict[int, str]:
        """Returns a hash of each table's written rows, with their current values."""
        rows: dict[int, list[tuple[bytes, bytes | None]]] = {}
        for table, key in sorted(self._written):
            rows.setdefault(table, []).append((key, self.get(table, key)))
        return {table: _hash(written)[:8] for table, written in rows.items()}


def replay(steps: Sequence[Step], folder: Path) -> RecordedLog:
    """Applies the entries to a new state store in `folder` and returns them with their current results."""
    planted = {step.entry.index: step.planted for step in steps}
    written: dict[LogIndex, dict[int, str]] = {}
    decided = DecisionIndex(step.entry for step in steps).committed(steps[-1].entry.index)
    decisions = dict.fromkeys(planted, False) | decided  # As in an archive, a command counts unless it is void.

    def apply_one(state: StateTx, entry: Entry) -> Outcome:
        for table, key, value in planted[entry.index]:
            state.put(table, key, value)
        noting = Noting(state)
        try:
            outcome = apply_as_decided(apply_entry, decisions, noting, entry)
        except Exception as error:
            error.add_note(f"This was raised for {entry}: it stops every node, where the entry once had an outcome.")
            raise
        written[entry.index] = noting.written()
        return outcome

    store = StateStore.create(RealDisk(), folder, STATE_KEYS, membership=Membership(voters=(NodeId("node-a"),)))
    try:
        outcomes = store.apply([step.entry for step in steps], apply_one).results
        store.refresh()
        return RecordedLog(
            steps=tuple(
                msgspec.structs.replace(
                    step,
                    outcome=None if outcome is None else encode_outcome(outcome),
                    digest=store.digest_at(step.entry.index),
                    written=written.get(step.entry.index, {}),
                )
                for step, outcome in zip(steps, outcomes, strict=True)
            ),
            tables={table.value: _hash(rows) for table in Table if (rows := store.view.scan(table, limit=ROWS_MAX))},
        )
    finally:
        store.close()


def ask(operation: str, request: dict[str, Any]) -> RecordedRequest:
    """Processes the request with the current code, using the keyring and randomness of a new `ApplyingContext`."""
    asked: Any = msgspec.convert(request, REQUEST_TYPES[operation], builtin_types=())
    params_hash = hash_parameters(operation, asked)
    command = None
    if OPERATIONS[operation].plane is Plane.WRITE:
        region = ApplyingContext()
        region.machine.create_key(key_id=KEY)
        with suppress(KmsError):
            command = encode_command(region.body(operation, asked), region.machine.caller, params_hash=params_hash)
    return RecordedRequest(operation, request, params_hash, command)


def _hash(rows: Sequence[tuple[bytes, bytes | None]]) -> str:
    return sha256(msgspec.msgpack.encode(rows)).hexdigest()
