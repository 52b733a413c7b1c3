"""Verifies a whole audit trail and lists its problems.

`aws cloudtrail validate-logs` checks each digest's signature and the files that it lists. This also detects:

- a missing newest digest, if the head was saved (`head.py`);
- a file that no digest lists;
- a re-signed history: a digest that doesn't match its successor's link;
- records missing from a chain, including those lost before delivery;
- a node that left the region without draining its spool;
- a summary that contradicts the records (`summaries.py`).

Only signed evidence excuses a finding: a removal note excuses absent files, and a confirmed restore excuses a fork.
Nothing excuses a file that differs from its digest. A well-formed file whose digest is overdue is a finding, but not
damage: it is dated by its newest record, so after an outage nothing distinguishes it from an added file.
"""

import hashlib
import re
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from functools import partial
from itertools import zip_longest
from typing import Final

from cryptography.hazmat.primitives.asymmetric.rsa import RSAPublicKey

from keycluster.cluster.environment import ARCHIVED
from keycluster.trail.checking.digest_chain import DIGEST, check_digests, time_of
from keycluster.trail.checking.digest_files import (
    FILE_BYTES_MAX,
    FileDamaged,
    name_in_trail,
    unpack,
    unpack_blocks,
)
from keycluster.trail.checking.files import TrailFiles
from keycluster.trail.checking.head import NotedDigest, TrailHead
from keycluster.trail.checking.incidents import Incidents
from keycluster.trail.checking.record_chains import (
    ChainSegment,
    breaks_in,
    extended,
    is_timeless,
    pieces_in,
)
from keycluster.trail.checking.removal_notes import EARLIEST, Removals, check_notes
from keycluster.trail.checking.report import MAY_BE_OUTSIDE, ConfirmedRestore, Finding, LostNode, Report
from keycluster.trail.checking.summaries import SummaryCheck
from keycluster.trail.reading.files import DATED
from keycluster.trail.reading.parts import FileParts
from keycluster.trail.reading.sources import FileTooLarge

__all__ = [
    "AFTER_RESTORE",
    "DELIVERED_WITHIN",
    "EARLIEST",
    "SIGNED_WITHIN",
    "Finding",
    "Report",
    "check_trail",
    "first_day",
    "is_before",
]

EARLIER_FILES: Final = 100
"""This many files reach back across an outage, after which the last writes before it get their records."""
DELIVERED_WITHIN: Final = timedelta(minutes=15)
"""Maximum expected delay from a record's creation until its file is delivered and can be listed in a digest. A
partitioned node may take longer."""
SIGNED_WITHIN: Final = timedelta(hours=2, minutes=5)
"""Time within which a file must get a digest: an hour in the spool, an hour until the next digest, and a margin."""

CLOCKS_WITHIN: Final = timedelta(minutes=5)
"""The tolerated lead of the region's clocks over the verifier's."""
_ABSENT: Final = "is listed in a signed digest, but missing"
_UNNAMED: Final = "isn't listed in any digest"
_ADDED: Final = f"{_UNNAMED}, and no node writes such a file, so somebody added it"
_DEAD_END: Final = "the digest chain forks here"
_MISDATED: Final = "it is dated in the future, so a clock is wrong, or somebody added it"
AFTER_RESTORE: Final = (_UNNAMED, _DEAD_END)
"""Prefixes of the findings that a restore causes until it is confirmed."""

_LOG: Final = re.compile(r"AWSLogs/([0-9]{12})/CloudTrail/([a-z0-9-]+)/.+", re.DOTALL)
_UNFINISHED: Final = ".new"
"""Suffix of a file that is being written. A crash may leave one behind."""
_PACKED: Final = ".json.gz"
_LATEST: Final = datetime.max.replace(tzinfo=UTC)

Checked = Callable[[str, str | None], object]
"""Callback for each readable log file. It receives the name, and the SHA-256 if a trusted digest lists the file."""


