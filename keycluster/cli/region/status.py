"""`keycluster status`: shows whether a region serves and accepts writes, its leader, and the state of every node.

The nodes in the endpoints file report the membership, and members missing from the file are queried too. Exit status 1
means that a region can't serve or can't accept writes; the first line says why.
"""

import argparse
import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Final

import keycluster
from keycluster.cli.common.backup_status import backup_lines, backup_summary, backup_warning
from keycluster.cli.common.connection import client_for, endpoints_file, read_region, refused, region_names
from keycluster.cli.common.link_status import link_line
from keycluster.cli.common.output import CommandFailed, Output, printable
from keycluster.cli.common.seal_status import restart_warning, untested_lines

if TYPE_CHECKING:
    from keycluster import Endpoints, NodeAddress
    from keycluster.cluster.wire.admin import MemberStatus, NodeStatusResponse, RegionLink

STATUS_S_MAX: Final = 3.0


@dataclass(frozen=True, slots=True)
class NodeReport:
    """A node's status, or why it gave none."""

    status: "NodeStatusResponse | None"
    trouble: str = ""
    refuses: bool = False
    """Whether the node responded, but rejected the access key."""


@dataclass(slots=True)
class RegionView:
    """The status reports from one region's nodes."""

    region: "Endpoints"
    answers: dict[str, NodeReport] = field(default_factory=dict)

    @property
    def newest(self) -> "NodeStatusResponse | None":
        """The status from the node with the highest term. A partitioned node doesn't know of newer terms."""
        known = [answer.status for answer in self.answers.values() if answer.status is not None]
        return max(known, key=lambda status: (status.term, status.serving), default=None)

    @property
    def members(self) -> "Mapping[str, MemberStatus]":
        return {} if self.newest is None else {member.node_id: member for member in self.newest.members}

    @property
    def serves(self) -> bool:
        return any(answer.status is not None and answer.status.serving for answer in self.answers.values())

    @property
    def writes(self) -> bool:
        """Whether the region accepts writes. A serving node holds a lease from a leader that has a quorum."""
        return self.serves and self.newest is not None and self.newest.leader is not None

    @property
    def links(self) -> "Sequence[RegionLink]":
        """The links to other regions, by the leader if it has responded: only it knows whether they are connected."""
        if self.newest is None:
            return ()
        leader = self.answers.get(self.newest.leader or "")
        return self.newest.links if leader is None or leader.status is None else leader.status.links

    def verdict(self) -> str:
        """Returns the summary line."""
        name, newest = self.region.region, self.newest
        if newest is None:
            troubles = "; ".join(sorted({answer.trouble for answer in self.answers.values()})) or "the file names none"
            if self.answers and all(answer.refuses for answer in self.answers.values()):
                return f"{name}: access key {self.region.credentials.access_key_id} is refused: {troubles}"
            return f"{name}: no node responds: {troubles}"
        if self.writes:
            return f"{name} serves; {newest.leader} leads"
        voters = [node for node, member in self.members.items() if member.role == "voter"]
        there = sum(self.answers[node].status is not None for node in voters if node in self.answers)
        majority = (
            f"{there} of {len(voters)} voters respond, and a quorum needs {len(voters) // 2 + 1} that reach each other"
        )
        if not self.serves:
            return f"{name} does not serve: {majority}"
        return f"{name} serves, but accepts no writes: there is no leader; {majority}"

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
            "restart_warning": restart_warning(nodes),
            "nodes": nodes,
        }

    def _node(self, name: str, az: str, is_listed: bool) -> dict[str, Any]:
        answer = self.answers.get(name, NodeReport(None, "not asked"))
        status, member = answer.status, self.members.get(name)
        return {
            "id": name,
            "az": az,
            "role": status.role if status is not None else member.role if member is not None else None,
            "reachable": status is not None,
            "trouble": answer.trouble or None,
            "applied_index": status.applied_index if status is not None else None,
            "lease": status is not None and status.serving,
            "warnings": list(status.warnings) if status is not None else [],
            "version": member.version if member is not None else None,
            "member": member is not None if self.newest is not None else None,
            "in_endpoints_file": is_listed,
            "audit_bytes": status.audit_bytes if status is not None else None,
            "audit_oldest": status.audit_oldest if status is not None else None,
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
    import trio

    path = endpoints_file(options)
    names = [options.region] if options.region else region_names(path)
    views = [RegionView(read_region(path, name)) for name in names]
    trio.run(_ask_all, views, min(options.timeout, STATUS_S_MAX))
    summary = {view.region.region: view.as_json() for view in views}
    if not output.json:
        for view in views:
            print(printable(view.verdict()))
            region = summary[view.region.region]
            for line in filter(None, (region["restart_warning"], *untested_lines(region["nodes"]))):
                print(printable(line))
            if view.newest is not None and view.newest.audit_signed is not None:
                print(f"its audit trail is signed up to {_minute(view.newest.audit_signed)}")
            for line in backup_lines(view.newest) if view.newest is not None else ():
                print(line)
            for link in view.links:
                print(link_line(link))
    output.table(
        ["REGION", "NODE", "AZ", "ROLE", "APPLIED", "LEASE", "VERSION", "UNDELIVERED AUDIT", "PROCESSES"],
        [_row(name, region, node) for name, region in summary.items() for node in region["nodes"]],
        value={"regions": summary},
    )
    if not output.json:
        for region in summary.values():
            _warn(region["nodes"])
        for view in views:
            if view.newest is not None and (warning := backup_warning(view.newest)):
                print(f"warning: {printable(view.region.region)}: {warning}", file=sys.stderr)
    failed = [view.verdict() for view in views if not view.writes]
    if failed and output.json:
        raise CommandFailed("; ".join(failed))
    return 1 if failed else 0


def _row(name: str, region: Mapping[str, Any], node: Mapping[str, Any]) -> list[str]:
    if node["member"] is False:
        condition = "is no member"
    elif node["reachable"]:
        condition = "serves" if node["lease"] else "does not serve"
    else:
        condition = "does not answer"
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
    ]


