"""A restore's fork: `audit verify` accepts it on signed evidence only, and `check_coverage` reads both branches."""

import gzip
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import msgspec
import pytest

from keycluster.cluster.schema.audit.digests import AnnouncedFile, AnnounceFiles
from keycluster.cluster.schema.records import Table, account_row, delete_rows
from keycluster.cluster.schema.region.clock import CorrectTime
from keycluster.cluster.types import SECOND
from keycluster.node.kms.audit.digests.content import FORK, iso_time
from keycluster.node.kms.audit.digests.signing_key import to_pem
from keycluster.node.kms.audit.frames import encode_frame
from keycluster.node.kms.audit.packing import PackRequest, pack
from keycluster.node.kms.audit.record import AuditRecord, RequestOrigin
from keycluster.trail.checking.coverage import check_coverage
from keycluster.trail.checking.digest_files import hash_of, load_public_keys
from keycluster.trail.checking.files import TrailFiles
from keycluster.trail.checking.report import Report
from keycluster.trail.checking.trail import check_trail
from keycluster.trail.reading.sources import DirectorySource
from tests.support.context_on_memory import ACCOUNT, REGION
from tests.support.trail.checking.small_trail import (
    SmallTrail,
    digests,
    late_from,
    logs,
    records_in,
    write_records,
)

UNEXPLAINED_FORK = "the digest chain forks here, and no restore explains it"


