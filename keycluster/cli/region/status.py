"""`keycluster status`: shows whether a region serves and accepts writes, its leader, and the state of every node.

Exit status 1 means that a region can't serve or can't accept writes; the first line says why.
"""

import argparse
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import anyio

from keycluster import NodeAddress
from keycluster.cli.common.backup_status import backup_lines, backup_summary
from keycluster.cli.common.connection import endpoints_file, read_region, region_names, run_calls
from keycluster.cli.common.link_status import link_line
from keycluster.cli.common.output import CommandFailed, Output, printable
from keycluster.cli.common.seal_status import untested_lines
from keycluster.cli.common.store_status import verified_line
from keycluster.cli.region.busiest import busiest_lines
from keycluster.cli.region.node_reports import STATUS_S_MAX, NodeReport, RegionReports
from keycluster.cluster.wire.admin import NodeStatusResponse, RegionLink
from keycluster.health.catalogue import problems
from keycluster.health.checks.availability import UNCONFIRMED, UNSEAL, restart_warning
from keycluster.health.region import NodeHealth


@dataclass(slots=True)
class RegionView(RegionReports):
    """Summarises one region's reports."""

    @property
    def newest(self) -> NodeStatusResponse | None:
        return self.health.newest

    @property
    def serves(self) -> bool:
        return any(answer.status is not None and answer.status.serving for answer in self.answers.values())

    @property
    def writes(self) -> bool:
        """Whether the region accepts writes. A serving node holds a lease from a leader that has a majority."""
        return self.serves and self.newest is not None and self.newest.leader is not None

    @property
    def refusing(self) -> dict[str, str]:
        """Says for each node with a full spool whose calls it refuses."""
        return self._warnings_about("spool-full")

    @property
    def links(self) -> Sequence[RegionLink]:
        """The links to other regions. Only the leader knows whether they are connected."""
        return () if self.newest is None else self.newest.links

    def verdict(self) -> str:
        """Returns the summary line."""
        name, newest = self.region.region, self.newest
        if not self.serves and (sealed := self.health.sealed_text):
            return f"{name} does not serve: {sealed}. {UNSEAL}"
        if newest is None:
            return f"{name}: {self._why_no_status()}"
        if self.writes:
            parts = [f"{name} serves", f"{newest.leader} leads", *[*self._warnings_about("room").values()][:1]]
            parts += map(": ".join, self.refusing.items())
            if newest.condition is not None and newest.condition.awaits_confirmation:
                confirm = "keycluster region confirm-restore --trail PLACE --replay"
                parts.append(f"it is not ready for applications until `{confirm}`")
            return "; ".join(parts)
        voters = [node for node, member in self.members.items() if member.role == "voter"]
        there = sum(self.answers[node].status is not None for node in voters if node in self.answers)
        majority = (
            f"{there} of {len(voters)} voters respond, and a majority of {len(voters) // 2 + 1} must reach each other"
        )
        if not self.serves:
            causes = self._warnings_about("spool", "clock", "disk") if 2 * there > len(voters) else {}
            return f"{name} does not serve: " + ("; ".join(map(": ".join, causes.items())) or majority)
        return f"{name} serves, but accepts no writes: there is no leader; {majority}"

    def _why_no_status(self) -> str:
        if any(node.awaits_confirmation for node in self.health.nodes):
            return f"{UNCONFIRMED.problem}. {UNCONFIRMED.remedy} See docs/{UNCONFIRMED.page}"
        troubles = "; ".join(sorted({answer.trouble for answer in self.answers.values()})) or "the file names none"
        if self.is_refused:
            key = self.region.credentials.access_key_id
            return f"{f'access key {key} is' if key else 'the credentials are'} refused: {troubles}"
        responds = any(answer.responds for answer in self.answers.values())
        return f"no node {'can give its status' if responds else 'responds'}: {troubles}"

    def _warnings_about(self, *subjects: str) -> dict[str, str]:
        """Maps nodes to their warning about the first of these subjects that they have one for."""
        return {
            node.id: warning.text.removesuffix(".")
            for node in self.health.nodes
            for subject in reversed(subjects)
            for warning in node.warnings
            if warning.about == subject
        }

    def warnings(self) -> Iterator[str]:
        """Yields the nodes' own warnings, the checks' other findings, and one line for those about the set-up."""
        name, listed = self.region.region, {address.node for address in self.region.nodes}
        reporters: dict[str, list[str]] = {}
        for node, answer in sorted(self.answers.items()):
            for warning in () if answer.status is None else answer.status.warnings:
                reporters.setdefault(warning, []).append(node)
        for warning, nodes in reporters.items():
            yield f"{', '.join(nodes)}: {warning}"
        for node in self.members:
            if node not in listed:
                yield f"{node}: clients don't know this node: add it to the endpoints file"
        found = [] if self.newest is None else problems(self.health)
        for _, finding in found:
            if not finding.is_reported and not finding.is_setup:
                command = f" (`{finding.command}`)" if finding.command else ""
                yield f"{', '.join(finding.nodes) or name}: {finding.problem}. {finding.remedy}{command}"
        if checks := dict.fromkeys(check.name for check, finding in found if finding.is_setup):
            yield f"{name} isn't fit for production (checks: {', '.join(checks)}): run `keycluster doctor`"

    def as_json(self) -> dict[str, Any]:
        newest, members = self.newest, self.members
        addresses: dict[str, NodeAddress] = {address.node: address for address in self.region.nodes}
        names = [*addresses, *(name for name in members if name not in addresses)]
        nodes = [
            self._node(name, members[name].az if name in members else addresses[name].az, name in addresses)
            for name in names
        ]
        return {
            "serves": self.serves,
            "writes": self.writes,
            "leader": newest.leader if newest is not None else None,
            "term": newest.term if newest is not None else None,
            "version": newest.version if newest is not None else None,
            "audit_signed": newest.audit_signed if newest is not None else None,
            "region_id": newest.region_id if newest is not None else None,
            "backups": backup_summary(newest),
            "links": [{name: getattr(link, name) for name in link.__struct_fields__} for link in self.links],
            "custody": newest.custody if newest is not None else None,
            "busiest": newest.busiest if newest is not None else None,
            "restart_warning": restart_warning(self.health),
            "findings": [{"check": check.name, **finding.as_json()} for check, finding in problems(self.health)],
            "nodes": nodes,
        }

    def _node(self, name: str, az: str, is_listed: bool) -> dict[str, Any]:
        answer = self.answers.get(name, NodeReport(None, "not asked"))
        status, member = answer.status, self.members.get(name)
        node = NodeHealth(name, az, status=status, trouble=answer.trouble)
        return {
            "id": name,
            "az": az,
            "role": status.role if status is not None else member.role if member is not None else None,
            "reachable": status is not None,
            "trouble": answer.trouble or None,
            "sealed": node.is_sealed,
            "release": node.release,
            "commit": node.commit,
            "pending_release": node.pending_release,
            "applied_index": status.applied_index if status is not None else None,
            "lease": status is not None and status.serving,
            "audit_seconds_left": status.audit_seconds_left if status is not None else None,
            "warnings": list(status.warnings) if status is not None else [],
            "version": member.version if member is not None else None,
            "member": member is not None if self.newest is not None else None,
            "in_endpoints_file": is_listed,
            "audit_bytes": status.audit_bytes if status is not None else None,
            "audit_oldest": status.audit_oldest if status is not None else None,
            "stores_verified": status.condition.stores_verified if status and status.condition else None,
            "seals": [
                {name: getattr(seal, name) for name in seal.__struct_fields__}
                for seal in (status.seals if status is not None else ())
            ],
            "request_servers": [
                {name: getattr(server, name) for name in ("number", "pid", "state", "connections", "restarts")}
                for server in (status.request_servers if status is not None else ())
            ],
        }


