"""Measures `keycluster audit query` and `keycluster usage` against merely unpacking and decoding the same files.

    python -m keycluster.simulations.benchmarks.trail_search --records 1000000

Prints processor times. The files are made first, by the code that makes a node's; that takes longer than all the rest.
"""

import argparse
import gc
import itertools
import os
import random
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import msgspec

from keycluster.cluster.types import SECOND
from keycluster.node.audit import packing
from keycluster.node.audit.frames import encode_frame
from keycluster.node.audit.packing import ChainHead
from keycluster.node.audit.record import AuditRecord, RequestOrigin
from keycluster.node.audit_tools.reading.files import TrailFile, list_files
from keycluster.node.audit_tools.reading.lifecycles import Month
from keycluster.node.audit_tools.reading.query import Query
from keycluster.node.audit_tools.reading.query import search as search_trail
from keycluster.node.audit_tools.reading.sources import DirectorySource
from keycluster.node.audit_tools.reading.usage import count_usage

ACCOUNT: Final = "111122223333"
REGION: Final = "us-east-1"
BEGIN: Final = datetime(2026, 12, 1, tzinfo=UTC)
RECORDS_PER_FILE: Final = 50_000
"""About what a full segment has."""
KEYS: Final = 1_000


def deliver(
    folder: Path,
    records: Sequence[AuditRecord],
    *,
    node: str = "n1",
    incarnation: str = "a",
    segment: int = 1,
    heads: Mapping[str, ChainHead] | None = None,
) -> dict[str, ChainHead]:
    """Writes records into a folder as a node delivers them. Returns the heads for the next segment."""
    question = packing.PackRequest(
        REGION, node, incarnation, segment, encode_frame(list(map(msgspec.msgpack.encode, records))), dict(heads or {})
    )
    packed = packing.pack(question)
    for file in packed.files:
        path = folder / file.name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(file.content)
    return packed.heads


def arn(number: int) -> str:
    """A key's."""
    return f"arn:aws:kms:{REGION}:{ACCOUNT}:key/{number:08x}-12ab-34cd-56ef-1234567890ab"


def calls(seed: int) -> Iterator[AuditRecord]:
    """Calls of one account without end, ten a second."""
    draw = random.Random(seed)
    agent = "Boto3/1.42.0 md/Botocore#1.42.0"
    origins = [RequestOrigin(f"192.0.2.{host}", agent, "TLSv1.3", "TLS_AES_128_GCM_SHA256") for host in range(50)]
    begin = int(BEGIN.timestamp()) * SECOND
    for number in itertools.count(1):
        key = arn(draw.randrange(KEYS))
        context = {"table": "customers", "row": str(draw.randrange(10**9))}
        operation = draw.choice(("Encrypt", "Decrypt", "Decrypt", "Decrypt", "GenerateDataKey"))
        asked = (key, "AES_256", None, context) if operation == "GenerateDataKey" else (key, None, context)
        yield AuditRecord(
            account=ACCOUNT,
            number=number,
            time=begin + number * SECOND // 10,
            operation=operation,
            request_id=draw.randbytes(16).hex(),
            access_key_id=f"AKIA{draw.randrange(20):016}",
            origin=draw.choice(origins),
            parameters=asked,
            resource=key,
            material=draw.randbytes(16),
        )


class SilentReporter:
    """Nobody hears how the reading goes on."""

    def reads(self, file: TrailFile) -> None:
        pass

    def cannot_read(self, file: TrailFile, why: str) -> None:
        raise RuntimeError(f"{file.place}: {why}")


def decode_all(files: Sequence[TrailFile]) -> int:
    """The yardstick, without the garbage collector's share. Returns how many records there are."""
    gc.disable()
    try:
        return sum(len(msgspec.json.decode(file.read())["Records"]) for file in files)
    finally:
        gc.enable()


def search(files: Sequence[TrailFile], question: Query) -> int:
    """As the command with --json and its output thrown away."""
    found = search_trail(files, question, newest_first=True, reporter=SilentReporter())
    with open(os.devnull, "wb") as sink:
        return sum(sink.write(one.text) > 0 for one in found)


def count(files: Sequence[TrailFile]) -> int:
    """As `keycluster usage`."""
    month = Month(BEGIN)
    usage = count_usage(files, account=ACCOUNT, month=month, now=month.end, reporter=SilentReporter())
    return sum(one.calls for one in usage.calls)


def processor_time(work: Callable[[], int]) -> tuple[float, int]:
    begin = time.process_time()
    result = work()
    return time.process_time() - begin, result


def main() -> int:
    parser = argparse.ArgumentParser(prog="keycluster.simulations.benchmarks.trail_search", description=__doc__)
    parser.add_argument("--records", type=int, default=1_000_000)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        folder, heads = Path(name), dict[str, ChainHead]()
        made = itertools.islice(calls(1), options.records)
        for segment in itertools.count(1):
            batch = list(itertools.islice(made, RECORDS_PER_FILE))
            if not batch:
                break
            heads = deliver(folder, batch, segment=segment, heads=heads)
        files = list_files([DirectorySource(folder)])
        yardstick, records = processor_time(lambda: decode_all(files))
        print(f"{records:,} records in {len(files)} files; unpacking and decoding them takes {yardstick:.1f} s")
        for what, work in {
            "query --key, one of 1,000": lambda: search(files, Query(key=arn(1))),
            "query --operation Encrypt": lambda: search(files, Query(operation="Encrypt")),
            "query --error, none": lambda: search(files, Query(error="DisabledException")),
            "query, everything": lambda: search(files, Query()),
            "usage": lambda: count(files),
        }.items():
            seconds, found = processor_time(work)
            print(f"{what:30} {found:>10,} found  {seconds:6.1f} s  {seconds / yardstick:5.2f}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