@dataclass(slots=True)
class _Chain:
    """One account's trail in one region."""

    region: str
    account: str
    digests: list[str] = field(default_factory=list)
    logs: list[str] = field(default_factory=list)
    noted: NotedDigest | None = None

    # The rest is evaluated after all chains are read, because another account's records may reveal a restore.
    signed_at: list[datetime] = field(default_factory=list)
    """The end times of the trusted digests and of the saved head, in order."""
    digest_findings: list[Finding] = field(default_factory=list)
    dead_ends: list[tuple[str, str]] = field(default_factory=list)
    """Each digest without a successor, and the next digest."""
    unnamed: dict[str, str | None] = field(default_factory=dict)
    """The files that no trusted digest lists, each with the node that its records name."""


def check_trail(
    files: TrailFiles,
    *,
    keys: Mapping[str, RSAPublicKey],
    head: TrailHead | None = None,
    since: datetime | None = None,
    progress: Callable[[int, int], object] = lambda done, total: None,
    region: str | None = None,
    checked: Checked = lambda name, sha256: None,
    now: datetime | None = None,
    is_live: bool = False,
    checks_summaries: bool = False,
    restores: Iterable[tuple[str, datetime]] = (),
) -> Report:
    """Verifies all files, or those of one region. Raises OSError.

    `keys` are the trusted public keys, by fingerprint. With `since`, older files are skipped and all later ones must be
    present, regardless of removal notes. `progress` receives the number of files done and the total. Files dated after
    `now` come from fast clocks, and don't make the digest of an earlier file overdue. A copy of a trail ends with its
    newest file, but a trail that `is_live` goes on until `now`. `restores` are the regions and times of confirmed
    restores, for files without the region's own trail.
    """
    chains, strays = _chains_in(files, head, since or EARLIEST)
    chains = [chain for chain in chains if region in (None, chain.region)]
    names = [name for chain in chains for name in (*chain.digests, *chain.logs)]
    removals = check_notes(files.notes, keys) if since is None else Removals()
    check = _Check(
        files, keys, removals, since or EARLIEST, checked=checked, progress=lambda done: progress(done, len(names))
    )
    for its_region, time in restores:
        check.incidents[its_region].add_confirmed(time)
    for chain in chains:
        check.read_chain(chain, SummaryCheck() if checks_summaries else None)
    times = sorted({*filter(None, [*map(time_of, names), now if is_live else None])})
    now = _LATEST if now is None else now + CLOCKS_WITHIN
    reached = max([now, *(time for chain in chains for time in chain.signed_at[-1:])])
    for chain in chains:
        check.judge_chain(chain, times, now, reached)
    check.finish()
    check.report.findings += (Finding(name, _ADDED) for name in strays)
    return check.report


def first_day(since: datetime) -> date:
    """Returns the first day whose files `check_trail` needs for a period."""
    return (max(since, EARLIEST + DELIVERED_WITHIN) - DELIVERED_WITHIN).date()


def _chains_in(files: TrailFiles, head: TrailHead | None, since: datetime) -> tuple[list[_Chain], list[str]]:
    """Groups the files into chains. Also returns stray files, which readers could mistake for log files."""
    chains: dict[tuple[str, str], _Chain] = {}
    strays = []

    def chain_of(account: str, region: str) -> _Chain:
        return chains.setdefault((account, region), _Chain(region, account))

    for name in files.names:
        if is_before(name, since) or name.endswith(_UNFINISHED):
            continue
        if digest := DIGEST.fullmatch(name):
            chain_of(digest[1], digest[2]).digests.append(name)
        elif log := _LOG.fullmatch(name):
            chain_of(log[1], log[2]).logs.append(name)
        elif name.endswith(_PACKED):
            strays.append(name)
    if head is not None:
        for noted in head.digests:
            chain_of(noted.account, head.region).noted = noted
    return [chain for _, chain in sorted(chains.items())], strays


