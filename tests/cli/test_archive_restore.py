"""`region restore` and `backup verify` on an archive that a real node wrote, whole and with each kind of damage."""

import json
import re
import shutil
from contextlib import closing
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from hashlib import sha256
from pathlib import Path

import pytest
import trio

from keycluster.cli.backup import backup_commands
from keycluster.cli.main import main
from keycluster.cluster.schema.keys.records import KeyState, load_key
from keycluster.cluster.schema.region.archive import load_archive
from keycluster.node.common.object_stores.directory_archive import open_archive
from keycluster.node.common.system.environment import real_environment
from keycluster.node.kms.config import ArchiveConfig, load_config, write_config
from keycluster.node.kms.upkeep.archive.log_comparison import ArchiveNotChecked, find_archive_end
from keycluster.node.kms.upkeep.archive.names import parse_segment
from keycluster.node.kms.upkeep.data_directory import open_stores
from tests.support.node.kms.linked_regions import EAST, operator_of, running_region
from tests.support.node.kms.region_on_disk import node_config, secrets_on_disk
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@dataclass
class Written:
    """An archive with two snapshots. The last of its four keys is newer than both, and the first is disabled last."""

    folder: Path
    keys: list
    """The key's record, for each key."""


def write_archive(folder: Path, *, wrong_digests=()) -> Written:
    """`wrong_digests` has the numbers of the keys whose segments get a wrong digest."""

    async def write():
        async with running_region(folder / "old", EAST, archive=ArchiveConfig(folder / "archive")) as old:
            async with operator_of(old) as client:
                await client.set_recovery_key(**await trio.to_thread.run_sync(new_recovery_key, folder / "shares"))
                view, keys = old.node("n0").member.consensus.view, []
                # A snapshot bears the time at which its copy ended, which is never earlier than its content. The time
                # of a key that was created during the first copy could thus be too early for a restore.
                await old.until(lambda: (archive := load_archive(view)) is not None and archive.chain is not None)
                segments = old.node("n0").archiver._segments
                right, wrong = segments._source, replace(segments._source, digest_at=lambda _index: bytes(32))
                for number in range(4):
                    segments._source = wrong if number in wrong_digests else right
                    key_id = (await client.create_key()).key_metadata.key_id
                    keys.append(old.stored("n0", key_id))
                    await client.encrypt(key_id=key_id, plaintext=b"x", timeout=30)
                    if number == 1:
                        await old.node("n0").archiver._snapshots.take(load_archive(view), begins_chain=False)
                await client.disable_key(key_id=keys[0].key_id)
                index = view.applied_index
                await old.until(lambda: load_archive(view).chain.end >= index)
            return Written(folder, keys)

    folder.mkdir(exist_ok=True)
    return trio.run(write)


def new_recovery_key(folder: Path) -> dict[str, bytes]:
    from argparse import Namespace

    from keycluster.cli.common.recovery_shares import new_recovery_key as create

    created = create(Namespace(shares=(2, 3), shares_to=folder, custodians=[]), EAST, real_environment().entropy)
    created.hand_out()
    return {"public_key": created.key.public_key, "authentication_key": created.key.authentication_key}


@pytest.fixture(scope="module")
def written(tmp_path_factory):
    return write_archive(tmp_path_factory.mktemp("written"))


@pytest.fixture(scope="module")
def foreign(tmp_path_factory):
    """Another region of the same name."""
    return write_archive(tmp_path_factory.mktemp("foreign"))


