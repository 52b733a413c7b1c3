"""Reads and writes the TOML of a configuration file, and rejects unknown names."""

import difflib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import msgspec
from msgspec import Struct
lazy import tomlkit  # A running node doesn't load it.

from keycluster.cluster.environment import Bucket
from keycluster.host.files import read_file
from keycluster.host.text import read_text
from keycluster.host.toml_text import parse_toml

CONFIG_BYTES_MAX = 65_536


class ConfigError(Exception):
    """The configuration is invalid. The message is one line that gives the file, the setting and the remedy."""


def load_toml(path: Path) -> dict[str, Any]:
    """Reads a configuration file without validating the settings. Raises `ConfigError` without the file's name."""
    try:
        return read_toml(read_file(path, CONFIG_BYTES_MAX))
    except OSError as error:
        raise ConfigError(error.strerror) from None


def read_toml(content: bytes) -> dict[str, Any]:
    """Like `load_toml`, for a file's content."""
    if len(content) > CONFIG_BYTES_MAX:
        raise ConfigError(f"longer than {CONFIG_BYTES_MAX:,} bytes")
    try:
        return parse_toml(read_text(content))
    except ValueError as error:
        raise ConfigError(str(error)) from None


def write_toml(table: Mapping[str, Any]) -> str:
    return tomlkit.dumps(table)


def toml_table(**settings: object) -> dict[str, Any]:
    """Returns settings as `read_toml` would: without those that are None, with lists, and with places as strings."""
    return {
        name: list(value) if isinstance(value, tuple) else str(value) if isinstance(value, Path | Bucket) else value
        for name, value in settings.items()
        if value is not None
    }


def convert_table[S: Struct](table: dict[str, Any], kind: type[S]) -> S:
    """Checks the types of a parsed table's settings. Raises `ConfigError`."""
    try:
        return msgspec.convert(table, kind)
    except msgspec.ValidationError as error:
        raise ConfigError(str(error).replace("`$.", "`")) from None


def refuse_unknown_names(table: dict[str, Any], tables: Mapping[str, type[Struct]]) -> None:
    """Raises `ConfigError` for an unknown name. Unlike msgspec's own check, it suggests the closest known name."""
    for _, _, error in unknown_names(table, tables):
        raise ConfigError(error)


def unknown_names(
    table: dict[str, Any], tables: Mapping[str, type[Struct]]
) -> Iterator[tuple[dict[str, Any], str, str]]:
    """Yields the table, the name and an error message for each unknown name.

    In `tables`, the top-level table has the empty name.
    """
    for place, kind in tables.items():
        found = table if not place else table.get(place)
        known = [field.encode_name for field in msgspec.structs.fields(kind)]
        each = [item for item in (found if isinstance(found, list) else [found]) if isinstance(item, dict)]
        for inner, name in [(item, key) for item in each for key in item]:
            if name not in known:
                close = difflib.get_close_matches(name, known, n=1)
                meant = f"did you mean {close[0]!r}?" if close else f"valid names: {', '.join(known)}"
                where = f"[{place}]" if place else "the top-level table"
                yield inner, name, f"unknown name {name!r} in {where}; {meant}"
