"""Computes the report of `VerifyTrail`: `keycluster audit verify` for one account's recent files.

The public key and the newest digest come from the replicated state, so somebody who can write to the store can neither
sign the trail again nor cut off its end.
"""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Final

from keycluster.cluster.schema.audit.journal import REGION_ACCOUNT
from keycluster.cluster.wire import trail
from keycluster.node.audit.digests.signing_key import fingerprint_of, to_pem
from keycluster.node.audit.lookup_messages import Verify
from keycluster.node.audit_tools.checking.digest_files import load_public_keys
from keycluster.node.audit_tools.checking.files import TrailFiles
from keycluster.node.audit_tools.checking.head import NotedDigest, TrailHead
from keycluster.node.audit_tools.checking.removal_notes import check_notes, notes_in
from keycluster.node.audit_tools.checking.report import Finding, Report
from keycluster.node.audit_tools.checking.trail import check_trail, first_day, is_before
from keycluster.node.audit_tools.reading.sources import DIGESTS, RECORDS, ROOT, Source

FINDINGS_MAX: Final = 100


def verification_report(
    source: Source, region: str, asked: Verify, progress: Callable[[int, int], object]
) -> trail.VerifyTrailResponse:
    """Verifies the account's files. Raises OSError.

    The region's own files are read too, because they record restores and lost nodes. Their findings are left out.
    """
    account, newest = asked.account, asked.newest
    keys = {} if asked.public_key is None else load_public_keys([to_pem(asked.public_key)])
    now = datetime.fromtimestamp(asked.now, UTC)
    since = _midnight(now) - timedelta(days=asked.days - 1)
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
    report = check_trail(
        files, keys=keys, head=head, since=since, progress=progress, region=region, now=now, is_live=True
    )
    digests, logs = f"{ROOT}{account}/{DIGESTS}/{region}/", f"{ROOT}{account}/{RECORDS}/{region}/"
    findings = [finding for finding in report.findings if finding.file.startswith((digests, logs))]
    findings += (
        Finding("", f"gap: {lost.node} was removed at {lost.removed:%Y-%m-%d %H:%M} without draining its spool", False)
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
    )


def _midnight(moment: datetime) -> datetime:
    return moment.replace(hour=0, minute=0, second=0, microsecond=0)