def _processes(servers: Sequence[Mapping[str, Any]]) -> str:
    """Formats the number of ready request servers. An older release doesn't report them."""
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


def _warn(nodes: Iterable[Mapping[str, Any]]) -> None:
    for node in nodes:
        for warning in node["warnings"]:
            print(f"warning: {node['id']}: {printable(warning)}", file=sys.stderr)
        if node["member"] and not node["in_endpoints_file"]:
            print(f"warning: {node['id']}: clients don't know this node: add it to the endpoints file", file=sys.stderr)


async def _ask_all(views: Sequence[RegionView], seconds_max: float) -> None:
    import trio

    async with trio.open_nursery() as nursery:
        for view in views:
            nursery.start_soon(_look_at, view, seconds_max)


async def _look_at(view: RegionView, seconds_max: float) -> None:
    """Queries the nodes in the endpoints file, then members that are missing from it or have moved."""
    await _ask(view, view.region.nodes, seconds_max)
    known = {address.node: (address.host, address.port) for address in view.region.nodes}
    addresses = [_address_of(member) for member in view.members.values()]
    others = [
        address
        for address in addresses
        if known.get(address.node) != (address.host, address.port)
        and (address.node not in view.answers or view.answers[address.node].status is None)
    ]
    await _ask(view, others, seconds_max)


def _address_of(member: "MemberStatus") -> "NodeAddress":
    from keycluster.client.endpoints import split_address
    from keycluster.cluster.types import NodeId

    return keycluster.NodeAddress(NodeId(member.node_id), member.az, *split_address(member.native_address))


async def _ask(view: RegionView, addresses: "Iterable[NodeAddress]", seconds_max: float) -> None:
    import trio

    async def ask(address: "NodeAddress") -> None:
        try:
            async with client_for(replace(view.region, nodes=(address,)), seconds_max) as client:
                answer = NodeReport(await client.node_status())
        except keycluster.errors.KmsError as refusal:
            answer = NodeReport(None, f"{refusal.code}: {refused(refusal).message}", refuses=True)
        except (keycluster.errors.KeyClientError, CommandFailed) as error:
            answer = NodeReport(None, str(error))
        view.answers[address.node] = answer

    async with trio.open_nursery() as nursery:
        for address in addresses:
            nursery.start_soon(ask, address)
