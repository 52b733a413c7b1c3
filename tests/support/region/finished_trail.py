"""Fills a MinIO bucket with finished days of a synthesised trail (docs/reference/performance.md).

A day's summary names a log file for each node and five minutes. Its rows come from real records, packed by the node's
code, with the counts of a whole day. No reader lists a finished day, so its directory has only one placeholder. That
can't be decompressed, so a reader that needs it fails the measurement.
"""

import gzip
import os
import time
from base64 import b32encode
from collections.abc import Iterable
from itertools import batched, product
from pathlib import Path
from random import Random

import msgspec
from msgspec.structs import replace
from obstore.store import S3Store

from keycluster.node.kms.audit.frames import encode_frame
from keycluster.node.kms.audit.packing import PackRequest, pack
from keycluster.node.kms.audit.record import AuditRecord
from keycluster.node.kms.audit.summaries import layout
from keycluster.node.kms.audit.summaries.builder import DAY_S, DaySummaryBuilder
from keycluster.node.kms.audit.summaries.content import (
    CoveredFile,
    Header,
    Section,
    StoredSection,
    checksum,
    compressed_line,
    decode_summary,
)
from keycluster.node.kms.audit.summaries.positions import ChainRange
from keycluster.trail.reading.summaries import Summary
from keycluster.trail.summarising import APART_BYTES
from tests.support.integrations.minio import PASSWORD, USER
from tests.support.region.company_trail import BUCKET, CALLS_A_FILE, NODES, REGION, SLOT_S, SLOTS_A_DAY

PROCESSES = 4
_EMPTY, _PLACEHOLDER, _NO_RECORDS = (f"models/{name}" for name in ("empty", "placeholder", "no-records"))


def summary_of(records: Iterable[AuditRecord]) -> Summary:
    merged, numbered = DaySummaryBuilder(), (replace(one, number=number) for number, one in enumerate(records, 1))
    for segment, some in enumerate(batched(numbered, CALLS_A_FILE)):
        content = encode_frame(list(map(msgspec.msgpack.encode, some)))
        [packed] = pack(PackRequest(REGION, "n0", f"{NODES * PROCESSES:016x}", segment, content, {})).summaries
        summary = Summary.of(None, "", *decode_summary(packed.content))
        merged.add(summary.header, summary.reads, summary.minutes, summary.kept)
    return Summary.of(None, "", *merged.finish())


def _folder(account: str, day: int) -> str:
    return time.strftime(f"AWSLogs/{account}/CloudTrail/{REGION}/%Y/%m/%d/", time.gmtime(day * DAY_S))


class ModelDay:
    """One account's day. Another account's is the same, with the other id."""

    def __init__(self, account: str, day: int, calls: Summary, writes: Summary, *, calls_a_row: int) -> None:
        """`calls` has one call for each row. `writes` is of the day's first minute."""
        self.account, self.day = account, day
        start, random, rows = day * DAY_S, Random(day), range(len(calls.reads.calls))
        files = list(writes.header.files)
        for slot, _ in product(range(SLOTS_A_DAY), range(NODES)):
            first, mark = start + slot * SLOT_S, b32encode(random.randbytes(10)).decode()
            minute = time.strftime("%Y%m%dT%H%MZ", time.gmtime(last := first + SLOT_S - 1))
            files.append(CoveredFile(f"{account}_CloudTrail_{REGION}_{minute}_{mark}.json.gz", first, last))
        count = calls_a_row * len(rows)
        chains = [
            ChainRange(f"{n:016x}", account, day * count, (day + 1) * count - 1) for n in range(NODES * PROCESSES)
        ]
        self.header = Header(1, files, chains, (start, start + DAY_S - 1))
        reads = replace(
            calls.reads,
            places=[(chains[0].incarnation, files[-1].name)],
            place=[0 for _ in rows],
            calls=[calls_a_row for _ in rows],
            first=[start + row % SLOT_S for row in rows],
            last=[start + DAY_S - 1 - row % SLOT_S for row in rows],
            number=[day * count + row for row in rows],
        )
        by_minute = dict.fromkeys(range(start, start + DAY_S, 60), count * 60 // DAY_S // len(reads.kinds))
        self.lines = {
            Section.READS: msgspec.json.encode(reads),
            Section.MINUTES: msgspec.json.encode([(kind, by_minute) for kind in reads.kinds]),
            **{name: gzip.decompress(content).rstrip() for name, content in writes.kept.items()},
        }


class FinishedTrail:
    """Its methods may run in several threads."""

    def __init__(self, minio, directory: Path) -> None:
        """`directory` is the bucket's in MinIO's data directory."""
        self._directory = directory
        self._store = S3Store(
            BUCKET,
            endpoint=minio.variables["AWS_ENDPOINT_URL_S3"],
            access_key_id=USER,
            secret_access_key=PASSWORD,
            client_options={"allow_http": True},
        )
        for name, content in ((_EMPTY, b""), (_PLACEHOLDER, b"x"), (_NO_RECORDS, gzip.compress(b'{"Records":[]}'))):
            self._store.put(name, content)

    def _link(self, original: str, name: str) -> None:
        """Copies a small object by a hard link in MinIO's directory, which is far cheaper than an upload."""
        os.makedirs(self._directory / name)
        os.link(self._directory / original / "xl.meta", self._directory / name / "xl.meta")

    def _add_file(self, original: str, account: str, day: int) -> None:
        folder = _folder(account, day)
        self._link(original, f"{folder}{layout.day_prefix_in(folder)}0000Z_{'A' * 16}.json.gz")

    def begin(self, account: str, day: int) -> None:
        """Adds the account's oldest day, which readers always list."""
        self._add_file(_NO_RECORDS, account, day)

    def add_day(self, model: ModelDay, account: str) -> None:
        def packed(line: bytes) -> bytes:
            return compressed_line(line.replace(model.account.encode(), account.encode()))

        folder = layout.summary_folder(_folder(account, model.day), layout.OF_DAYS)
        name = f"{folder}{len(model.header.files):06}_{'0' * 16}_0{layout.SUFFIX}"
        sections = {section: packed(line) for section, line in model.lines.items()}
        stored = {one: StoredSection(len(it), checksum(it), len(it) >= APART_BYTES) for one, it in sections.items()}
        for section, content in list(sections.items()):
            if stored[section].is_apart:
                self._store.put(layout.section_name(name, section, checksum(content)), sections.pop(section))
        header = packed(msgspec.json.encode(replace(model.header, sections=stored)))
        self._store.put(name, b"".join((header, *sections.values())))
        self._link(_EMPTY, layout.finished_mark_name(name))
        self._add_file(_PLACEHOLDER, account, model.day)
