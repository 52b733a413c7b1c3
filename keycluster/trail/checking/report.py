"""The result of checking a trail."""

from dataclasses import dataclass, field
from datetime import datetime
from typing import Final, override

MAY_BE_OUTSIDE: Final = "; files before the checked period may explain this, so verify a longer period"
"""Appended to a finding that a check of a longer period might not make."""


@dataclass(frozen=True, slots=True)
class Finding:
    """One problem that verification found."""

    file: str
    problem: str
    is_damage: bool = True
    """True if a file contradicts a signature. False if records, or the digests that prove them, are only missing."""
    is_gap: bool = False
    """True if records are missing between two files, but could be in a file that is dated before the checked period."""

    @override
    def __str__(self) -> str:
        return f"{self.file}: {self.problem}"


@dataclass(frozen=True, slots=True)
class LostNode:
    """A node that left the region without draining its spool."""

    region: str
    node: str
    removed: datetime
    delivered: datetime | None
    """The minute of its newest delivered file, or None if no checked file came from this node."""


@dataclass(slots=True)
class ConfirmedRestore:
    """A restore that an operator has confirmed, and the irregularities in the trail that it explains."""

    region: str
    time: datetime
    forks: list[str] = field(default_factory=list)
    """The last digest of each branch that the old region wrote after the backup."""
    never_signed: list[str] = field(default_factory=list)
    """Files that the old region delivered but hadn't signed when it stopped."""


@dataclass(slots=True)
class Report:
    """The findings and statistics from verifying a trail."""

    findings: list[Finding] = field(default_factory=list)
    digests: int = 0
    logs: int = 0
    records: int = 0
    unsigned: list[str] = field(default_factory=list)
    """Files that are too recent to have a digest yet."""
    fingerprints: set[str] = field(default_factory=set)
    """Fingerprints of the keys that made valid signatures."""
    removed: dict[tuple[str, str], datetime] = field(default_factory=dict)
    """The time before which signed notes say that files were removed, by region and account (empty for all)."""
    left_out: list[str] = field(default_factory=list)
    """Files that can't be checked, because retention has removed their digests."""
    lost: list[LostNode] = field(default_factory=list)
    restores: list[ConfirmedRestore] = field(default_factory=list)

    @property
    def verdict(self) -> str:
        if any(finding.is_damage for finding in self.findings):
            return "broken"
        return "incomplete" if self.findings else "sound"
