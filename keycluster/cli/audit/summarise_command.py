"""`keycluster audit summarise`: builds the summaries that a trail lacks."""

import argparse
import os
from datetime import UTC, datetime
from typing import Final

from keycluster.cli.common.arguments import moment_of
from keycluster.cli.common.completeness import require_complete
from keycluster.cli.common.output import CommandFailed, Output, reason
from keycluster.cli.common.trail_files import MISTAKEN, add_places, open_sources, readings, unreadable_files
lazy from keycluster.node.kms.audit.summaries.layout import closure_name, folder_of
lazy from keycluster.trail.reading.sources import ROOT, DirectorySource, Source
lazy from keycluster.trail.summarising import Summariser, close_past, days_of

DESCRIPTION: Final = (
    "Builds the missing or damaged summaries, which make searches and bills fast. Run it after you copy audit files "
    "into a store, or daily if the nodes may not list the bucket. It needs s3:PutObject, or in a directory the node's "
    "user. It only adds objects, so it is safe while nodes run, and continues where it was interrupted. To divide the "
    "work, give each process its own days."
)


def add_to(audit: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = audit.add_parser("summarise", help="build the missing summaries of a trail", description=DESCRIPTION)
    add_places(parser)
    parser.add_argument(
        "--since", type=moment_of, metavar="TIME", help="the first day, such as 2026-12-01 or 90d (default: the oldest)"
    )
    parser.add_argument("--until", type=moment_of, metavar="TIME", help="the last day (default: the newest)")
    parser.add_argument("--json", action="store_true", help="print JSON")
    parser.set_defaults(run=_summarise)


def _summarise(options: argparse.Namespace, output: Output) -> None:
    first, last = (moment and moment.astimezone(UTC).date() for moment in (options.since, options.until))
    if first and last and first > last:
        raise CommandFailed("--since is after --until", status=MISTAKEN)
    today, count = datetime.now(UTC).date(), 0
    with open_sources(options.places) as sources, readings(None) as progress:
        summariser = Summariser(progress)
        try:
            for source in sources:
                _check_owner(source)
                closed = close_past(source, first=first, last=last)
                for files in days_of(source, first=first, last=last):
                    count += len(files)
                    summariser.summarise_files(files)
                    if files[0].newest.date() < today:
                        summariser.merge_day(files)
                        if closure_name(folder_of(files[0].name)) in closed:
                            summariser.finish_day(files)
        except OSError as error:
            raise CommandFailed(
                reason(error), hint="the summaries so far are stored: run it again to continue"
            ) from None
    written = summariser.written
    output.result(
        {"files": count, "file_summaries": written.files, "day_summaries": written.days},
        lines=[f"audit files: {count:,}; new file summaries: {written.files:,}; new day summaries: {written.days:,}"],
    )
    require_complete(unreadable_files(progress.unreadable))


def _check_owner(source: Source) -> None:
    if isinstance(source, DirectorySource) and os.geteuid() == 0 and (owner := (source.root / ROOT).stat().st_uid):
        raise CommandFailed(
            f"{source.root} belongs to another user, whose node couldn't read or delete root's summaries",
            hint=f"run the command as that user: sudo -u '#{owner}' keycluster audit summarise ...",
            status=MISTAKEN,
        )
