"""Validates single settings: names, choices, paths and bucket URLs."""

import json
import re
from enum import StrEnum
from pathlib import Path

from keycluster.cluster.environment import Bucket
from keycluster.node.common.settings.toml_file import (
    ConfigError,
)

NAME = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9_.-]{0,62}[A-Za-z0-9])?", re.ASCII)
"""Node ids and AZs: safe in file names and log lines. An X.509 common name has at most 64 characters (RFC 5280)."""
BUCKET_URL = re.compile(r"s3://([A-Za-z0-9][A-Za-z0-9._-]{1,62})(?:/([A-Za-z0-9/!_.*'()-]{0,500}))?", re.ASCII)
"""Bucket URLs whose characters need no escaping in S3. Some S3-compatible servers allow capitals and _ in bucket names.
"""
_URL = re.compile(r"[A-Za-z0-9+.-]+:/")
NAME_TEXT = "at most 64 ASCII letters, digits or _ . -, starting and ending with a letter or digit"


def check_name(place: str, value: str, allowed: re.Pattern[str], allowed_text: str) -> None:
    if not allowed.fullmatch(value):
        raise ConfigError(f"{place}: {value[:100]!r} is not a valid name; use {allowed_text}")


def one_of[E: StrEnum](place: str, value: str, choices: type[E]) -> E:
    try:
        return choices(value)
    except ValueError:
        known = " or ".join(json.dumps(choice.value) for choice in choices)
        raise ConfigError(f"{place}: {value[:100]!r} is not {known}") from None


def checked_path(place: str, value: str, folder: Path) -> Path:
    if not value or "\0" in value:
        raise ConfigError(f"{place}: a path is needed")
    return folder / value


def parse_objects(place: str, value: str, folder: Path) -> Path | Bucket:
    """Parses a bucket URL or a directory path, resolving a relative path from `folder`. Raises `ConfigError`."""
    if not _URL.match(value):
        return checked_path(place, value, folder)
    found = BUCKET_URL.fullmatch(value)
    prefix = (found[2] or "").removesuffix("/") if found else ""
    if found is None or (prefix and {"", ".", ".."} & set(prefix.split("/"))):
        raise ConfigError(f"{place}: {value[:100]!r} is neither a path nor s3://BUCKET[/PREFIX]")
    return Bucket(found[1], prefix)
