"""Readers don't list a finished day, and still find every file that a listing would."""

import shutil
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import msgspec
import pytest
import trio

from keycluster.cli.main import main
from keycluster.cluster.environment import LookupLimits, ObjectStoreFailed, StoredObject
from keycluster.cluster.types import SECOND
from keycluster.node.common.object_stores.s3_client import RequestRefused
from keycluster.node.common.system.helper_process import open_helper
from keycluster.node.kms.audit.delivery import Delivery
from keycluster.node.kms.audit.frames import encode_frame, segment_name
from keycluster.node.kms.audit.lookup_messages import MergeTask
from keycluster.node.kms.audit.lookup_service import TrailLookup
from keycluster.node.kms.audit.record import AuditRecord, RequestOrigin
from keycluster.node.kms.audit.region_marks import RegionMarker
from keycluster.node.kms.audit.spool import Spool
from keycluster.node.kms.audit.summaries.builder import DAY_S
from keycluster.node.kms.audit.summaries.late_files import FirstFileMarks
from keycluster.simulations.disk import CrashDisk
from keycluster.simulations.region.environment.helpers import SimHelpers
from keycluster.trail.checking.files import TrailFiles
from keycluster.trail.checking.summaries import MISLISTS
from keycluster.trail.checking.trail import check_trail
from keycluster.trail.lookup.merge_process import merge
from keycluster.trail.reading.account_files import AccountFiles
from keycluster.trail.reading.sources import DirectorySource
from keycluster.trail.reading.trail_days import TrailDays
from tests.support.node.common.system.s3_server import CREDENTIALS, moto_server, s3_client, without_proxies

ACCOUNT, REGION, DAY, SPOOL = "111122223333", "us-east-1", 20_000, Path("/audit")
OLDEST, FINISHED = "2024/10/03", "2024/10/04"


@pytest.fixture(autouse=True)
def _without_region_marks(monkeypatch):
    """These tests count the store's objects. `test_region_marks.py` covers the marks."""
    monkeypatch.setattr(RegionMarker, "mark", AsyncMock())


class Trail:
    """A directory, as the store of a node with one record in each delivery."""

    warning = None

    def __init__(self, root):
        self.root, self.disk, self.lives = root, CrashDisk(1), 0
        self.before_create = lambda _name: None
        self.read_failure = None

    async def read(self, name, **_):
        if self.read_failure is not None:
            raise self.read_failure
        return StoredObject(b"", {}) if (self.root / name).exists() else None

    async def create(self, name, content):
        self.before_create(name)
        (self.root / name).parent.mkdir(parents=True, exist_ok=True)
        (self.root / name).write_bytes(content)

    def deliver(self, day=DAY, account=ACCOUNT):
        self.lives += 1
        record = AuditRecord(account, 1, (day * DAY_S + self.lives) * SECOND, "Encrypt", "", "AKIA", RequestOrigin())
        self.disk.make_folder(SPOOL)
        self.disk.append(
            SPOOL / segment_name(f"life{self.lives}", 1), 0, encode_frame([msgspec.msgpack.encode(record)])
        )
        return self.restart()

    def restart(self):
        place = {"region": REGION, "node": "n1", "folder": SPOOL, "disk": self.disk.mount()}
        spool = Spool(SPOOL, incarnation="now", disk=place["disk"])
        return trio.run(Delivery(spool, store=self, helpers=SimHelpers(), **place).deliver)

    def merge(self, day=DAY, *, closes=True):
        steps = merge(MergeTask(REGION, b"", day, 24, 1 << 30, closes), DirectorySource(self.root))
        assert not any(step.failure for step in steps)

    def listed_days(self, *, uses_summaries=True):
        """Returns the days that readers list, after checking that they find all files."""
        listed, everything = set(), sorted(str(one.relative_to(self.root)) for one in self.root.glob("AWS*/**/*.gz"))

        class Noting(DirectorySource):
            def names(self, spans):
                listed.update(span.prefix[-11:-1] for span in spans if span.prefix.startswith("AWSLogs/"))
                return super().names(spans)

        files = AccountFiles(Noting(self.root), REGION, ACCOUNT, uses_summaries=uses_summaries)
        assert sorted(file.name for file in TrailDays([files]).files(newest_first=False)) == everything
        return listed

    def mislisted(self):
        report = check_trail(TrailFiles([DirectorySource(self.root)]), keys={}, checks_summaries=True)
        return sum(finding.problem == MISLISTS for finding in report.findings)


@pytest.fixture
def trail(tmp_path):
    trail = Trail(tmp_path)
    assert all(trail.deliver(day) for day in (DAY - 1, DAY, DAY))
    return trail


@pytest.mark.parametrize("keeps_directories", [False, True], ids=["s3", "versioned minio"])
def test_a_finished_day_is_listed_only_without_summaries_or_as_the_oldest(trail, keeps_directories):
    trail.merge(DAY - 1)
    trail.merge()
    assert trail.listed_days() == {OLDEST}
    assert trail.listed_days(uses_summaries=False) == {OLDEST, FINISHED}
    shutil.rmtree(trail.root / f"AWSLogs/{ACCOUNT}/CloudTrail/{REGION}/{OLDEST}")
    if keeps_directories:
        (trail.root / f"AWSLogs/{ACCOUNT}/CloudTrail/{REGION}/{OLDEST}").mkdir()
    min(trail.root.glob("AWSLogs/**/*.gz")).unlink()
    assert (trail.listed_days() - {OLDEST}, trail.mislisted()) == ({FINISHED}, 0)