def status(options: argparse.Namespace, output: Output) -> int:
    """Prints all regions of the endpoints file. Returns the exit status."""
    path = endpoints_file(options)
    names = [options.region] if options.region else region_names(path)
    views = [RegionView(read_region(path, name)) for name in names]
    run_calls(lambda: _ask_all(views, min(options.timeout, STATUS_S_MAX)))
    summary = {view.region.region: view.as_json() for view in views}
    if not output.json:
        for view in views:
            print(printable(view.verdict()))
            if restart := restart_warning(view.health):
                print(printable(restart))
    output.table(
        ["REGION", "NODE", "AZ", "ROLE", "APPLIED", "LEASE", "VERSION", "UNDELIVERED AUDIT", "PROCESSES", "RELEASE"],
        [_row(name, region, node) for name, region in summary.items() for node in region["nodes"]],
        value={"regions": summary},
    )
    if not output.json:
        for view in views:
            if details := list(_detail_lines(view, summary[view.region.region]["nodes"])):
                print(f"\n{printable(view.region.region)}:" if len(views) > 1 else "", *details, sep="\n", flush=True)
        for view in views:
            for warning in view.warnings():
                print(f"warning: {printable(warning)}", file=sys.stderr)
    failed = [view.verdict() for view in views if not view.writes or view.refusing]
    if failed and output.json:
        raise CommandFailed("; ".join(failed))
    return 1 if failed else 0