class Operator:
    def __init__(self, written, folder, output):
        self.keys, self._output, self._folder = written.keys, output, folder
        self.archive = Path(shutil.copytree(written.folder / "archive", folder / "archive"))
        self.shares = written.folder / "shares"
        (folder / "new.toml").write_text(write_config(node_config(folder, "new")))

    def objects(self, suffix):
        return sorted(self.archive.rglob(f"*.{suffix}"))

    def segment_with(self, key):
        relative = {path: parse_segment("/".join(path.parts[-3:])) for path in self.objects("kcchanges")}
        return next(path for path, one in relative.items() if one.first <= key.current.index <= one.last)

    def run(self, *words, status=0, has_shares=True):
        files = [f"--shares-file={self.shares}/share-{number}.txt" for number in (1, 3) if has_shares]
        self._output.readouterr()
        exit_status = main([*map(str, words), *files])
        said = self._output.readouterr()
        assert exit_status == status, said
        assert "Traceback" not in said.err
        return said.out + said.err

    def restore(self, *flags, source=None, **options):
        files = ("--config", self._folder / "new.toml", "--endpoints", self._folder / "new.json")
        said = self.run("region", "restore", source or self.archive, *files, *flags, **options)
        assert (self._folder / "new.json").exists() == (not options.get("status"))
        return said

    def verify(self, *flags, **options):
        return self.run("backup", "verify", self.archive, *flags, has_shares="--decrypt" in flags, **options)

    def restored_states(self):
        """Returns the state of each key in the restored node, or None."""
        config, environment = load_config(self._folder / "new.toml"), real_environment()
        stores = open_stores(config, secrets_on_disk(config, environment), environment=environment)
        try:
            assert load_archive(stores.state.view) is None
            return [(found := load_key(stores.state.view, key.key_id)) and found.state for key in self.keys]
        finally:
            stores.log.close()
            stores.state.close()


@pytest.fixture(autouse=True)
def _not_hardened(monkeypatch):
    monkeypatch.setattr(backup_commands, "hardened", lambda: None)  # It would lock the memory of all tests.


@pytest.fixture
def operator(written, tmp_path, capsys):
    return Operator(written, tmp_path, capsys)


ENABLED, DISABLED = KeyState.ENABLED, KeyState.DISABLED


def test_a_whole_archive_is_verified_rehearsed_and_restored(operator):
    before = {path: path.read_bytes() for path in operator.archive.rglob("*.*")}
    (timeline,) = json.loads(operator.verify("--json"))["Timelines"]
    (whole,) = timeline["Restorable"]
    assert timeline["Problems"] == []
    assert f"restore index {whole['LastIndex']} " in operator.verify("--decrypt")
    assert "with 4 keys" in operator.verify("--decrypt")
    assert json.loads(operator.restore("--json"))["LastIndex"] == whole["LastIndex"]
    assert operator.restored_states() == [DISABLED, ENABLED, ENABLED, ENABLED]
    assert {path: path.read_bytes() for path in operator.archive.rglob("*.*")} == before


