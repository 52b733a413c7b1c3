"""Shared arguments, sources and progress reporting for the commands that read delivered audit files."""

import argparse
import os
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Final

from keycluster.cli.common.connection import ENDPOINTS_VARIABLE, add_connection_options
from keycluster.cli.common.output import CommandFailed, reason
from keycluster.cli.common.progress import Show, file_progress
lazy from keycluster.cluster.environment import Bucket, ObjectStoreUnfit
lazy from keycluster.node.common.settings.toml_file import ConfigError
lazy from keycluster.node.common.settings.values import parse_objects
lazy from keycluster.node.common.system.environment import open_bucket
lazy from keycluster.trail.reading.buckets import BucketSource, event_loop
lazy from keycluster.trail.reading.files import TrailFile
lazy from keycluster.trail.reading.sources import ROOT, Source, SourceFailed, folders_in

ACCOUNT: Final = re.compile("[0-9]{12}")
BUCKET_SCHEME: Final = "s3://"
MISTAKEN: Final = 2
"""The exit status for a usage error, or a trail location that is wrong or inaccessible."""
TRAIL_PREFIX: Final = "trail"
ARCHIVE_PREFIX: Final = "archive"
"""The places below `setup --bucket`. Commands look there too, so that the bucket's name suffices."""
CREDENTIALS_HINT: Final = "--env-file takes the bucket's variables from a file, such as /etc/keycluster/environment"
SHOWN_EVERY: Final = 500
"""The progress bar is updated once per this many files, because an update is slower than listing a file."""


def add_places_or_region(parser: argparse.ArgumentParser) -> None:
    """Adds an optional PLACE argument, and the options of the region that is asked without one."""
    add_places(parser, nargs="*", more=". Without one, a node of the region reads your account's trail")
    add_connection_options(parser)


def reads_files(options: argparse.Namespace) -> bool:
    """Whether PLACE is given. Raises CommandFailed if a region is too, or neither."""
    is_region_named = bool(options.dir or options.endpoints or options.region)
    if options.places and is_region_named:
        raise CommandFailed("give either PLACE or a region, not both", status=MISTAKEN)
    if not (options.places or options.dir or options.endpoints or os.environ.get(ENDPOINTS_VARIABLE)):
        hint = f"give PLACE, --dir DIR or --endpoints FILE, or set {ENDPOINTS_VARIABLE}"
        raise CommandFailed("neither the trail's location nor a region is specified", hint=hint, status=MISTAKEN)
    return bool(options.places)


def add_places(parser: argparse.ArgumentParser, *, nargs: str = "+", more: str = "") -> None:
    """Adds the PLACE argument. `more` continues its help."""
    parser.add_argument(
        "places",
        nargs=nargs,
        type=parse_place,
        metavar="PLACE",
        help="the trail's location: the directory of a node or of a `keycluster dev` region, a copy of the files, or "
        f"s3://BUCKET[/PREFIX]; several locations are read as one trail{more}",
    )
    add_bucket_options(parser)


def add_bucket_options(parser: argparse.ArgumentParser) -> None:
    """Adds --env-file, which `main` applies."""
    parser.add_argument(
        "--env-file",
        dest="bucket_file",
        type=Path,
        metavar="FILE",
        help="take a bucket's address and credentials from this file, such as a node's, instead of AWS's variables",
    )


def parse_source(name: str) -> Path | Bucket:
    """Parses the location of a backup or an archive. Raises CommandFailed."""
    if not name.startswith(BUCKET_SCHEME):
        return Path(name)
    try:
        return parse_place(name)
    except argparse.ArgumentTypeError:
        raise CommandFailed(f"not s3://BUCKET/NAME: {name[:100]!r}", status=2) from None


def parse_place(text: str) -> Path | Bucket:
    """Parses a directory or an s3:// URL."""
    try:
        parsed = parse_objects("", text, Path())
    except ConfigError:
        raise argparse.ArgumentTypeError(f"neither a directory nor s3://BUCKET[/PREFIX]: {text[:100]!r}") from None
    return Path(text) if isinstance(parsed, Path) else parsed


