"""`keycluster doctor`: examines a region, and prints the result of every check with its remedies."""

import argparse
import shutil
import sys
import textwrap
import time
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from typing import Any, Final

import trio
from cryptography import x509

from keycluster import Endpoints, KeyClient
from keycluster.cli.common.connection import client_for, endpoints_file, read_region
from keycluster.cli.common.output import CommandFailed, Output, printable
from keycluster.cli.region.node_reports import STATUS_S_MAX, RegionReports
from keycluster.cluster.wire.admin import TheftItemStatus
from keycluster.health.catalogue import CHECKS, Result, run_checks
from keycluster.health.findings import Finding, Severity, counted
from keycluster.health.region import CaFile, Operators, RegionHealth
from keycluster.host.files import read_file
from keycluster.host.text import read_text
from keycluster.reports.listings import all_access_keys, all_bindings
from keycluster.reports.theft_items import latest_theft, theft_items

_LABELS: Final = {"ok": "ok", "critical": "CRITICAL", "warning": "WARNING", "unknown": "NOT CHECKED"}
_INDENT: Final = " " * 13


def doctor(options: argparse.Namespace, output: Output) -> int:
    """Returns the exit status."""
    names = [check.name for check in CHECKS]
    names += [f"{check.name}:{topic}" for check in CHECKS for topic in check.topics]
    if unknown := [name for name in options.ignore if name not in names]:
        raise CommandFailed(f"there is no check {unknown[0]}", hint=f"the checks are {', '.join(names)}")
    region = read_region(endpoints_file(options), options.region)
    client_for(region, options.timeout)  # Raises CommandFailed if the CA file is unusable.
    if not output.json and sys.stderr.isatty():
        print(f"testing the nodes of {printable(region.region)} and its public address…", file=sys.stderr, flush=True)
    health = trio.run(examine, region, options.timeout)
    results = run_checks(health)
    ignored = [result for result in results if _is_ignored(result, options.ignore)]
    failing = [result for result in results if result.findings and result not in ignored]
    checks = [_check_json(result, is_ignored=result in ignored) for result in results]
    lines = list(report_lines(results, ignored))
    lines += map(printable, ["", *_closing_lines(health), _summary(region.region, results, failing)])
    releases = {node.id: node.release for node in health.nodes}
    output.result({"region": region.region, "clean": not failing, "checks": checks, "releases": releases}, lines=lines)
    return 1 if failing else 0


async def examine(region: Endpoints, seconds_max: float) -> RegionHealth:
    """Collects the reports for all checks. Raises CommandFailed if every node rejects the access key."""
    reports = RegionReports(region)
    await reports.collect(min(seconds_max, STATUS_S_MAX))
    await reports.wait_for_slow_nodes(seconds_max)
    if reports.is_refused:
        troubles = "; ".join(sorted({answer.trouble for answer in reports.answers.values()}))
        key = region.credentials.access_key_id
        message = f"{f'access key {key} is' if key else 'the credentials are'} refused: {troubles}"
        raise CommandFailed(message, hint="use the endpoints file of an operator")
    await reports.self_test(seconds_max)
    status = await reports.ask_region(lambda client: client.node_status())
    offset_s = None if isinstance(status, str) or status.cluster_time is None else time.time() - status.cluster_time
    rotation = await reports.ask_region(lambda client: client.describe_rotation())
    nodes = await reports.ask_region(lambda client: client.list_nodes())
    authority = None if isinstance(nodes, str) else nodes.authority
    ca_file = await trio.to_thread.run_sync(_read_ca_file, region.ca_file, authority) if authority else None
    operators = await reports.ask_region(_read_operators)
    left = await reports.ask_region(_open_theft_items)
    theft = await reports.ask_region(lambda client: client.describe_theft())
    await reports.test_address()
    health = replace(reports.health, rotation=rotation, own_clock_offset_s=offset_s, ca_file=ca_file)
    stolen = () if isinstance(theft, str) else theft.undeclared_nodes
    return replace(health, operators=operators, open_theft_items=left, undeclared_thefts=stolen, is_self_tested=True)


async def _read_operators(client: KeyClient) -> Operators:
    bindings = await all_bindings(client)
    return Operators([key for key in await all_access_keys(client) if key.operator and key.active], bindings)


async def _open_theft_items(client: KeyClient) -> Counter[str]:
    items = () if await latest_theft(client) is None else await theft_items(client)
    return Counter(item.kind for item in items if item.status == TheftItemStatus.OPEN)


def _read_ca_file(path: str, authority: bytes) -> CaFile | None:
    """Finds the region's CA in a file that may also have other regions' CAs, and older copies of this one."""
    current = x509.load_der_x509_certificate(authority)
    try:
        known = x509.load_pem_x509_certificates(read_text(read_file(path), lenient=True).encode())
    except OSError, ValueError:  # OpenSSL has accepted the file, and knows more formats.
        return None
    ends = [one.not_valid_after_utc.timestamp() for one in known if one.subject == current.subject]
    has_current_key = any(one.subject == current.subject and one.public_key() == current.public_key() for one in known)
    return CaFile(path, max(ends), has_current_key) if ends else None


