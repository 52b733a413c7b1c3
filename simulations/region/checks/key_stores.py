"""Checks custom key stores: a key has two copies before its creation is acknowledged, and a disconnected store is never
used."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final
from uuid import UUID

from keycluster.cluster.raft.messages import Entry, EntryKind
from keycluster.cluster.schema.commands import CommandMalformed, Outcome, decode_payload
from keycluster.cluster.schema.key_stores.records import AZS_MIN, ConnectionState, load_key_store
from keycluster.cluster.schema.key_stores.stores import DisconnectCustomKeyStore
from keycluster.cluster.types import LogIndex
from keycluster.node.kms.audit.call_result import CallResult
from keycluster.node.kms.audit.gate import Leave, Released
from keycluster.node.kms.audit.record import RequestOrigin
from keycluster.node.kms.request_server import RequestServer
from keycluster.simulations.checkers.history import History
from keycluster.simulations.region.node import SimNode

CHECKER: Final = "key-stores"


class KeyStoreWatch:
    """Checks that no response that used a store's HSMs is sent after the store was disconnected.

    Disconnect returns once its entry is settled. From then on, only a node that has applied a later Connect may send
    such responses.
    """

    def __init__(self, found: Callable[[str, str], None]) -> None:
        self._found = found
        self._disconnected: dict[str, LogIndex] = {}
        """The log index of the latest Disconnect, by store."""
        self.settled = LogIndex(0)

    def applied(self, entries: Sequence[Entry], outcomes: Sequence[Outcome | None]) -> None:
        """Records the Disconnects among entries that a node has applied."""
        for entry, outcome in zip(entries, outcomes, strict=True):
            if entry.kind is not EntryKind.COMMAND or outcome is None or outcome.error_code is not None:
                continue
            try:
                body = decode_payload(entry.payload).command.body
            except CommandMalformed:
                continue
            if isinstance(body, DisconnectCustomKeyStore):
                store = body.custom_key_store_id
                self._disconnected[store] = max(entry.index, self._disconnected.get(store, entry.index))

    def started(self, node: SimNode, server: RequestServer) -> None:
        """Instruments a newly started request server to observe its responses."""
        gate = server.gate
        pass_out = gate.pass_out

        def watched(
            answers: Sequence[CallResult], origin: RequestOrigin, then: Leave, request_ids: Sequence[str] = ()
        ) -> None:
            def leave(released: Released) -> None:
                for answer in released:
                    if answer.stores and answer.error is None:
                        self._check(node, server, answer)
                then(released)

            pass_out(answers, origin, leave, request_ids)

        gate.pass_out = watched  # type: ignore[method-assign]

    def _check(self, node: SimNode, server: RequestServer, answer: CallResult) -> None:
        for store in answer.stores:
            disconnected = self._disconnected.get(store)
            if disconnected is None or disconnected > self.settled or node.running is None:
                continue
            view = server.context.view
            record = load_key_store(view, store)
            is_connected = record is not None and record.state is ConnectionState.CONNECTED
            if view.applied_index < disconnected or not is_connected:
                self._found(CHECKER, f"{node.name} answers {answer.operation}, and {store} is disconnected")


def look_at_copies(
    history: History, kept: Iterable[tuple[str, Mapping[bytes, int]]], found: Callable[[str, str], None]
) -> None:
    """Checks at the end that each key was on disk in enough AZs before its CreateKey returned.

    `kept` has, for each HSM that ever existed, its AZ and the time at which each key first reached its disk.
    """
    copies = list(kept)
    for call in history.calls:
        if call.operation != "CreateKey" or not call.is_ok or "CustomKeyStoreId" not in call.value["KeyMetadata"]:
            continue
        name = UUID(call.value["KeyMetadata"]["KeyId"]).bytes
        azs = {az for az, keys in copies if keys.get(name, call.returned_ns or 0) < (call.returned_ns or 0)}
        if len(azs) < AZS_MIN:
            found(CHECKER, f"{call.describe()}: the key is in {len(azs)} AZs: {' '.join(sorted(azs))}")