@pytest.mark.parametrize("kind", ["index", "time"])
@pytest.mark.parametrize("last", [0, 2], ids=["older snapshot", "newer snapshot"])
def test_until_lists_the_later_keys_and_needs_a_flag_to_lose_them(operator, kind, last):
    key = operator.keys[last]
    moment = datetime.fromtimestamp(key.created // 1_000 / 1e6 + 2e-6, UTC).isoformat()
    point = key.current.index if kind == "index" else moment
    said = operator.restore("--until", point, status=1)
    assert [one.key_id in said for one in operator.keys] == [number > last for number in range(4)]
    assert "--lose-later-keys" in said
    operator.restore("--until", point, "--lose-later-keys")
    assert operator.restored_states() == [ENABLED if number <= last else None for number in range(4)]


def test_until_needs_no_flag_if_no_key_is_lost(operator):
    operator.restore("--until", operator.keys[3].current.index)
    assert operator.restored_states() == 4 * [ENABLED]


@pytest.mark.parametrize(
    ("point", "reason"),
    [("2020-01-01", "oldest snapshot is later"), ("1", "oldest snapshot is later"), ("999999", "archive ends there"),
     ("2100-01-01", "archive ends there")],
)  # fmt: skip
def test_a_point_outside_the_archive_is_refused(operator, point, reason):
    assert reason in operator.restore("--until", point, status=1)


def test_the_index_that_a_refusal_names_is_the_earliest_point_that_can_be_restored(operator):
    index = int(re.search(r"it has index (\d+)", operator.restore("--until", "2020-01-01", status=1))[1])
    assert "oldest snapshot is later" in operator.restore("--until", index - 1, "--lose-later-keys", status=1)
    operator.restore("--until", index, "--lose-later-keys")
    assert operator.restored_states() == 4 * [None]


def alter(path, operator, foreign):
    content = bytearray(path.read_bytes()[:-32])
    content[-1] ^= 1
    path.write_bytes(content + sha256(content).digest())


def swap(path, operator, foreign):
    other = operator.objects("kcchanges")[-1]
    one, two = path.read_bytes(), other.read_bytes()
    path.write_bytes(two)
    other.write_bytes(one)


DAMAGES = {
    "missing": (lambda path, *_: path.unlink(), "missing"),
    "truncated": (lambda path, *_: path.write_bytes(path.read_bytes()[:-1]), "truncated or damaged"),
    "empty": (lambda path, *_: path.write_bytes(b""), "truncated or damaged"),
    "huge": (lambda path, *_: path.write_bytes(bytes(5 << 20)), "larger than any"),
    "altered": (alter, "it was modified"),
    "reordered": (swap, "under another name"),
    "foreign": (lambda path, _, other: shutil.copy(next(other.folder.rglob("*.kcchanges")), path), "it belongs to"),
}


@pytest.mark.parametrize("damage", DAMAGES)
def test_a_restore_never_silently_stops_at_a_damaged_segment(operator, foreign, damage):
    harm, reason = DAMAGES[damage]
    path = operator.segment_with(operator.keys[3])
    last = parse_segment("/".join(path.parts[-3:])).first - 1
    harm(path, operator, foreign)
    assert reason in operator.verify(*(["--decrypt"] if damage == "altered" else []), status=1)
    error, hint = operator.restore(status=1).splitlines()
    assert f"the last point that can be restored is index {last}" in error
    assert reason in error
    assert "--partial" in hint
    assert f"stops at index {last}" in operator.restore("--partial")
    assert operator.restored_states() == [ENABLED, ENABLED, ENABLED, None]


@pytest.mark.parametrize("damage", ["truncated", "foreign", "altered"])
def test_a_damaged_snapshot_is_reported_and_the_older_one_used(operator, foreign, damage):
    path = operator.objects("kcpart")[-1]
    if damage == "foreign":
        shutil.copy(next(foreign.folder.rglob("*.kcpart")), path)
    else:
        DAMAGES[damage][0](path, operator, foreign)
    assert path.parent.name in operator.verify(*(["--decrypt"] if damage == "altered" else []), status=1)
    assert "using an older snapshot" in operator.restore()
    assert operator.restored_states() == [DISABLED, ENABLED, ENABLED, ENABLED]


def test_an_archive_without_a_snapshot_is_refused(operator):
    for path in operator.objects("kcpart"):
        path.unlink()
    assert "no usable snapshot" in operator.verify(status=1)
    assert "it has no snapshot" in operator.restore(status=1)


def test_the_wrong_shares_are_named(operator, foreign):
    operator.shares = foreign.folder / "shares"
    assert "recovery key" in operator.restore(status=1)


def test_the_operator_chooses_among_timelines(operator, foreign):
    (own,) = operator.archive.glob("*/*")
    shutil.copytree(foreign.folder / "archive", operator.archive, dirs_exist_ok=True)
    said = operator.restore(status=1)
    assert "2 timelines" in said
    assert f"timeline: {own} " in said
    assert operator.verify().count("is intact") == 2
    operator.restore(source=own)
    assert operator.restored_states()[0] is DISABLED


@pytest.fixture(scope="module")
def forked(tmp_path_factory):
    """An archive whose newest timeline is a rolled-back node's, and a configuration for that node's intact disk."""
    folder = tmp_path_factory.mktemp("forked")

    async def write():
        async with running_region(folder / "old", EAST, archive=ArchiveConfig(folder / "archive")) as old:

            def archive():
                return load_archive(old.node("n0").member.consensus.view)

            async with operator_of(old) as client:
                await client.set_recovery_key(**await trio.to_thread.run_sync(new_recovery_key, folder / "shares"))
            await old.until(lambda: archive() and archive().chain)
            original = archive().timeline
            await old.stop("n0")
            shutil.copytree(old.data("n0"), folder / "snapshot")
            await old.start("n0")
            await old.all_serve()
            key = old.stored("n0", await old.create_key("n0"))
            await old.until(lambda: archive().chain.end >= key.current.index)
            # Timelines that begin within one second sort by their random ids.
            await until(lambda: f"{datetime.now(UTC):%Y%m%dT%H%M%SZ}" > original)
            await old.stop("n0")
            shutil.move(old.data("n0"), folder / "intact")
            shutil.move(folder / "snapshot", old.data("n0"))
            await old.start("n0")
            await old.until(lambda: archive().timeline != original and archive().chain)
            return Written(folder, [key]), replace(old.config("n0"), data=folder / "intact")

    return trio.run(write)


@pytest.mark.parametrize("is_damaged", [False, True])
def test_a_restore_names_the_timeline_that_continued(forked, tmp_path, capsys, is_damaged):
    operator = Operator(forked[0], tmp_path, capsys)
    original, newest = sorted(operator.archive.glob("*/*"))
    for path in original.rglob("*.kc*") if is_damaged else ():
        path.write_bytes(b"damaged")
    listing = operator.restore(status=1)
    assert listing.count("last write: index") == 2
    assert f"forked from timeline {original.name} after index" in listing
    assert "lacks its later writes" in listing
    said = operator.restore(source=newest)
    assert f"timeline {original} continued after the fork" in said
    assert f"key take-back {original.parent}`" in said
    assert operator.restored_states() == [None]


def test_a_restore_is_silent_about_a_timeline_that_ended_at_the_fork(forked, tmp_path, capsys):
    operator = Operator(forked[0], tmp_path, capsys)
    original, newest = sorted(operator.archive.glob("*/*"))
    shutil.rmtree(original / "changes")
    assert "take-back" not in operator.restore(source=newest)


async def test_an_intact_member_is_not_sent_to_the_rolled_back_timeline(forked):
    (written, config), environment = forked, real_environment()
    stores = open_stores(config, secrets_on_disk(config, environment), environment=environment)
    archive = open_archive(written.folder / "archive", environment)
    with closing(stores.log), closing(stores.state), pytest.raises(ArchiveNotChecked, match="lacks this node's later"):
        await find_archive_end(archive, EAST, stores.state.view, log_end=stores.log.last_index)


def test_another_regions_name_is_refused(operator, tmp_path):
    (tmp_path / "new.toml").write_text(write_config(replace(node_config(tmp_path, "new"), region="eu-west-1")))
    assert "archive of region us-east-1" in operator.restore(status=1)


def test_the_flags_of_archives_are_refused_for_a_backup_file(operator):
    backup = operator.objects("kcpart")[0]  # A snapshot of one part is a whole backup.
    assert "is no archive" in operator.restore("--until", "5", source=backup, status=2)
    operator.restore(source=backup)


@pytest.mark.parametrize("stops_before_it", [False, True])
def test_a_digest_that_a_later_one_contradicts_stops_no_restore(tmp_path, capsys, stops_before_it):
    operator = Operator(write_archive(tmp_path / "written", wrong_digests=[2]), tmp_path, capsys)
    flags = ["--until", operator.keys[3].current.index - 1, "--lose-later-keys"] if stops_before_it else []
    operator.restore(*flags)
    assert operator.restored_states()[2:] == [ENABLED, None if stops_before_it else ENABLED]


def test_a_wrong_digest_at_the_end_is_explained_and_a_flag_restores_all_writes(tmp_path, capsys):
    operator = Operator(write_archive(tmp_path / "written", wrong_digests=[2, 3]), tmp_path, capsys)
    assert "not checked: whether its content decrypts and replays" in operator.verify()
    assert "a restore needs --trust-log" in operator.verify("--decrypt", status=1)
    assert "add --trust-log" in operator.restore("--partial", status=1)
    assert "warning: the log is intact" in operator.restore("--trust-log")
    assert operator.restored_states() == [DISABLED, ENABLED, ENABLED, ENABLED]