class _Check:
    """One verification run: reads each chain, then decides which findings the trail's own records explain."""

    def __init__(
        self,
        files: TrailFiles,
        keys: Mapping[str, RSAPublicKey],
        removals: Removals,
        since: datetime,
        *,
        checked: Checked,
        progress: Callable[[int], object],
    ) -> None:
        self.report = Report(fingerprints=set(removals.fingerprints), removed=removals.signed)
        self._files = files
        self._keys = keys
        self._removals = removals
        self._since = since
        self._checked = checked
        self._progress = progress
        self.incidents = defaultdict[str, Incidents](Incidents)
        self._restores: dict[tuple[str, datetime], ConfirmedRestore] = {}
        self._timeless: set[str] = set()
        """Unsigned files dated 1970. There is no way to tell whether their digest is overdue."""
        self._claimed = Counter[str]()
        """Number of absent files that only an unsigned note explains, by region."""
        self._delivered: dict[tuple[str, str], datetime] = {}
        """The minute of each node's newest file, by region and node."""

    def read_chain(self, chain: _Chain, summaries: SummaryCheck | None) -> None:
        digests = check_digests(
            chain.digests, files=self._files, read=self._read_digest, keys=self._keys, noted=chain.noted
        )
        chain.digest_findings = [*self._unexcused(chain, digests.missing), *digests.findings]
        chain.dead_ends = digests.dead_ends
        signed = [*digests.trusted, *([] if chain.noted is None else [name_in_trail(chain.noted.name)])]
        chain.signed_at = sorted(filter(None, map(time_of, signed)))
        self.report.findings += chain.digest_findings
        trusted = digests.trusted.values()
        self.report.fingerprints.update(digest.digest_public_key_fingerprint for digest in trusted)
        named = {name_in_trail(log.s3_object): log.hash_value for digest in trusted for log in digest.log_files}
        absent = (Finding(name, _ABSENT) for name in sorted(named) if name not in self._files)
        self.report.findings += self._unexcused(chain, absent)
        self._read_logs(chain, named, summaries)

    def _unexcused(self, chain: _Chain, absent: Iterable[Finding]) -> list[Finding]:
        """Drops the findings about files that retention has removed, or that predate the checked period."""
        excused = max(self._since, self._removals.signed_until(chain.region, chain.account))
        left = [finding for finding in absent if not is_before(finding.file, excused)]
        claimed = self._removals.claimed_until(chain.region)
        unclaimed = [finding for finding in left if not is_before(finding.file, claimed)]
        self._claimed[chain.region] += len(left) - len(unclaimed)
        return unclaimed

    def _read_logs(self, chain: _Chain, named: Mapping[str, str], summaries: SummaryCheck | None) -> None:
        removals, region = self._removals, chain.region
        whole_from = max(self._since, removals.signed_until(region, chain.account), removals.claimed_until(region))
        pieces: list[ChainSegment] = []
        self._files.expect(chain.logs)
        for name in chain.logs:
            self.report.logs += 1
            try:
                inside = self._read_log(region, name, named.get(name), summaries)
            except FileDamaged as error:
                self._find(name, str(error))
                continue
            if not is_before(name, whole_from):
                pieces += inside
                if name not in named:
                    chain.unnamed[name] = inside[0].node if inside else None
            elif name not in named:
                self.report.left_out.append(name)
        if self._since != EARLIEST and any(breaks_in(pieces, is_whole=False)):
            pieces = list(extended(pieces, self._pieces_before_period(chain)))
        self.report.findings += breaks_in(pieces, is_whole=whole_from == EARLIEST)
        if summaries is not None:
            self.report.findings += summaries.finish()

    def _pieces_before_period(self, chain: _Chain) -> Iterator[ChainSegment]:
        """Reads the files dated just before the checked period, and at least the last `EARLIER_FILES`.

        A write that no call has audited is recorded later, with the time of the write. So its file can be dated before
        the period although its predecessor in the chain is inside. So is that of a node that has briefly lost the time.
        """
        prefix = f"AWSLogs/{chain.account}/CloudTrail/{chain.region}/"
        dated = ((time_of(name), name) for name in self._files.names if name.startswith(prefix))
        earlier = sorted(
            ((time, name) for time, name in dated if time is not None and time < self._since), reverse=True
        )
        count = max(EARLIER_FILES, sum(self._since - time <= DELIVERED_WITHIN for time, _ in earlier))
        for name in (*(name for _, name in earlier[:count]), *self._files.undated(prefix)):
            try:
                content = self._files.read(name, bytes_max=FILE_BYTES_MAX)
                yield from pieces_in(name, FileParts(partial(unpack_blocks, content), damaged=FileDamaged))[0]
            except FileDamaged, FileTooLarge:
                continue
            except OSError as error:  # Files of 1970 may be of any age.
                if error.strerror != ARCHIVED:
                    raise

    def _read_log(
        self, region: str, name: str, expected: str | None, summaries: SummaryCheck | None
    ) -> list[ChainSegment]:
        """Verifies a log file.

        `expected` is its hash, if a trusted digest lists it. Raises `FileDamaged` or OSError.
        """
        hashed = hashlib.sha256()
        parts = FileParts(partial(unpack_blocks, self._read(name)), damaged=FileDamaged, on_block=hashed.update)
        if expected is not None and hashed.hexdigest() != expected:
            raise FileDamaged("was changed: it isn't the file that was signed")
        pieces, count = pieces_in(name, parts)
        self.report.records += count
        for part in parts:
            self.incidents[region].read(name, part, is_signed=expected is not None)
        if summaries is not None:
            summaries.add_log(name, self._files.sources_of(name), parts)
        self._checked(name, expected)
        if expected is None and is_before(name, DATED) and all(map(is_timeless, parts)):
            self._timeless.add(name)
        if pieces and (time := time_of(name)) is not None:
            writer = region, pieces[0].node
            self._delivered[writer] = max(time, self._delivered.get(writer, time))
        return pieces

    def judge_chain(self, chain: _Chain, times: Sequence[datetime], now: datetime, reached: datetime) -> None:
        """Decides whether a confirmed restore or recent delivery explains each digest without a successor and each file
        without a digest, and reports the rest. `times` are the sorted times in all the trail's file names, and the
        present if the trail is live. `reached` is `now`, or the newest trusted digest's date if that is later."""
        incidents = self.incidents[chain.region]
        for name, restored in _forks(chain, incidents, now):
            if restored is None:
                self._find(name, f"{_DEAD_END}, and no restore explains it")
            elif incidents.is_confirmed(restored):
                self._restore(chain.region, restored).forks.append(name)
            else:
                problem = (
                    f"{_DEAD_END}: the restore of {restored:%Y-%m-%d %H:%M} needs "
                    "`keycluster region confirm-restore --trail PLACE --replay`"
                )
                self._find(name, problem, is_damage=False)
        confirmed = sorted(filter(incidents.is_confirmed, incidents.restores))
        unproven = []
        for name in chain.unnamed:
            at = now if is_before(name, now) and not is_before(name, DATED) else _LATEST
            restored = next((time for time in confirmed if _awaited_digest(name, chain, times, at=time)), None)
            if restored is not None and name not in self._timeless:
                self._restore(chain.region, restored).never_signed.append(name)
            elif (time_of(name) or EARLIEST) - reached > SIGNED_WITHIN:
                self._find(name, f"{_UNNAMED}: {_MISDATED}", is_damage=False)
            elif name in self._timeless or _awaited_digest(name, chain, times, at=at, grace=SIGNED_WITHIN):
                self.report.unsigned.append(name)
            else:
                unproven.append(name)
        self._tell_unproven(unproven, chain)

    def _restore(self, region: str, time: datetime) -> ConfirmedRestore:
        return self._restores.setdefault((region, time), ConfirmedRestore(region, time))

    def _tell_unproven(self, names: Sequence[str], chain: _Chain) -> None:
        """Reports files that no trusted digest lists, as one finding if the chain's digests have findings too."""
        causes = chain.digest_findings
        if not causes:
            for name in names:
                self._tell_overdue(name, chain.unnamed[name])
        elif names:
            others = f", and neither are {len(names) - 1} other files" if len(names) > 1 else ""
            is_damage = any(cause.is_damage for cause in causes)
            self._find(names[0], f"is listed in no trustworthy digest{others}", is_damage=is_damage)

    def _tell_overdue(self, name: str, node: str | None) -> None:
        if node is None or time_of(name) is None:  # No node writes a file without records or without a date.
            self._find(name, _ADDED)
        else:
            outside = "" if self._since == EARLIEST else MAY_BE_OUTSIDE  # Fast clocks can date a file after its digest.
            cause = (
                f"somebody added it, or it is late from {node} because of an outage. Verify again an hour after {node} "
                "has delivered its records"
            )
            self._find(name, f"{_UNNAMED}: {cause}{outside}", is_damage=False)

    def finish(self) -> None:
        """Reports the findings that concern whole regions."""
        for region, note in sorted(self._removals.unsigned.items()):
            problem = (
                f"has an unsigned note, as release 0.2.0 wrote them, that files before {note.until:%Y-%m-%d %H:%M} "
                f"were removed. Anybody could have written it; at least {self._claimed[region]:,} such files are "
                "missing. If retention removed them, check from a later day with --since"
            )
            self._find(note.file, problem, is_damage=False)
        for region, incidents in sorted(self.incidents.items()):
            for node, (removed, file) in sorted(incidents.lost.items()):
                lost = LostNode(region, node, removed, self._delivered.get((region, node)))
                self.report.lost.append(lost)
                after = "" if lost.delivered is None else f" after {lost.delivered:%Y-%m-%d %H:%M}"
                problem = (
                    f"gap: {node} was removed at {removed:%Y-%m-%d %H:%M} without a final delivery, so any records "
                    f"that it made{after} are lost. Verify the rest of the trail from a later day"
                )
                self._find(file, problem, is_damage=False)
            for time in filter(incidents.is_confirmed, incidents.restores):
                self._restore(region, time)
        self.report.restores = [restore for _, restore in sorted(self._restores.items())]

    def _read_digest(self, name: str) -> bytes:
        self.report.digests += 1
        return unpack(self._read(name))

    def _read(self, name: str) -> bytes:
        """Returns a file's compressed content. Raises `FileDamaged` or OSError."""
        self._progress(self.report.digests + self.report.logs)
        try:
            content = self._files.read(name, bytes_max=FILE_BYTES_MAX)
        except FileTooLarge:
            raise FileDamaged(f"has more than {FILE_BYTES_MAX:,} bytes") from None
        for copy in self._files.others(name, content):
            self._find(copy, "differs from another copy of the same file")
        return content

    def _find(self, file: str, problem: str, *, is_damage: bool = True) -> None:
        self.report.findings.append(Finding(file, problem, is_damage))


