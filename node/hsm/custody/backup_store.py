"""The names of automatic backups in a bucket or directory, and their retention.

    CLUSTER/member-NODE/SEQUENCE-TIME.backup

Each HSM node numbers its own backups, so their order doesn't depend on a clock. The whole name can be derived from the
backup's signed header, so renaming an old backup can't make it pass for a new backup.
"""

import re
import struct
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from itertools import pairwise
from pathlib import Path
from typing import Final, NamedTuple

from keycluster.cluster.environment import Bucket, ObjectStore, ObjectStoreFailed
from keycluster.cluster.types import SECOND
from keycluster.node.common.settings.toml_file import ConfigError
from keycluster.node.common.settings.values import parse_objects
from keycluster.node.hsm.custody.backup_format import BackupHeader

SUFFIX: Final = ".backup"
HOUR_S, DAY_S = 3_600, 86_400
NAMES_MAX: Final = 10_000
"""The maximum number of object names that one request lists."""
SEQUENCE_MAX: Final = 2**32 - 1
_ID: Final = struct.Struct(">HI")
"""The start of an automatic backup's id: the number of rotations, and the sequence number."""
_NAME: Final = re.compile(r"(\d{10})-(\d{8}T\d{6}Z)\.backup", re.ASCII)


class ListedBackup(NamedTuple):
    name: str
    sequence: int
    time_s: float


def parse_store(text: str) -> Path | Bucket:
    """Parses the place for automatic backups: an absolute path or `s3://BUCKET[/PREFIX]`. Raises `ConfigError`."""
    if not text.startswith(("/", "s3://")) or not text.isprintable():
        raise ConfigError(f"{text[:100]!r} is neither an absolute path nor s3://BUCKET[/PREFIX]")
    return parse_objects("the place for backups", text, Path("/"))


def member_directory(cluster_id: str, node: str) -> str:
    return f"{cluster_id}/member-{node.replace('.', '=')}/"  # A directory store takes a name with a dot for a file.


def id_prefix(generation: int, earlier: Sequence[ListedBackup]) -> bytes:
    """Returns the prefix of the next automatic backup's id: `generation`, followed by a sequence number.

    `generation` is the number of CA rotations so far. `earlier` lists this HSM node's backups, oldest first, and the
    sequence number is one more than the last one's. Raises `ObjectStoreFailed` if the numbers are used up.
    """
    if earlier and earlier[-1].sequence >= SEQUENCE_MAX:
        raise ObjectStoreFailed(f"no name can follow {earlier[-1].name}: delete it")
    return _ID.pack(generation, earlier[-1].sequence + 1 if earlier else 1)


def generation_of(header: BackupHeader) -> int:
    return int.from_bytes(header.backup_id[:2], "big")


def name_of(header: BackupHeader) -> str:
    sequence = int.from_bytes(header.backup_id[2 : _ID.size], "big")
    time = datetime.fromtimestamp(header.created_at // SECOND, UTC)
    directory = member_directory(header.cluster_id, header.member.name.decode(errors="replace"))
    return f"{directory}{sequence:010}-{time:%Y%m%dT%H%M%SZ}{SUFFIX}"


async def list_backups(store: ObjectStore, directory: str, *, start: str = "") -> list[ListedBackup]:
    """Lists an HSM node's backups in order, from the name `start` on. Raises `ObjectStoreFailed`."""
    found, after = [], start[:-1]
    while True:
        names = await store.names(directory, after=after, count=NAMES_MAX)
        for name in names:
            if parts := _NAME.fullmatch(name, len(directory)):
                with suppress(ValueError):
                    found.append(ListedBackup(name, int(parts[1]), datetime.fromisoformat(parts[2]).timestamp()))
        if len(names) < NAMES_MAX:
            return found
        after = names[-1]


def expired(backups: Sequence[ListedBackup], *, now_s: float, keep_days: int) -> Iterator[str]:
    """Yields the names of a member's automatic backups that are due for deletion.

    A backup expires `keep_days` after its successor was written, so the newest backup never expires. In addition,
    backups older than one day are thinned out: only the first and last of each hour are kept. A busy member writes
    thousands of backups a day.
    """
    replaced_s, previous_hour = 0.0, None
    for backup, successor in pairwise(backups):
        hour = backup.time_s // HOUR_S
        if (latest_s := max(backup.time_s, successor.time_s)) <= now_s:
            replaced_s = max(replaced_s, latest_s)  # The clock may have been set back.
            is_inner = previous_hour == hour == successor.time_s // HOUR_S
            if now_s - replaced_s > (1 if is_inner else keep_days) * DAY_S:
                yield backup.name
        previous_hour = hour
