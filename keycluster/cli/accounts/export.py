"""`keycluster account export` and `account verify-export`: a leaving customer's records, which it can check alone."""

import argparse
import os
import shutil
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Final

lazy import msgspec
lazy from cryptography.hazmat.primitives.asymmetric.rsa import RSAPublicKey

from keycluster.cli.accounts.erasure_evidence import erasure_rows
from keycluster.cli.common.account_names import ACCOUNT_HELP, account_of
from keycluster.cli.common.connection import region_command, with_client
from keycluster.cli.common.nouns import noun
from keycluster.cli.common.output import CommandFailed, Output, printable, reason, when
from keycluster.cli.common.progress import logged_file_progress
from keycluster.cli.common.trail_files import MISTAKEN, add_bucket_options, open_sources, parse_place
from keycluster.cli.common.trail_verdicts import minute_of, read_public_key, report_summary, verdict_lines
lazy from keycluster import KeyClient
lazy from keycluster.cli.common.record_delivery import deliver_records, recent_files
lazy from keycluster.client import system
lazy from keycluster.cluster.schema.audit.journal import REGION_ACCOUNT
lazy from keycluster.cluster.wire.admin import AccountStatement, SignAccountStatementResponse
lazy from keycluster.node.kms.audit.digests.signing_key import to_pem
lazy from keycluster.reports.last_use import if_allowed
lazy from keycluster.trail.checking import account_export as layout
lazy from keycluster.trail.checking.digest_files import hash_of, load_public_keys
lazy from keycluster.trail.checking.files import TrailFiles
lazy from keycluster.trail.checking.trail import check_trail
lazy from keycluster.trail.reading.recorded_gaps import absent_nodes, regions_with_own_trail
lazy from keycluster.trail.reading.sources import Source

ATTEMPTS: Final = 5
"""The copy is brought up to date this often, if the region signs a new digest meanwhile."""
EXPORT: Final = (
    "Writes a new directory with an account's audit trail and the region's signed statement, which has the trail's "
    "head and the evidence of an erasure. It has nothing of other accounts' trails. Then it checks the directory like "
    "`account verify-export`. It needs the scope daily or all, and read access to the trail's files. "
    "If it is killed, it may leave a directory unfinished-export-*, which you can delete."
)
VERIFY: Final = (
    "Verifies the output of `account export` offline: the region's signature, every file, and the audit trail. "
    "Exit status: 0 sound, 1 broken or incomplete, 2 usage error."
)