def _detail_lines(view: RegionView, nodes: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    if (newest := view.newest) is None:
        return
    yield from map(printable, untested_lines(nodes))
    if newest.audit_signed is not None:
        yield f"its audit trail is signed up to {_minute(newest.audit_signed)}"
    yield printable(verified_line({node["id"]: node["stores_verified"] for node in nodes}))
    yield from backup_lines(newest)
    yield from map(link_line, view.links)
    if newest.custody is not None and (kinds := newest.custody.changes):
        counts = ", ".join(f"{kind.event} ({'over ' if kind.has_more else ''}{kind.count})" for kind in kinds)
        last = _minute(max(kind.changes[0].time for kind in kinds))
        yield printable(f"custody changes in 30 days, the last at {last}: {counts}; see `keycluster region custody`")
    if newest.busiest is not None:
        yield from map(printable, busiest_lines(newest.busiest))


def _row(name: str, region: Mapping[str, Any], node: Mapping[str, Any]) -> list[str]:
    if node["member"] is False:
        condition = "is not in the region"
    elif node["reachable"]:
        condition = "serves" if node["lease"] else "does not serve"
    elif NodeHealth(node["id"], node["az"], trouble=node["trouble"] or "").awaits_confirmation:
        condition = "refuses the key"
    else:
        condition = "sealed" if node["sealed"] else "does not answer"
    version = "-"
    if region["version"] is not None and node["version"] is not None:
        newer = "" if node["version"] == region["version"] else f" (knows {node['version']})"
        version = f"{region['version']}{newer}"
    return [
        name,
        node["id"] + (" (leader)" if node["id"] == region["leader"] else ""),
        node["az"],
        node["role"] or "-",
        str(node["applied_index"]) if node["reachable"] else "-",
        condition,
        version,
        _audit(node),
        _processes(node["request_servers"]),
        _release(node),
    ]


def _release(node: Mapping[str, Any]) -> str:
    """Formats the version and the abbreviated commit, as in `0.5.0 1a2b3c4d-dirty`."""
    digest, dash, suffix = (node["commit"] or "").partition("-")
    commit = f" {digest[:8]}{dash}{suffix}".rstrip()
    return f"{node['release'] or '-'}{commit}{' (restart due)' if node['pending_release'] else ''}"


def _processes(servers: Sequence[Mapping[str, Any]]) -> str:
    """Formats the number of ready request servers."""
    ready = sum(server["state"] == "ready" for server in servers)
    return "-" if not servers else str(ready) if ready == len(servers) else f"{ready} of {len(servers)}"


def _audit(node: Mapping[str, Any]) -> str:
    """Formats the size and age of a node's undelivered audit records."""
    size, oldest = node["audit_bytes"], node["audit_oldest"]
    if size is None:
        return "-"
    since = "" if oldest is None else f" since {_minute(oldest)}"
    return f"{size / 1024:,.0f} KiB{since}" if size else "none"


def _minute(moment: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M", time.gmtime(moment))


async def _ask_all(views: Sequence[RegionView], seconds_max: float) -> None:
    async def ask(view: RegionView) -> None:
        await view.collect(seconds_max)
        if len(view.members) > 1:
            with anyio.move_on_after(seconds_max):
                await view.test_address()

    async with anyio.create_task_group() as group:
        for view in views:
            group.start_soon(ask, view)
