"""`VerifyTrail` detects tampering with the store, using the key and the newest digest in the replicated state."""

import itertools
import time

import pytest

from keycluster.cluster.types import SECOND
from keycluster.node.kms.audit.lookup_messages import NewestDigest, Verify
from keycluster.trail.lookup.verification import VERIFY_S, verification_report
from keycluster.trail.reading.sources import DirectorySource
from tests.support.trail.checking.small_trail import SmallTrail, digests, late_from, logs
from tests.support.trail.summaries import summarise

pytestmark = pytest.mark.slow


def report_of(made, folder, *, other_account="", days=7, clock=time.monotonic):
    head = made.head()
    (noted,) = head.digests
    newest = NewestDigest(noted.name, bytes.fromhex(noted.sha256), bytes.fromhex(noted.signature))
    now = made.region.machine.time / SECOND
    asked = Verify(other_account or noted.account, now, days, made.key.public_key, None if other_account else newest)
    return verification_report(DirectorySource(folder), head.region, asked, lambda done, total: None, clock)


def test_an_intact_trail_is_sound(made, copy):
    report = report_of(made, copy)
    assert (report.verdict, report.files, report.unsigned_files) == ("sound", 7, 1)
    assert report.digests == len(digests(copy))


def test_a_period_that_takes_too_long_is_shortened_and_not_called_sound(made, copy):
    def slow_report():
        clock = itertools.count(0, VERIFY_S / 6)
        report = report_of(made, copy, clock=clock.__next__)
        assert next(clock) <= VERIFY_S
        return report

    whole, report = report_of(made, copy), slow_report()
    assert (whole.is_partial, report.is_partial, report.verdict, report.files) == (False, True, "incomplete", 2)
    assert report.since > whole.since
    (finding,) = report.findings
    assert time.strftime("until %Y-%m-%d %H:%M", time.gmtime(report.since)) in finding.problem
    logs(copy)[-2].write_bytes(logs(copy)[0].read_bytes())
    assert slow_report().verdict == "broken"


def test_a_forged_summary_is_reported_to_its_account_only(made, copy):
    summarise(copy)
    assert report_of(made, copy).verdict == "sound"
    first, second, *_ = sorted(copy.glob("Summaries/*/files-1/**/*.gz"))
    first.write_bytes(second.read_bytes())
    assert [copy / finding.file for finding in report_of(made, copy).findings] == [first]
    assert report_of(made, copy, other_account="999999999999").verdict == "sound"


@pytest.mark.parametrize("files", [logs, lambda folder: digests(folder)[::-1]], ids=["a file", "the newest digest"])
def test_a_deleted_file_is_reported_to_its_account_only(made, copy, files):
    deleted = files(copy)[0]
    deleted.unlink()
    report = report_of(made, copy)
    assert report.verdict == "broken"
    assert any(finding.file.endswith(deleted.name) for finding in report.findings)
    other = report_of(made, copy, other_account="999999999999")
    assert (other.verdict, other.files, other.digests) == ("sound", 0, 0)


def test_digests_of_a_key_that_is_newer_than_the_request_are_not_checked(made, copy):
    head = made.head()
    asked = Verify(head.digests[0].account, made.region.machine.time / SECOND, 7, None, None)
    report = verification_report(DirectorySource(copy), head.region, asked, lambda done, total: None)
    assert (report.digests, report.fingerprint) == (0, None)
    # This trail's files are old enough to need a digest. Those of a region without a key are not.
    assert {finding.problem for finding in report.findings} == {
        f"{late_from('n1')}; files before the checked period may explain this, so verify a longer period"
    }


async def test_a_late_record_dated_the_day_before_the_period_is_not_missing(tmp_path):
    trail = SmallTrail(tmp_path)
    await trail.make()
    await trail.sign()
    machine = trail.region.machine
    machine.pass_time(86_400 - machine.time // SECOND % 86_400)
    trail.deliver(1)
    late = tmp_path / trail.deliver(1, age_s=120)
    trail.deliver(1)
    await trail.sign()
    report = report_of(trail, tmp_path, days=1)
    assert (report.findings, report.files) == ((), 2)
    late.unlink()
    report = report_of(trail, tmp_path, days=1)
    assert report.verdict == "incomplete"
    assert report.findings[0].problem.startswith("record 15 of n1 is missing")


async def test_an_added_file_becomes_overdue_although_the_account_is_idle(tmp_path):
    trail = SmallTrail(tmp_path)
    await trail.make()
    await trail.sign()
    trail.deliver(1, node="invented", announce=False)
    assert report_of(trail, tmp_path).verdict == "sound"
    trail.region.machine.pass_time(2 * 3600 + 300)
    assert report_of(trail, tmp_path).verdict == "incomplete"
