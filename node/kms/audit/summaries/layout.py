"""The names of summaries. They lie outside `AWSLogs/`, which CloudTrail's readers scan.

    Summaries/<account>/files-1/<region>/<year>/<month>/<day>/<minute>_<mark>.jsonl.gz               a file summary
    Summaries/<account>/days-1/<region>/<year>/<month>/<day>/<count>_<hash>_<attempt>.jsonl.gz       a day summary
    Summaries/<account>/days-1/<region>/<year>/<month>/<day>/<the same>_<section>_<hash>.jsonl.gz    a large section
    Summaries/<account>/marks-1/<region>/<year>/<month>/<day>/<count>_<hash>_<attempt>.finished      a whole day's
    Summaries/<account>/marks-1/<region>/<year>/<month>/<day>/<minute>_<mark>.late                   a late log file
    Summaries/closed-1/<region>/<year>-<month>-<day>.closed                                          a closed day

The 1 is the format's version. Summaries are never overwritten, so another format needs other names.
"""

import re
from collections.abc import Collection
from hashlib import sha256
from typing import Final

SUMMARIES: Final = "Summaries/"
OF_FILES: Final = "files-1"
OF_DAYS: Final = "days-1"
MARKS: Final = "marks-1"
CLOSURES: Final = f"{SUMMARIES}closed-1/"
FINISHED: Final = ".finished"
LATE: Final = ".late"
SUFFIX: Final = ".jsonl.gz"
SMALL: Final = "SMALL"
"""Begins the mark of a log file that has no file summary, because it is as cheap to read as one."""
DAY_SUMMARY: Final = re.compile(r"(\d{6})_[0-9a-f]{16}_\d\.jsonl\.gz", re.ASCII)
"""Matches a day summary's base name. The group is the number of log files that the day had when it was merged."""


def folder_of(name: str) -> str:
    return name[: name.rfind("/") + 1]


def base_name(name: str) -> str:
    return name.rpartition("/")[2]


def summary_folder(log_folder: str, kind: str) -> str:
    """Maps a directory at or below `AWSLogs/<account>/CloudTrail/` to that of `OF_FILES`, `OF_DAYS` or `MARKS`."""
    _, account, _, rest = log_folder.split("/", 3)
    return f"{SUMMARIES}{account}/{kind}/{rest}"


def log_folder_of(summary_name: str) -> str:
    _, account, _, rest = folder_of(summary_name).split("/", 3)
    return f"AWSLogs/{account}/CloudTrail/{rest}"


def day_prefix(log_name: str) -> str:
    """Returns the start of a log file's base name, which gives its account, region and day."""
    return base_name(log_name).rpartition("_")[0][: -len("HHMMZ")]


def day_prefix_in(log_folder: str) -> str:
    """Returns the `day_prefix` of the log files that belong in a day's directory."""
    _, account, kind, region, *day = log_folder.split("/")
    return f"{account}_{kind}_{region}_{''.join(day)}T"


def is_small(log_name: str) -> bool:
    return log_name.rpartition("_")[2].startswith(SMALL)


def file_summary_name(log_name: str) -> str:
    return _of_log_file(log_name, OF_FILES, SUFFIX)


def late_mark_name(log_name: str) -> str:
    return _of_log_file(log_name, MARKS, LATE)


def _of_log_file(log_name: str, kind: str, suffix: str) -> str:
    minute_and_mark = base_name(log_name).split("_", 3)[3].removesuffix(".json.gz")
    return f"{summary_folder(folder_of(log_name), kind)}{minute_and_mark}{suffix}"


def closure_name(log_folder: str) -> str:
    """Returns the name of the object that closes a directory's day, for all accounts."""
    _, _, _, region, *day = log_folder.removesuffix("/").split("/")
    # Without the suffix, a listing would take the empty object for a directory.
    return f"{CLOSURES}{region}/{'-'.join(day)}.closed"


def finished_mark_name(summary_name: str) -> str:
    return summary_folder(log_folder_of(summary_name), MARKS) + base_name(summary_name).replace(SUFFIX, FINISHED)


def summary_finished_by(mark_name: str) -> str | None:
    """The inverse of `finished_mark_name`. Returns None for any other mark."""
    summary = base_name(mark_name).replace(FINISHED, SUFFIX)
    return summary_folder(log_folder_of(mark_name), OF_DAYS) + summary if DAY_SUMMARY.fullmatch(summary) else None


def day_summary_prefix(log_names: Collection[str]) -> str:
    """Returns a day summary's name up to its attempt. A late log file changes it, and so calls for a new summary."""
    listed = sha256("\n".join(sorted(log_names)).encode(errors="replace")).hexdigest()[:16]
    return f"{summary_folder(folder_of(min(log_names)), OF_DAYS)}{len(log_names):06}_{listed}_"


def section_name(summary_name: str, section: str, checksum: str) -> str:
    return f"{summary_name.removesuffix(SUFFIX)}_{section}_{checksum[:16]}{SUFFIX}"
