"""Reads all audit records of a stopped region, from delivered files and from the nodes' spools.

It also reads the writes that aren't audited yet, which the region keeps in its state
(`cluster/state_machine/audit/journal.py`).
"""

import shutil
import tempfile
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import Final

import apsw
import msgspec

from keycluster.cluster.schema.records import Table
from keycluster.cluster.store.state import FILE_NAME
from keycluster.node.kms.audit.cloudtrail import FIRST_LINK, CloudTrailWriter, render
from keycluster.node.kms.audit.frames import Damage, parse_segment_name, read_segment
from keycluster.node.kms.audit.stores import OBJECTS_FOLDER
from keycluster.node.kms.config import NodeConfig
from keycluster.node.kms.request_server import AUDIT_FOLDER
from keycluster.node.kms.upkeep.data_directory import STATE_FOLDER
from keycluster.trail.reading.events import Event
from keycluster.trail.reading.files import DamagedFile, TrailFile, list_files, read_each
from keycluster.trail.reading.sources import DirectorySource

_CHANGES: Final = "SELECT record FROM rows WHERE tab = ?"


class Record(Event, frozen=True, gc=False):
    """An audit record, with the request id that its caller saw."""

    request_id: str | None = msgspec.field(default=None, name="requestID")


class _File(msgspec.Struct, frozen=True, gc=False):
    records: list[Record] = msgspec.field(name="Records")


_RECORD: Final = msgspec.json.Decoder(Record)
_FILE: Final = msgspec.json.Decoder(_File)


class _Strict:
    """A `Reporter` that raises on an unreadable file instead of skipping it, since a damaged file is a finding."""

    def reads(self, file: TrailFile) -> None:
        pass

    def cannot_read(self, file: TrailFile, why: str) -> None:
        raise DamagedFile(f"{file.place}: {why}")


def read_records(nodes: Sequence[NodeConfig]) -> Iterator[Record]:
    """Yields each record once, even if it was delivered several times.

    Keeps one file in memory at a time, plus one number per record. Raises `DamagedFile` or OSError.
    """
    seen = defaultdict[tuple[str, str], set[int]](set)
    for record in _all_records(nodes):
        numbers = seen[record.chain.incarnation, record.recipient_account_id]
        if record.chain.number not in numbers:
            numbers.add(record.chain.number)
            yield record


def _all_records(nodes: Sequence[NodeConfig]) -> Iterator[Record]:
    folders = {node.audit.objects or node.data / OBJECTS_FOLDER for node in nodes}
    files = list_files(DirectorySource(folder) for folder in folders if isinstance(folder, Path))
    for _, records in read_each(files, lambda _, content: _FILE.decode(content).records, _Strict()):
        yield from records
    for node in nodes:
        yield from _spooled(node)


def _spooled(node: NodeConfig) -> Iterator[Record]:
    for path in sorted((node.data / AUDIT_FOLDER).iterdir()):
        segment = parse_segment_name(path.name)
        if segment is None:
            continue
        writer = CloudTrailWriter(node.region, node.node, segment[0])
        for part in read_segment(path.read_bytes()):
            if isinstance(part, Damage):
                raise DamagedFile(f"{path}: bytes {part.begin} to {part.end} are no records")
            for record in part:
                yield _RECORD.decode(render(record, writer, FIRST_LINK))


def read_journals(nodes: Iterable[NodeConfig]) -> Iterator[bytes]:
    """Yields the journal rows of writes that aren't audited yet, from each node's state. A row contains the key's ARN
    as text."""
    for node in nodes:
        with tempfile.TemporaryDirectory() as copy:  # Opening the original database would modify it.
            for path in (node.data / STATE_FOLDER).glob(f"{FILE_NAME}*"):
                if not path.name.endswith("-shm"):
                    shutil.copy(path, copy)
            with closing(apsw.Connection(f"{copy}/{FILE_NAME}", flags=apsw.SQLITE_OPEN_READWRITE)) as connection:
                yield from [record for (record,) in connection.execute(_CHANGES, (Table.CHANGES,))]