class RestoredTrail(SmallTrail):
    """One digest, a backup, two more digests and an unsigned file; then the restored region's first digest."""

    async def make(self, *, fast_s: int = 0) -> None:
        machine = self.region.machine
        self.deliver(2)
        await self.sign()
        self.backed_up, backup = self.now, machine.state.get(Table.AUDIT_CHAINS, account_row(ACCOUNT))
        if fast_s:
            await self.jump_and_correct(fast_s)
        for _ in range(2):
            self.deliver(2)
            await self.sign()
        self.old_head, self.last_file = self.head(), self.deliver(1)
        machine.pass_time(5 * 3600)
        delete_rows(machine.state, Table.AUDIT_FILES)
        machine.state.put(Table.AUDIT_CHAINS, account_row(ACCOUNT), backup)
        self.restored, self.restored_ns = self.now, machine.time
        self.record("Encrypt", account=ACCOUNT)
        await self.sign()

    async def jump_and_correct(self, seconds: int) -> None:
        machine = self.region.machine
        machine.pass_time(seconds, running=False)
        self.deliver(1)
        await self.sign()
        machine.pass_time(-seconds, running=False)
        machine.ok(CorrectTime(machine.time), caller=machine.region_speaks)
        shown = {"CorrectedTime": iso_time(machine.time)}
        self.record("CorrectTime", time=machine.time + seconds * SECOND, is_region=True, shown=shown)

    @property
    def now(self) -> datetime:
        return datetime.fromtimestamp(self.region.machine.time // SECOND, UTC)

    @property
    def keys(self) -> Any:
        return load_public_keys([to_pem(self.key.public_key)])

    def record(self, operation: str, *, account: str = "", time: int = 0, **fields: Any) -> None:
        """Delivers and announces one record, as the first of a new process."""
        machine = self.region.machine
        machine.pass_time(60)
        record = AuditRecord(account, 1, time or machine.time, operation, "", "", RequestOrigin(), **fields)
        segment = encode_frame([msgspec.msgpack.encode(record)])
        (file,) = pack(PackRequest(REGION, "n2", f"life{machine.time}", 1, segment, {})).log_files
        (self.folder / file.name).parent.mkdir(parents=True, exist_ok=True)
        (self.folder / file.name).write_bytes(file.content)
        announced = AnnouncedFile(file.account, "keycluster", file.name, bytes.fromhex(file.sha256), 0, file.newest)
        machine.ok(AnnounceFiles((announced,)), caller=machine.region_speaks)

    def confirm(self, restored_ns: int = 0) -> None:
        self.record(FORK, is_region=True, shown={"RestoredAt": iso_time(restored_ns or self.restored_ns)})

    def check(self, **more: Any) -> Report:
        return check_trail(TrailFiles([DirectorySource(self.folder)]), keys=self.keys, head=self.old_head, **more)


@pytest.fixture
async def trail(tmp_path: Path) -> RestoredTrail:
    made = RestoredTrail(tmp_path)
    await made.make()
    return made


def problems(report: Report) -> list[str]:
    return [finding.problem for finding in report.findings]


async def test_fork_is_accepted_once_the_confirmation_is_signed(trail: RestoredTrail) -> None:
    """Both branches are still checked."""
    trail.confirm()
    assert problems(trail.check()) == [UNEXPLAINED_FORK, late_from("n1")]
    await trail.sign()
    report = trail.check()
    (restore,) = report.restores
    assert (report.verdict, restore.time, restore.never_signed) == ("sound", trail.restored, [trail.last_file])
    assert restore.forks == [trail.old_head.digests[0].name]
    old = next(path for path in logs(trail.folder) if len(records_in(path)) == 2)
    write_records(old, records_in(old)[:1])
    assert trail.check().verdict == "broken"


async def test_restore_at_another_time_excuses_no_fork(trail: RestoredTrail) -> None:
    trail.confirm(trail.restored_ns - 6 * 3600 * SECOND)
    trail.confirm(trail.region.machine.time)
    await trail.sign()
    assert UNEXPLAINED_FORK in problems(trail.check())


async def test_fork_shows_although_its_root_is_left_out(trail: RestoredTrail) -> None:
    assert UNEXPLAINED_FORK in problems(trail.check(since=trail.backed_up + timedelta(seconds=1)))


async def test_records_of_release_0_2_0_confirm_a_restore_too(trail: RestoredTrail) -> None:
    """A ConfirmRestore that was denied doesn't."""
    trail.record("RestoreRegion", time=trail.restored_ns, is_region=True)
    trail.record("ConfirmRestore", account=ACCOUNT, error="AccessDeniedException")
    await trail.sign()
    assert "needs `keycluster region confirm-restore --trail" in problems(trail.check())[0]
    trail.record("ConfirmRestore", account=ACCOUNT)
    await trail.sign()
    assert trail.check().findings == []


async def test_coverage_has_the_old_regions_files_before_the_confirmation(trail: RestoredTrail) -> None:
    """A changed file is neither verified nor merely unsigned."""

    def coverage() -> Any:
        sources = [DirectorySource(trail.folder)]
        return check_coverage(sources, region=REGION, keys=trail.keys, since=trail.backed_up, until=trail.restored)

    found = coverage()
    assert (len(found.verified), found.unsigned, found.findings) == (3, [trail.last_file], [])
    for name, sha256 in found.verified.items():
        assert hash_of(gzip.decompress((trail.folder / name).read_bytes())) == sha256
    (gap,) = found.gaps
    assert (gap.end, gap.end - gap.begin > timedelta(hours=5)) == (trail.restored, True)
    changed = min(found.verified)
    write_records(trail.folder / changed, [])
    found = coverage()
    assert changed not in {*found.verified, *found.unsigned}
    assert changed in [finding.file for finding in found.findings]
    assert len(digests(trail.folder)) == 4


async def test_fast_clocks_before_a_restore_break_no_verification(tmp_path: Path) -> None:
    trail = RestoredTrail(tmp_path)
    await trail.jump_and_correct(40 * 86_400)
    await trail.make()
    trail.confirm()
    for _ in range(2):  # The old region has taken the next names.
        await trail.sign()
    trail.record("Encrypt", account=ACCOUNT)
    assert problems(trail.check(now=trail.now)) == []
    assert problems(trail.check(now=trail.now, since=trail.backed_up)) == []


async def test_a_restore_explains_a_lost_branch_with_future_dates(tmp_path: Path) -> None:
    trail = RestoredTrail(tmp_path)
    await trail.make(fast_s=40 * 86_400)
    assert UNEXPLAINED_FORK in problems(trail.check())
    trail.confirm()
    await trail.sign()
    assert problems(trail.check(now=trail.now)) == problems(trail.check()) == []


async def test_a_late_file_of_the_old_region_never_breaks_the_trail(tmp_path: Path) -> None:
    """Its node is cut off until the disaster, so nothing can sign it."""
    trail = RestoredTrail(tmp_path)
    trail.deliver(1, node="n2", announce=False)
    await trail.make()
    trail.confirm()
    for _ in range(4):
        await trail.sign()
        trail.record("Encrypt", account=ACCOUNT)
    report = trail.check(now=trail.now)
    assert (report.verdict, problems(report)) == ("incomplete", [late_from("n2")])


async def test_a_restore_excuses_no_file_that_the_old_regions_last_digest_omits(trail: RestoredTrail) -> None:
    trail.deliver(1, node="invented", age_s=7 * 3600 + 600, announce=False)
    trail.confirm()
    await trail.sign()
    assert problems(trail.check(now=trail.now)) == [late_from("invented")]


async def test_a_deleted_unsigned_file_blocks_the_confirmation(trail: RestoredTrail) -> None:
    """Its records might revoke something."""
    trail.deliver(1, age_s=5 * 3600)
    (trail.folder / trail.last_file).unlink()
    sources = [DirectorySource(trail.folder)]
    found = check_coverage(sources, region=REGION, keys=trail.keys, since=trail.backed_up, until=trail.restored)
    assert [(finding.problem[:25], finding.is_damage) for finding in found.findings] == [
        ("record 7 of n1 is missing", True)
    ]
