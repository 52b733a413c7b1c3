"""Reads the backups that `hsm restore` and `hsm backup verify` are given: a file, a directory or a bucket."""

import argparse
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import trio

from keycluster.cli.common.files import open_source
from keycluster.cli.common.output import CommandFailed, printable
from keycluster.cli.common.recovery_shares import ask_for_recovery_key
from keycluster.cli.common.trail_files import CREDENTIALS_HINT
from keycluster.cluster.environment import Bucket, ObjectStoreFailed, ObjectStoreUnfit
from keycluster.cluster.schema.key_stores.records import CLUSTER_ID_PATTERN
from keycluster.cluster.types import SECOND
from keycluster.node.common.object_stores.directory_archive import open_archive
from keycluster.node.common.system.environment import real_environment
from keycluster.node.hsm.custody.backup_format import MAGIC, BackupInvalid, OpenBackup, open_backup, read_backup
from keycluster.node.hsm.custody.backup_store import SUFFIX
from keycluster.officer.stored_backups import (
    FoundBackup,
    for_last_recovery_key,
    merge_backups,
    newest_backups,
    read_stored,
)


class BackupSource:
    """The HSM backup to restore or verify: a single file, or each member's newest backup in a directory or bucket.

    Any method may raise CommandFailed.
    """

    def __init__(self, options: argparse.Namespace) -> None:
        self._options, self._environment = options, real_environment()
        place = options.backup
        self._is_store = place.is_dir() if isinstance(place, Path) else not place.prefix.endswith(SUFFIX)
        if options.member and not self._is_store:
            raise CommandFailed("--member needs a directory or a bucket, not one backup", status=2)
        with reading(place):
            is_file = isinstance(place, Path) and not self._is_store
            self._found = [_read_file(place)] if is_file else trio.run(self._fetch, place)
            self._candidates = for_last_recovery_key(self._found)
        self.newest = self._found[0]
        self.used = [each.name for each in self._candidates]

    async def _fetch(self, place: Path | Bucket) -> list[FoundBackup]:
        parent: Path | Bucket
        if isinstance(place, Path):
            parent, name = place.parent, place.name
        else:
            prefix, _, name = place.prefix.rpartition("/")
            parent = Bucket(place.name, prefix)
        store, members = open_archive(place, self._environment), self._options.member
        if not self._is_store:
            return [await read_stored(open_archive(parent, self._environment), name)]
        if CLUSTER_ID_PATTERN.fullmatch(name) and any(each.startswith("member-") for each in await store.folders("")):
            return await newest_backups(open_archive(parent, self._environment), cluster_id=name, members=members)
        return await newest_backups(store, members=members)

    def open(self) -> OpenBackup:
        """Prompts for the secret shares of the backups' decryption key, then decrypts and merges the backups."""
        key = ask_for_recovery_key(self._options.shares_file, self.newest.file.recovery_key_id)
        with reading(self._options.backup):
            backup, self.used = merge_backups(
                self._found,
                lambda file: open_backup(file, key, entropy=self._environment.entropy),
                are_chosen=bool(self._options.member),
            )
        return backup

    @property
    def oldest_s(self) -> int:
        """The creation time, in Unix seconds, of the oldest of the per-member backups that a restore combines.

        Any write after this time may be missing from the restored cluster. The newer backups don't rule that out,
        because they may come from lagging members.
        """
        return min(each.file.header.created_at for each in self._found if each.name in self.used) // SECOND

    @property
    def _left_out(self) -> list[str]:
        return [each.name for each in self._found if each.name not in self.used]

    def lines(self) -> list[str]:
        lines = [f"read {name}" for name in self.used if self._is_store]
        lines += [f"left out {name}: its member or its recovery key was replaced" for name in self._left_out]
        return list(map(printable, lines))

    def as_json(self) -> dict[str, list[str]]:
        return {"Backups": self.used, "LeftOut": self._left_out} if self._is_store else {}


@contextmanager
def reading(place: Path | Bucket) -> Iterator[None]:
    """Converts the errors of reading a backup to CommandFailed."""
    try:
        yield
    except ObjectStoreUnfit as error:
        raise CommandFailed(str(error), hint=CREDENTIALS_HINT) from None
    except (BackupInvalid, ObjectStoreFailed) as error:
        raise CommandFailed(f"{place}: {error}") from None


def _read_file(path: Path) -> FoundBackup:
    with open_source(path) as file:
        start = file.read(len(MAGIC))
        content = start + file.read() if start == MAGIC else start
    return FoundBackup(str(path), read_backup(content), content)