def add_to(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    accounts = noun(commands, "account")
    export = region_command(
        accounts,
        "export",
        "write an account's audit trail and evidence of erasure, signed by the region (operators only)",
        _export,
        description=EXPORT,
        examples=["acme acme-export --trail s3://trail/kms"],
    )
    export.add_argument("account", metavar="ACCOUNT", help=ACCOUNT_HELP)
    export.add_argument("folder", metavar="DIRECTORY", type=Path, help="the directory to create")
    export.add_argument(
        "--trail",
        required=True,
        action="extend",
        nargs="+",
        type=parse_place,
        metavar="PLACE",
        help="the region's audit trail: the directories of all its nodes, or s3://BUCKET[/PREFIX]",
    )
    export.add_argument(
        "--since",
        type=minute_of,
        metavar="TIME",
        help="if a lifecycle rule expires old files: the time from which all must be present, such as 2026-12-31",
    )
    add_bucket_options(export)
    verify = accounts.add_parser(
        "verify-export",
        help="verify an account's export, without the region",
        description=VERIFY,
        examples=["acme-export --public-key region.pem"],
    )
    verify.add_argument("folder", metavar="DIRECTORY", type=Path, help="the output of `account export`")
    verify.add_argument(
        "--public-key",
        required=True,
        type=Path,
        metavar="FILE",
        help="the region's key that signs digests, in PEM. Get it separately from the export",
    )
    verify.add_argument("--json", action="store_true", help="print JSON")
    verify.set_defaults(run=_verify, failed=MISTAKEN)


def _export(options: argparse.Namespace, output: Output) -> int:
    if os.path.lexists(options.folder):
        raise CommandFailed(f"{options.folder} exists", hint="choose another name")

    async def begin(client: KeyClient) -> tuple[SignAccountStatementResponse, list[str]]:
        account = (await account_of(client, options.account)).account
        return await client.sign_account_statement(account=account), await deliver_records(client)

    # The operator's calls are in its own account's trail. All accounts' last day can have a million files.
    operator = with_client(options, lambda client: if_allowed(client.sts.get_caller_identity()))
    list_recent = partial(recent_files, options.trail, (operator and operator.account) or "")
    earlier_files = list_recent()
    signed, late = with_client(options, begin)
    pem = to_pem(signed.public_key)
    keys = load_public_keys([pem])
    try:
        with open_sources(options.trail) as sources, _new_directory(options.folder) as folder:
            statement, hashes = _decoded(signed), dict[str, str]()
            # Those calls have records too, so a live trail gets a new file. A copy lacks the customer's last calls.
            if not any(f"/{statement.region}/" in name for name in list_recent() - earlier_files):
                hint = "give the bucket, or the nodes' directories themselves, for example through network mounts"
                if late:
                    hint += f". If you have, try again: node {late[0]} hasn't delivered its records yet"
                raise CommandFailed("--trail didn't get the region's newest records, so it is a copy", hint=hint)

            def write(name: str, content: bytes) -> None:
                _write(folder / name, content)
                hashes[name] = hash_of(content)

            write(layout.PUBLIC_KEY, pem)
            write(layout.NOTES, msgspec.json.encode(_notes(sources, statement, keys, options.since, late)))
            for _ in range(ATTEMPTS):
                files, head = TrailFiles(sources, accounts=[statement.account]), statement.head
                contents = layout.trail_contents(files, statement.region, statement.account, skip=hashes)
                with logged_file_progress("copying", output) as show:
                    for name, content in contents:
                        write(name, content)
                        show(min(len(hashes), len(files.names)), len(files.names))
                write(layout.HEAD, msgspec.json.encode(layout.head_of(statement.region, pem.decode(), head)))
                sums = layout.encode_sums(hashes)
                statement = _decoded(signed := _signed(options, statement.account, sums))
                if statement.head == head:
                    break
            else:
                raise CommandFailed("the account's trail got a new digest during each copy", hint="try again")
            _write(folder / layout.SUMS, sums)
            _write(folder / layout.STATEMENT, signed.statement)
            _write(folder / layout.SIGNATURE, signed.signature)  # Last, so that no earlier state verifies.
    except OSError as error:
        raise CommandFailed(reason(error)) from None
    return _report(options.folder, keys, output)


def _signed(options: argparse.Namespace, account: str, sums: bytes) -> SignAccountStatementResponse:
    return with_client(
        options, lambda client: client.sign_account_statement(account=account, files_sha256=hash_of(sums))
    )


def _decoded(signed: SignAccountStatementResponse) -> AccountStatement:
    return msgspec.json.decode(signed.statement, type=AccountStatement)


def _notes(
    sources: Sequence[Source],
    statement: AccountStatement,
    keys: Mapping[str, RSAPublicKey],
    since: datetime | None,
    late: list[str],
) -> layout.ExportNotes:
    """Keeps only the incidents that can concern the account: the others would make a whole trail look incomplete."""
    region, start = statement.region, max(statement.created or 0, since.timestamp() if since else 0)
    if region not in regions_with_own_trail(sources):
        raise CommandFailed(f"--trail isn't the whole trail of region {region}", status=MISTAKEN)
    own = check_trail(TrailFiles(sources, accounts=[REGION_ACCOUNT]), keys=keys, region=region)
    omissions = [f"node {node} hadn't delivered its newest records" for node in late]
    omissions += (gap.text for gap in absent_nodes(sources, region) if gap.last >= start)
    omissions += (
        f"node {lost.node} was removed at {when(lost.removed.timestamp())}, and its last records may be lost"
        for lost in own.lost
        if lost.removed.timestamp() >= start
    )
    restores = tuple(one.time for one in own.restores if one.time.timestamp() >= start)
    return layout.ExportNotes(since, restores, tuple(omissions))


@contextmanager
def _new_directory(target: Path) -> Iterator[Path]:
    """The directory gets its name only if the block doesn't raise. SIGKILL leaves one that is named as unfinished."""
    system.check_directory(target.parent)
    folder = Path(tempfile.mkdtemp(prefix="unfinished-export-", dir=target.parent))
    try:
        yield folder
        for inner, _, _ in folder.walk():
            system.sync_directory(inner)
        folder.rename(target)
    except BaseException:
        shutil.rmtree(folder, ignore_errors=True)
        raise
    system.sync_directory(target.parent)


def _write(path: Path, content: bytes) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())


def _verify(options: argparse.Namespace, output: Output) -> int:
    if not options.folder.is_dir():
        raise CommandFailed(f"{options.folder} is not a directory", status=MISTAKEN)
    return _report(options.folder, read_public_key(options.public_key), output)


def _report(folder: Path, keys: Mapping[str, RSAPublicKey], output: Output) -> int:
    try:
        with logged_file_progress("checking", output) as show:
            statement, notes, report = layout.check_export(folder, keys, show)
    except OSError as error:
        raise CommandFailed(reason(error)) from None
    lines = [] if statement is None else [f"{name:<16}{text}" for name, text in _rows(statement, notes, keys)]
    lines += (*map(str, report.findings), *verdict_lines(report, is_pinned=True, is_noted=True, is_export=True))
    value = report_summary(report) | {"statement": statement, "since": notes.since and notes.since.timestamp()}
    output.result(value, lines=[printable(line) for line in lines])
    return 1 if report.findings else 0


def _rows(
    statement: AccountStatement, notes: layout.ExportNotes, keys: Mapping[str, RSAPublicKey]
) -> Iterator[tuple[str, str]]:
    yield "account", f"{statement.name} ({statement.account})" if statement.name else statement.account
    yield "state", statement.state
    yield "signed", f"{when(statement.time)}, by region {statement.region} with key {', '.join(keys)}"
    yield "newest digest", "none yet" if statement.head is None else when(statement.head.ended)
    if notes.since is not None:
        yield "checked since", when(notes.since.timestamp())
    if statement.closes_at is not None:
        yield "erasure due", when(statement.closes_at)
    if statement.erasure is not None:
        yield from erasure_rows(statement.erasure)