@contextmanager
def open_sources(places: Sequence[Path | Bucket]) -> Iterator[list[Source]]:
    """Opens the trail locations. Raises CommandFailed if one has no trail, because an empty result would mislead."""
    found: list[Source] = []
    for folder in (place for place in places if isinstance(place, Path)):
        roots = folders_in(folder)
        if not roots:
            raise (
                _no_trail(folder) if folder.is_dir() else CommandFailed(f"{folder} is not a directory", status=MISTAKEN)
            )
        found += (root for root in roots if root not in found)
    buckets = [place for place in places if not isinstance(place, Path)]
    if not buckets and not any(any(source.folders([ROOT])) for source in found):
        raise _no_trail(places[0])
    try:
        with _open_buckets(buckets) if buckets else nullcontext(()) as others:
            yield [*found, *others]
    except SourceFailed as failure:
        raise CommandFailed(str(failure)) from None


@contextmanager
def _open_buckets(buckets: Sequence[Bucket]) -> Iterator[list[Source]]:
    def with_trail(bucket: Bucket) -> Source:
        for place in (bucket, bucket.below(TRAIL_PREFIX)):
            try:
                source = BucketSource(open_bucket(place), loop)
                if any(source.folders([ROOT])):
                    return source
            except ObjectStoreUnfit as error:
                raise CommandFailed(str(error), hint=CREDENTIALS_HINT, status=MISTAKEN) from None
            except OSError as error:
                is_denied = error.strerror == "AccessDenied"
                hint = "reading a trail needs s3:ListBucket and s3:GetObject" if is_denied else ""
                raise CommandFailed(f"{bucket}: {error.strerror}", hint=hint, status=MISTAKEN) from None
        raise _no_trail(bucket)

    with event_loop() as loop:
        yield list(map(with_trail, buckets))


def _no_trail(place: Path | Bucket) -> CommandFailed:
    hint = "AWSLogs/ is expected in it. A node delivers its first files within a few minutes"
    return CommandFailed(f"{place} has no audit trail", hint=hint, status=MISTAKEN)


@contextmanager
def listing() -> Iterator[Callable[[int], object]]:
    """Yields a progress callback for listing files, and converts an OSError to CommandFailed."""
    try:
        with file_progress("listing", None, prints=False) as show:
            yield lambda count: None if count % SHOWN_EVERY else show(count)
    except OSError as error:
        raise CommandFailed(reason(error), status=MISTAKEN) from None


class ReadProgress:
    """Shows progress while files are read, and records the unreadable ones."""

    def __init__(self, show: Show) -> None:
        self.unreadable: dict[str, str] = {}
        """The reason for each unreadable file, by location."""
        self._show = show
        self._done = 0

    def reads(self, file: TrailFile) -> None:
        self._show(self._done)
        self._done += 1

    def cannot_read(self, file: TrailFile, why: str) -> None:
        self.unreadable[file.place] = why


def unreadable_files(reasons: Mapping[str, str]) -> list[str]:
    """Returns an omission for each file that can't be read, given the reasons by location."""
    return [f"{place}: {why}" for place, why in reasons.items()]


@contextmanager
def readings(count: int | None, *, prints: bool = False) -> Iterator[ReadProgress]:
    """Yields a `ReadProgress` with a bar over `count` files. See `file_progress` for `prints`."""
    with file_progress("reading", count, prints=prints) as show:
        yield ReadProgress(show)


def account(text: str) -> str:
    """Parses a 12-digit account id."""
    if not ACCOUNT.fullmatch(text):
        raise argparse.ArgumentTypeError("an account id has twelve digits")
    return text


def word(text: str) -> str:
    """Parses a search term. Rejects invalid Unicode, which no record contains."""
    try:
        text.encode()
    except UnicodeEncodeError:
        raise argparse.ArgumentTypeError("not valid text") from None
    if not text:
        raise argparse.ArgumentTypeError("empty")
    return text
