"""`keycluster hsm log`: reads a member's audit log and verifies its hash chain.

The last verified position of each member's log is saved in the tenant directory. The next run uses that position to
detect a log that has since been truncated or rewritten.
"""

import argparse
import json
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

from keycluster.cli.common.hsm_tenant import with_officer
from keycluster.cli.common.output import CommandFailed, Output, printable, when
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire.hsm_officer import LogPart, ReadLog
from keycluster.node.common.hsm_protocol.link_client import HsmLink, LinkLost
from keycluster.node.hsm.state.log_files import LogChecker, LogDamaged, LogEntry, parse_file_name
from keycluster.node.hsm.state.secrets import LOG_FOLDER
from keycluster.node.hsm.tenant import KnownCluster, LogPosition
from keycluster.officer import Officer, OfficerFailed


def show_log(options: argparse.Namespace, output: Output) -> int:
    """Prints and verifies a member's audit log. Returns exit status 1 if the log was modified."""
    if options.data is not None:
        if not (options.data / LOG_FOLDER).is_dir():
            raise CommandFailed(f"{options.data} holds no HSM node's log")
        checker = LogChecker()
        return _finish(checker, _show(checker, _files(options.data / LOG_FOLDER), output), output)
    if options.tenant is None:
        raise CommandFailed("no log is specified", hint="give --tenant DIR, or --data DIR for a stopped node")
    return with_officer(options, lambda officer, known, _: _show_remote(options.node, officer, known, output))


async def _show_remote(node: str | None, officer: Officer, known: KnownCluster, output: Output) -> int:
    if node not in {member.node for member in officer.members}:  # It may have joined through another directory.
        await officer.learn_members()
    members = [member for member in officer.members if node in (member.node, None)]
    if len(members) != 1:
        raise OfficerFailed("name one of these members: " + ", ".join(member.node for member in officer.members))
    name = members[0].node
    before = known.logs.get(name)
    checker = LogChecker(known=None if before is None else (before.entries, before.head))
    damage = ""
    try:
        async with officer.link(members[0]) as link:
            async for file, content in _remote_files(link):
                damage = damage or _show(checker, [(file, content)], output)
    except LinkLost as lost:
        hint = "on its machine, `keycluster hsm log --data DIR` reads the log of a stopped node"
        raise CommandFailed(f"{name} doesn't respond: {lost}", hint=hint) from None
    status = _finish(checker, damage, output)
    if status == 0 and checker.head is not None:
        known.logs[name] = LogPosition(checker.entries, checker.head)
    return status


def _show(checker: LogChecker, files: Iterator[tuple[str, bytes]] | list[tuple[str, bytes]], output: Output) -> str:
    """Prints the entries of a member's audit log. Returns why the log failed verification, or "" if it passed."""
    try:
        for file, content in files:
            for entry in checker.take(file, content):
                _print(entry, output)
    except LogDamaged as damage:
        return str(damage)
    return ""


def _finish(checker: LogChecker, damage: str, output: Output) -> int:
    try:
        checker.finish()
    except LogDamaged as error:
        damage = damage or str(error)
    if damage:
        output.error(CommandFailed(f"the log was changed: {damage}"))
        return 1
    if not output.json:
        head = (checker.head or b"").hex()
        print(f"the hash chain is intact: entries {checker.first or 0:,} to {checker.entries:,}, hash {head}")
    return 0


def _print(entry: LogEntry, output: Output) -> None:
    if output.json:
        print(json.dumps({name: getattr(entry, name) for name in entry.__struct_fields__}))
        return
    who = f"{entry.client}/{entry.user}" if entry.user else entry.client
    parts = (when(entry.at / SECOND), who, entry.operation, entry.subject, entry.request_id, entry.outcome or "done")
    print(printable(" ".join(part for part in parts if part)))


def _files(folder: Path) -> Iterator[tuple[str, bytes]]:
    names = sorted(path.name for path in folder.iterdir() if parse_file_name(path.name) is not None)
    return ((name, (folder / name).read_bytes()) for name in names)


async def _remote_files(link: HsmLink) -> AsyncIterator[tuple[str, bytes]]:
    """Downloads a member's audit log files one after another, and yields each file's name and content."""
    name, offset, content = "", 0, bytearray()
    while True:
        part = await link.ask(ReadLog(name, offset), LogPart)
        if part.file != name or not part.content:
            if content:
                yield name, bytes(content)
            content.clear()
        if not part.content:
            return
        content += part.content
        name, offset = part.next_file, part.next_offset
