"""The helper process that merges one day's summaries (`node/kms/audit/summaries/merge_schedule.py`)."""

import os
from collections.abc import Iterator
from contextlib import ExitStack
from datetime import UTC, datetime
from hashlib import sha256
from pathlib import Path
from typing import Final

import msgspec

from keycluster.cluster.environment import Bucket, ObjectStoreUnfit
from keycluster.node.common.system.environment import open_bucket
from keycluster.node.common.system.helper_process import receive_message, send_message, yield_to_node
from keycluster.node.kms.audit.lookup_messages import MergeStep, MergeTask
from keycluster.node.kms.audit.summaries.builder import DAY_MEMORY_MAX, DAY_S
from keycluster.node.kms.audit.summaries.merge_schedule import DAY_HOURS
from keycluster.trail.reading.account_files import AccountFiles
from keycluster.trail.reading.buckets import BucketSource, event_loop
from keycluster.trail.reading.sources import ROOT, DirectorySource, Source, SourceFailed, Span
from keycluster.trail.summarising import Silent, Summariser, close_day, days_in

BASE_BYTES: Final = 64 << 20
"""The process's memory without a summary."""
BUILDER_PART: Final = 2
"""A builder gets this part of the rest, because encoding it takes about as much again."""
PREFETCH_BYTES: Final = 8 << 20
INTERIM_FILES_MIN: Final = 100
"""An unfinished day with fewer log files is quick to read, so it isn't worth another copy of its kept records."""


def merge(task: MergeTask, source: Source) -> Iterator[MergeStep]:
    """Yields a step for each account. One account's failure doesn't keep the others from being merged."""
    day = datetime.fromtimestamp(task.day * DAY_S, UTC).date()
    summariser = Summariser(
        Silent(), memory_bytes=min(DAY_MEMORY_MAX, (task.memory_bytes - BASE_BYTES) // BUILDER_PART)
    )

    def place(account: str) -> bytes:
        return sha256(f"{task.node}/{account}".encode()).digest() if account else b""

    accounts = sorted((folder.split("/")[1] for folder in source.folders([ROOT])), key=place)
    folders = [
        AccountFiles(source, task.region, one).day_folder(day) for one in accounts if place(one) > place(task.after)
    ]
    if task.closes and folders:
        close_day(source, task.region, day)
    for of_day in days_in(source, [Span(folder) for folder in folders]):
        files, failure = [file for file in of_day if file.newest.hour < task.until_hour], ""
        try:
            if task.until_hour == DAY_HOURS or len(files) >= INTERIM_FILES_MIN:
                if not summariser.is_merged(files):
                    summariser.summarise_files(files)
                    summariser.merge_day(files)
                if task.closes:
                    summariser.finish_day(files)
        except MemoryError:
            failure = f"it needs more than {task.memory_bytes >> 20} MiB, its share of the node's memory"
        except OSError as error:
            failure = _text_of(error)
        yield MergeStep(of_day[0].account, failure)


def _text_of(error: Exception) -> str:
    return str(error).encode(errors="replace").decode()


def _open(store: bytes | Bucket, resources: ExitStack) -> Source:
    if isinstance(store, Bucket):
        return BucketSource(open_bucket(store), resources.enter_context(event_loop()), prefetch_bytes=PREFETCH_BYTES)
    return DirectorySource(Path(os.fsdecode(store)))


def main() -> None:
    task = msgspec.msgpack.decode(receive_message(), type=MergeTask)
    yield_to_node(memory_bytes_max=task.memory_bytes)
    with ExitStack() as resources:
        last = MergeStep()
        try:
            for step in merge(task, _open(task.store, resources)):
                send_message(msgspec.msgpack.encode(step))
        except (OSError, SourceFailed, ObjectStoreUnfit) as error:
            last = MergeStep(failure=_text_of(error))
        send_message(msgspec.msgpack.encode(last))


if __name__ == "__main__":
    main()