def _forks(chain: _Chain, incidents: Incidents, now: datetime) -> Iterator[tuple[str, datetime | None]]:
    """Yields each digest without a successor, with the restore that explains it, if any.

    That restore is between it and the next digest. But where fast clocks have dated digests, each restore explains one.
    """
    spare, misdated = set(incidents.restores), []
    for name, later in chain.dead_ends:
        end, following = time_of(name) or EARLIEST, time_of(later) or EARLIEST
        restored = min((time for time in incidents.restores if end <= time <= following), default=None)
        is_repeated = any(first <= following and end <= last + SIGNED_WITHIN for first, last in incidents.repeated)
        if restored is None and (is_repeated or following > now):
            misdated.append(name)
        else:
            spare -= {restored}
            yield name, restored
    yield from zip_longest(reversed(misdated), sorted(spare, reverse=True)[: len(misdated)])


def _awaited_digest(
    name: str, chain: _Chain, times: Sequence[datetime], *, at: datetime, grace: timedelta = timedelta(0)
) -> bool:
    """Whether the file existed at time `at`, and its digest wasn't overdue.

    A later digest that omits the file makes it overdue only after `grace`: the file may have been delivered after that
    digest, or fast clocks may have dated the digest.
    """
    time = time_of(name)
    if time is None or time > at:
        return False
    newest = _latest(times, at - timedelta(minutes=1))  # A file from the minute of a restore may be the new region's.
    return _latest(chain.signed_at, at - grace) - time < DELIVERED_WITHIN and newest - time < SIGNED_WITHIN


def _latest(times: Sequence[datetime], until: datetime) -> datetime:
    place = bisect_right(times, until)
    return times[place - 1] if place else EARLIEST


def is_before(name: str, limit: datetime) -> bool:
    time = None if limit == EARLIEST else time_of(name)
    return time is not None and time < limit