def _is_ignored(result: Result, ignored: Collection[str]) -> bool:
    topics = {f"{result.check.name}:{finding.topic}" for finding in result.findings}
    return result.check.name in ignored or (bool(topics) and topics.issubset(ignored))


def _closing_lines(health: RegionHealth) -> Iterator[str]:
    if health.newest is not None:
        yield "releases: " + ", ".join(f"{node.id} {node.release or 'unknown'}" for node in health.nodes)
    if health.newest is not None and health.newest.backups is not None and health.newest.backups.recovery_key:
        yield f"check yourself that the custodians' shares name recovery key {health.newest.backups.recovery_key}"
    yield "what no node can see is listed in docs/operate/monitoring.md#what-doctor-doesnt-check"


def _check_json(result: Result, *, is_ignored: bool) -> dict[str, Any]:
    return {
        "name": result.check.name,
        "question": result.check.question,
        "result": result.outcome,
        "ignored": is_ignored,
        "manual": f"docs/{next(iter(_pages(result)), result.check.page)}",
        "findings": [finding.as_json() for finding in result.findings],
        "advice": [finding.as_json() for finding in result.advice],
    }


def report_lines(results: Sequence[Result], ignored: Collection[Result]) -> Iterator[str]:
    """Formats the checks. A cause that prevents several of them, such as a stopped node, comes once, at the end."""
    gaps = Counter(one for result in results for one in result.findings if one.severity is Severity.UNKNOWN)
    shared = [gap for gap, count in gaps.items() if count > 1]
    for result in results:
        own = [finding for finding in result.findings if finding not in shared]
        if result.findings and not own:
            continue
        note = " (ignored)" if result in ignored and own else ""
        yield f"{_LABELS[result.outcome]:<{len(_INDENT)}}{result.check.name}: {result.check.question}{note}"
        yield from _finding_lines([*own, *result.advice], check=None if result in ignored else result.check.name)
        yield from (f"{_INDENT}  see: docs/{page}" for page in _pages(result))

    for gap in shared:
        names = (one.check.name + " (ignored)" * (one in ignored) for one in results if gap in one.findings)
        yield f"{_LABELS[gap.severity]:<{len(_INDENT)}}{', '.join(names)}"
        yield from _wrapped(f"{_problem(gap)}. {gap.remedy}", "- ")


def _pages(result: Result) -> list[str]:
    faults = (finding for finding in result.findings if finding.severity is not Severity.UNKNOWN)
    return list(dict.fromkeys(finding.page or result.check.page for finding in faults))


def _finding_lines(findings: Sequence[Finding], *, check: str | None) -> Iterator[str]:
    """Gives each remedy once, below all of its findings. With `check`, it says how to accept their topic."""
    groups: dict[tuple[str, str, str], list[Finding]] = {}
    for finding in findings:
        topic = "" if finding.severity is Severity.ADVICE else finding.topic
        groups.setdefault((finding.remedy, finding.command, topic), []).append(finding)
    for (remedy, command, topic), group in groups.items():
        for finding in group:
            label = {Severity.UNKNOWN: "not checked: ", Severity.ADVICE: "advice: "}.get(finding.severity, "")
            yield from _wrapped(label + _problem(finding), "- ")
        if remedy:
            yield from _wrapped(f"remedy: {remedy}", "  ")
        if command:
            yield f"{_INDENT}  $ {printable(command)}"
        if check and topic:
            yield f"{_INDENT}  to accept it: --ignore {check}:{topic}"


def _problem(finding: Finding) -> str:
    return f"{', '.join(finding.nodes)}: {finding.problem}" if finding.nodes else finding.problem


def _wrapped(text: str, bullet: str) -> list[str]:
    """Wraps only for a terminal, so that a script can search the output."""
    return textwrap.wrap(
        printable(text),
        max(shutil.get_terminal_size().columns - 1, 40) if sys.stdout.isatty() else sys.maxsize,
        initial_indent=_INDENT + bullet,
        subsequent_indent=_INDENT + "  ",
        break_long_words=False,
        break_on_hyphens=False,
    )


def _summary(region: str, results: Sequence[Result], failing: Collection[Result]) -> str:
    passed = sum(not result.findings for result in results)
    unknown = sum(result.outcome == Severity.UNKNOWN for result in failing)
    counts = {
        "passed": passed,
        "failed": len(failing) - unknown,
        "couldn't be made": unknown,
        "ignored": len(results) - passed - len(failing),
    }
    summary = ", ".join(f"{counted(count, 'check')} {what}" for what, count in counts.items() if count)
    if not failing:
        return f"{region} is fit for production: {summary}"
    return f"{region} {'may not be' if unknown == len(failing) else 'is not'} fit for production: {summary}"
