"""DECISION entries, each of which says whether an earlier command is void (decisions/void-commands.md)."""

import struct
from collections.abc import Iterable
from typing import Final, NamedTuple

from keycluster.cluster.raft.messages import Entry, EntryKind
from keycluster.cluster.types import LogIndex

_PAYLOAD: Final = struct.Struct(">QB")


class CommandDecision(NamedTuple):
    command: LogIndex
    is_void: bool
    at: LogIndex
    """The index of the DECISION entry itself."""


def encode_decision(command: LogIndex, *, is_void: bool) -> bytes:
    return _PAYLOAD.pack(command, is_void)


def decode_decision(entry: Entry) -> CommandDecision:
    """Decodes a DECISION entry. Raises `ValueError` if it is malformed."""
    if len(entry.payload) != _PAYLOAD.size:
        raise ValueError(f"a decision of {len(entry.payload)} bytes")
    command, is_void = _PAYLOAD.unpack(entry.payload)
    if not 0 < command < entry.index or is_void > 1:
        raise ValueError("not a decision about an earlier entry")
    return CommandDecision(command, bool(is_void), entry.index)


class DecisionIndex:
    """The recent decisions in a log, committed or not. It includes all that aren't applied yet."""

    def __init__(self, entries: Iterable[Entry] = ()) -> None:
        self.by_command: dict[LogIndex, CommandDecision] = {}
        for entry in entries:
            if entry.kind is EntryKind.DECISION:
                self.append(entry)

    def append(self, entry: Entry) -> None:
        decision = decode_decision(entry)
        self.by_command[decision.command] = decision

    def truncate(self, first: LogIndex) -> None:
        self.by_command = {command: one for command, one in self.by_command.items() if one.at < first}

    def forget(self, upto: LogIndex) -> None:
        self.by_command = {command: one for command, one in self.by_command.items() if one.at > upto}

    def committed(self, commit: LogIndex) -> dict[LogIndex, bool]:
        """Returns whether each decided command is void, by its index."""
        return {command: one.is_void for command, one in self.by_command.items() if one.at <= commit}

    def applicable(self, index: LogIndex, *, commit: LogIndex) -> LogIndex:
        """Lowers `index` to before the first command whose decision isn't committed yet."""
        for decision in self.by_command.values():
            if decision.at > commit:
                index = min(index, LogIndex(decision.command - 1))
        return index

    def unambiguous(self, index: LogIndex) -> LogIndex:
        """Lowers `index` until no void command precedes it without its decision.

        Between the two, an applied index doesn't tell whether the member has skipped the command.
        """
        for decision in sorted(self.by_command.values(), reverse=True):
            if decision.is_void and decision.command <= index < decision.at:
                index = LogIndex(decision.command - 1)
        return index
