"""Builds the summaries of a trail in a directory."""

from pathlib import Path

from keycluster.trail.reading.sources import DirectorySource
from keycluster.trail.summarising import Silent, Summariser, Written, days_of


def summarise(root: Path, **limits: int) -> Written:
    """Like `keycluster audit summarise`, but also merges days that aren't over."""
    summariser = Summariser(Silent(), **limits)
    for files in days_of(DirectorySource(root), first=None, last=None):
        summariser.summarise_files(files)
        summariser.merge_day(files)
    return summariser.written
