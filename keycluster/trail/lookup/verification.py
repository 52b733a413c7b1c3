"""Computes the report of `VerifyTrail`: `keycluster audit verify` for one account's recent files.

The public key and the newest digest come from the replicated state, so somebody who can write to the store can neither
sign the trail again nor cut off its end.
"""

import time
from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Final

from keycluster.cluster.schema.audit.journal import REGION_ACCOUNT
from keycluster.cluster.wire import trail
from keycluster.node.kms.audit.digests.signing_key import fingerprint_of, to_pem
from keycluster.node.kms.audit.lookup_messages import Verify
from keycluster.node.kms.audit.summaries.layout import SUMMARIES
from keycluster.trail.checking.digest_chain import time_of
from keycluster.trail.checking.digest_files import load_public_keys
from keycluster.trail.checking.files import TrailFiles
from keycluster.trail.checking.head import NotedDigest, TrailHead
from keycluster.trail.checking.removal_notes import check_notes, notes_in
from keycluster.trail.checking.report import Finding, Report
from keycluster.trail.checking.trail import check_trail, first_day, is_before
from keycluster.trail.reading.sources import DIGESTS, RECORDS, ROOT, Source

FINDINGS_MAX: Final = 100
VERIFY_S: Final = 600.0
"""The time for reading log files. Rebuilding day and interim summaries afterwards takes up to a third as long, and must
end before the node gives up (`lookup_service.REPORT_S_MAX`)."""
SAMPLE_S: Final = 20.0
"""The pace is judged only after this long."""
MARGIN: Final = 0.7
"""A shortened period is planned for this share of the remaining time, because files differ in size."""


class _TooSlow(Exception):
    def __init__(self, since: datetime) -> None:
        self.since = since
        """The start of a period that should fit."""


class _Pace:
    """Stops a verification as soon as it is clear that it won't finish, while there is time for a shorter period."""

    def __init__(self, logs: Sequence[str], deadline: float, clock: Callable[[], float]) -> None:
        self._logs = set(logs)
        self._times = sorted(filter(None, map(time_of, logs)))
        self._deadline = deadline
        self._clock = clock
        self._begun = 0.0
        self._done = 0

    def checked(self, name: str, _sha256: str | None) -> None:
        """Raises `_TooSlow`."""
        if name not in self._logs:
            return
        now = self._clock()
        self._done += 1
        if self._done == 1:
            self._begun = now
        elif now - self._begun >= SAMPLE_S:
            fitting = max(0.0, self._deadline - now) * (self._done - 1) / (now - self._begun)
            if fitting < len(self._times) - self._done:
                since = self._times[-max(1, int(fitting * MARGIN))]
                if since > self._times[0]:  # Otherwise the same files would be tried for ever.
                    raise _TooSlow(since)


def verification_report(
    source: Source,
    region: str,
    asked: Verify,
    progress: Callable[[int, int], object],
    clock: Callable[[], float] = time.monotonic,
) -> trail.VerifyTrailResponse:
    """Verifies the account's files, or the newest of them if there are too many. Raises OSError.

    The region's own files are read too, because they record restores and lost nodes. Their findings are left out.
    """
    account, newest, deadline = asked.account, asked.newest, clock() + VERIFY_S
    keys = {} if asked.public_key is None else load_public_keys([to_pem(asked.public_key)])
    now = datetime.fromtimestamp(asked.now, UTC)
    since = _midnight(now) - timedelta(days=asked.days - 1)
    # Begin after the days that retention has deleted. Only a signed note counts, or a forged one could hide a loss.
    removed = check_notes(list(notes_in(source)), keys).signed_until(region, account)
    if removed > since:
        since = _midnight(removed) + timedelta(days=1)
    head = None
    if newest is not None:
        noted = NotedDigest(account, newest.name, "", newest.sha256.hex(), newest.signature.hex())
        head = TrailHead(region, "", (noted,))
    # Without a key nothing had been signed, so any digest is newer than the request, and can't be verified.
    kinds = (DIGESTS, RECORDS) if keys else (RECORDS,)
    files = TrailFiles([source], since=first_day(since), accounts={account, REGION_ACCOUNT}, kinds=kinds)
    digests, logs = f"{ROOT}{account}/{DIGESTS}/{region}/", f"{ROOT}{account}/{RECORDS}/{region}/"
    check = partial(check_trail, files, keys=keys, head=head, progress=progress, region=region, now=now, is_live=True)

    # If the time won't suffice, start again with a shorter period. The part left out becomes a finding.
    report, asked_since = None, since
    while report is None:
        pace = _Pace(
            [name for name in files.names if name.startswith(logs) and not is_before(name, since)], deadline, clock
        )
        try:
            report = check(since=since, checked=pace.checked, checks_summaries=True)
        except _TooSlow as shortened:
            since = shortened.since

    findings = [] if since == asked_since else [_unverified(asked_since, since)]
    findings += (one for one in report.findings if one.file.startswith((digests, logs, f"{SUMMARIES}{account}/")))
    findings += (
        Finding("", f"gap: {lost.node} was removed at {lost.removed:%Y-%m-%d %H:%M} without a final delivery", False)
        for lost in report.lost
    )
    checked = [name for name in files.names if name.endswith(".json.gz") and not is_before(name, since)]
    return trail.VerifyTrailResponse(
        status=trail.ReportStatus(node=""),
        verdict=Report(findings).verdict,
        since=since.timestamp(),
        digests=sum(name.startswith(digests) for name in checked),
        files=sum(name.startswith(logs) for name in checked),
        unsigned_files=sum(name.startswith(logs) for name in report.unsigned),
        findings=tuple(trail.TrailFinding(file=one.file, problem=one.problem) for one in findings[:FINDINGS_MAX]),
        finding_count=len(findings),
        fingerprint=None if asked.public_key is None else fingerprint_of(asked.public_key),
        is_partial=since != asked_since,
    )


def _unverified(begin: datetime, end: datetime) -> Finding:
    problem = (
        f"not verified: the files from {begin:%Y-%m-%d %H:%M} until {end:%Y-%m-%d %H:%M}, because a node has time only "
        "for the later ones. An operator can verify all with `keycluster audit verify`"
    )
    return Finding("", problem, is_damage=False)


def _midnight(moment: datetime) -> datetime:
    return moment.replace(hour=0, minute=0, second=0, microsecond=0)
