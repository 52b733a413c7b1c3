"""Determines which files of a period can be trusted and which times the trail doesn't cover, for `confirm-restore`."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from typing import Final

from cryptography.hazmat.primitives.asymmetric.rsa import RSAPublicKey

from keycluster.node.kms.config import DELIVER_SECONDS_DEFAULT, DIGEST_SECONDS_MAX
from keycluster.trail.checking.digest_chain import DIGEST, time_of
from keycluster.trail.checking.files import TrailFiles
from keycluster.trail.checking.removal_notes import check_notes
from keycluster.trail.checking.report import Finding
from keycluster.trail.checking.trail import AFTER_RESTORE, check_trail, first_day
from keycluster.trail.reading.sources import Source

UNDELIVERED: Final = "the nodes may not have delivered their last records"
SPOOLED: Final = timedelta(seconds=DELIVER_SECONDS_DEFAULT)
"""Allowance for records still in spools: when the last file was delivered, other nodes may have held undelivered
records up to this old."""


@dataclass(frozen=True, slots=True, order=True)
class Gap:
    """A period for which the trail may lack records."""

    begin: datetime
    end: datetime
    reason: str


@dataclass(slots=True)
class Coverage:
    """The log files of a period, grouped by how far they can be trusted."""

    verified: dict[str, str] = field(default_factory=dict)
    """The files listed in a validly signed digest, each with the SHA-256 (hex) of its uncompressed content."""
    unsigned: list[str] = field(default_factory=list)
    """Readable files that no valid digest lists. Anyone with write access to the store could have created them."""
    findings: list[Finding] = field(default_factory=list)
    """All other problems, such as modified and missing files."""
    gaps: list[Gap] = field(default_factory=list)


def check_coverage(
    sources: Sequence[Source],
    *,
    region: str,
    keys: Mapping[str, RSAPublicKey],
    since: datetime,
    until: datetime,
    progress: Callable[[int, int], object] = lambda done, total: None,
) -> Coverage:
    """Verifies the region's files from the minute of `since` on, and finds gaps between `since` and `until`.

    A fork caused by a restore isn't a finding here: the old region's last digests are the evidence that is needed.
    Raises OSError.
    """
    coverage = Coverage()

    def checked(name: str, sha256: str | None) -> None:
        if sha256 is None:
            coverage.unsigned.append(name)
        else:
            coverage.verified[name] = sha256

    files = TrailFiles(sources, since=first_day(since))
    minute = since.replace(second=0, microsecond=0)
    report = check_trail(files, keys=keys, since=minute, region=region, checked=checked, progress=progress)
    # The records in a gap may be revocations, so it blocks the confirmation even if it may be harmless.
    coverage.findings = [
        replace(finding, is_damage=True) if finding.is_gap else finding
        for finding in report.findings
        if not finding.problem.startswith(AFTER_RESTORE)
    ]
    # A file from the same minute as `until` may belong to the restored region.
    last_minute = until.replace(second=0, microsecond=0)
    times = filter(None, map(time_of, [*coverage.verified, *coverage.unsigned]))
    delivered = max((time for time in times if time < last_minute), default=since)
    gaps = [Gap(delivered - SPOOLED, until, UNDELIVERED)]
    for lost in report.lost:
        gaps.append(Gap((lost.delivered or since) - SPOOLED, lost.removed, f"{lost.node} was lost with its spool"))
    removals = check_notes(files.notes, keys)
    removed = [time for (where, _), time in removals.signed.items() if where == region]
    gaps.append(Gap(since, max([*removed, removals.claimed_until(region)]), "retention has removed files"))
    clipped = (Gap(max(gap.begin, since), min(gap.end, until), gap.reason) for gap in gaps)
    coverage.gaps = sorted(gap for gap in clipped if gap.begin < gap.end)
    return coverage


def has_file_near(sources: Sequence[Source], region: str, time: datetime, *, until: datetime) -> bool:
    """Whether the trail has a file of the region from before `until`, at most the longest interval before `time`.

    Even an idle region writes digests, so their absence shows that this is another trail. In its first hour a region
    has only log files. Those count up to `time`, since their names are too coarse to exclude a restored region's own.
    Raises OSError.
    """
    earliest = time - timedelta(seconds=DIGEST_SECONDS_MAX)
    for name in TrailFiles(sources, since=earliest.date()).names:
        latest = until.replace(microsecond=0) if DIGEST.fullmatch(name) else time
        if f"/{region}/" in name and (written := time_of(name)) and earliest <= written < latest:
            return True
    return False
