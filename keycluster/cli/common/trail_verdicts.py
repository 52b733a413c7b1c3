"""The inputs and the result of a trail's verification, for `audit verify` and for accounts' exports."""

from collections.abc import Iterator
from dataclasses import asdict
from datetime import datetime
from pathlib import Path
from typing import Any, Final

lazy from cryptography.hazmat.primitives.asymmetric.rsa import RSAPublicKey

from keycluster.cli.common.arguments import moment_of
from keycluster.cli.common.output import CommandFailed
from keycluster.cli.common.text_files import read_text_file
lazy from keycluster.trail.checking.digest_files import InvalidPublicKey, load_public_keys
lazy from keycluster.trail.checking.report import Report

KEY_BYTES_MAX: Final = 65_536


def report_summary(report: Report) -> dict[str, Any]:
    return {
        "sound": not report.findings,
        "verdict": report.verdict,
        "findings": [{"file": finding.file, "problem": finding.problem} for finding in report.findings],
        "digests": report.digests,
        "files": report.logs,
        "records": report.records,
        "unsigned": report.unsigned,
        "keys": sorted(report.fingerprints),
        "removed": [
            {"region": region, "account": account or None, "before": until.timestamp()}
            for (region, account), until in sorted(report.removed.items())
        ],
        "left_out": report.left_out,
        "lost": [
            {"region": lost.region, "node": lost.node, "removed": lost.removed.timestamp()} for lost in report.lost
        ],
        "restores": [{**asdict(restore), "time": restore.time.timestamp()} for restore in report.restores],
    }


def verdict_lines(report: Report, *, is_pinned: bool, is_noted: bool, is_export: bool = False) -> Iterator[str]:
    """Yields the summary: the result, the amount checked, and the limits of an offline check."""
    count = len(report.findings)
    findings = f": {count} finding{'' if count == 1 else 's'}" if count else ""
    checked = f"{report.digests:,} digests, {report.logs:,} files, {report.records:,} records"
    yield f"{report.verdict}{findings}; {checked}"
    if report.unsigned:
        fate = (
            "unchanged since the export, but in no digest"
            if is_export
            else "which prove nothing until the next digest lists them"
        )
        yield f"not signed yet: {len(report.unsigned):,} new files, {fate}"
    for restore in report.restores:
        yield (
            f"restored: {restore.region} at {restore.time:%Y-%m-%d %H:%M}, confirmed by an operator. The digests of "
            f"{len(restore.forks):,} accounts fork there; {len(restore.never_signed):,} files from just before it "
            "aren't signed, and records that the old nodes hadn't delivered are lost"
        )
    for (region, owner), until in sorted(report.removed.items()):
        whose = f"account {owner} in {region}" if owner else region
        yield f"removed by retention: files of {whose} before {until:%Y-%m-%d %H:%M}; use --since to require them"
    if report.left_out:
        yield f"not checked: {len(report.left_out):,} files from a period whose digests were removed"
    if not is_pinned:
        keys = ", ".join(sorted(report.fingerprints)) or "nobody"
        yield f"signed by {keys}; use --public-key or --head to check that this is the region's key"
    if not is_noted:
        yield "without --head, removal of the newest digests can't be detected"


def read_public_key(path: Path) -> dict[str, RSAPublicKey]:
    """Returns it by fingerprint. Raises CommandFailed."""
    return load_named_keys({str(path): read_text_file(path, "a public key", bytes_max=KEY_BYTES_MAX).encode()})


def load_named_keys(named: dict[str, bytes]) -> dict[str, RSAPublicKey]:
    keys: dict[str, RSAPublicKey] = {}
    for name, content in named.items():
        try:
            keys |= load_public_keys([content])
        except InvalidPublicKey as error:
            raise CommandFailed(f"{name}: {error}") from None
    return keys


def minute_of(text: str) -> datetime:
    """Rounds down, because the names of log files have no seconds."""
    return moment_of(text).replace(second=0, microsecond=0)