def test_a_day_is_listed_until_a_node_of_version_7_has_closed_it_or_a_later_one(trail):
    trail.merge(closes=False)
    assert main(["audit", "summarise", str(trail.root)]) == 0
    assert FINISHED in trail.listed_days()
    trail.merge(DAY + 1)
    assert main(["audit", "summarise", str(trail.root)]) == 0
    assert FINISHED not in trail.listed_days()
    assert trail.deliver()
    assert FINISHED in trail.listed_days()


@pytest.mark.slow
def test_the_command_finishes_days_in_a_bucket(trail, monkeypatch):
    trail.merge(DAY + 1)
    without_proxies(monkeypatch)
    with moto_server("trail") as address:
        for name, value in {**CREDENTIALS, "AWS_ENDPOINT_URL_S3": address}.items():
            monkeypatch.setenv(name, value)
        s3 = s3_client(address)
        for path in filter(Path.is_file, trail.root.rglob("*")):
            s3.put_object(Bucket="trail", Key=str(path.relative_to(trail.root)), Body=path.read_bytes())
        assert main(["audit", "summarise", "s3://trail"]) == 0
        assert sum(one["Key"].endswith(".finished") for one in s3.list_objects_v2(Bucket="trail")["Contents"]) == 2


@pytest.mark.parametrize("code", ["InvalidAccessKeyId", "InvalidObjectState"])
def test_only_a_missing_permission_is_taken_for_an_open_day(trail, code):
    trail.merge()
    trail.read_failure = RequestRefused(code, 403)
    trail.deliver()
    trail.listed_days()


def test_a_late_file_is_marked_first_and_its_day_is_listed_until_the_next_merge(trail):
    trail.merge()
    trail.before_create = (created := []).append
    assert trail.deliver()
    assert [Path(name).suffix for name in created] == [".late", ".gz"]
    assert (trail.listed_days(), trail.mislisted()) == ({OLDEST, FINISHED}, 0)
    trail.merge()
    assert trail.listed_days() == {OLDEST}


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_an_upload_that_is_in_flight_during_the_merge_is_found(trail, is_interrupted):
    def meanwhile(name):
        if name.endswith(".gz"):
            trail.merge()
        elif is_interrupted:
            raise ObjectStoreFailed("the node has crashed")

    trail.before_create = meanwhile
    assert trail.deliver() != is_interrupted
    trail.before_create = lambda _name: None
    assert trail.restart()
    assert FINISHED in trail.listed_days()


@pytest.mark.parametrize("is_denied", [False, True])
def test_delivery_waits_until_it_knows_whether_the_day_is_closed_unless_it_may_not_ask(trail, is_denied):
    trail.read_failure = ObjectStoreFailed("AccessDenied" if is_denied else "SlowDown")
    trail.read_failure.is_denied = is_denied
    assert trail.deliver() == is_denied


def test_a_copy_of_a_nodes_own_directory_is_found_in_a_finished_day(trail, tmp_path_factory):
    trail.merge()
    own = Trail(tmp_path_factory.mktemp("own"))
    own.lives, own.before_create = trail.lives, (names := []).append
    assert all(own.deliver() for _ in range(3))
    [mark] = FirstFileMarks().objects_for(names)
    trio.run(own.create, *mark)
    shutil.copytree(own.root, trail.root, dirs_exist_ok=True)
    assert FINISHED in trail.listed_days()


def test_a_day_with_a_damaged_summary_is_listed(trail):
    trail.merge()
    next(trail.root.glob("Summaries/*/days-1/**/*.gz")).write_bytes(b"rot")
    assert FINISHED in trail.listed_days()


def test_a_day_with_a_damaged_file_is_not_finished(trail):
    max(trail.root.glob("AWSLogs/**/*.gz")).write_bytes(b"rot")
    trail.merge()
    assert FINISHED in trail.listed_days()


@pytest.mark.parametrize("deleted", ["Summaries/**/*.late", "AWSLogs/**/*.gz"])
def test_verification_reports_a_finished_day_that_hides_or_invents_a_file(trail, deleted):
    trail.merge()
    if deleted.endswith(".late"):
        assert trail.deliver()
    max(trail.root.glob(deleted)).unlink()
    assert trail.mislisted() == 1


@pytest.mark.slow
async def test_a_merge_gives_way_to_a_report_and_continues(tmp_path):
    trail, accounts, seen = Trail(tmp_path), [f"{number:012}" for number in range(1, 41)], []
    for account in accounts:
        assert await trio.to_thread.run_sync(trail.deliver, DAY, account)
    config = SimpleNamespace(region=REGION, node="n1", audit=SimpleNamespace(objects=tmp_path))
    lookup = TrailLookup(config, open_helper, LookupLimits(reports=1), members=lambda: 1)

    async def report():
        await trio.testing.wait_all_tasks_blocked()
        async with lookup._report_slots:
            seen.append("report")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(report)
        assert await lookup.merge_summaries(DAY, 24) is None
        seen.append("merge")
    assert seen == ["report", "merge"]
    assert sorted(path.parts[-7] for path in tmp_path.glob("Summaries/**/*.finished")) == accounts
