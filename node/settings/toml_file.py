"""Reads and writes the TOML of a configuration file, and rejects unknown names."""

import difflib
import json
import re
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import msgspec
from msgspec import Struct

from keycluster.host.text import name_of, read_text

CONFIG_BYTES_MAX = 65_536
_AT_FAULT = re.compile(r"\(at line (\d+), column (\d+)\)$")


class ConfigError(Exception):
    """The configuration is invalid. The message is one line that gives the file, the setting and the remedy."""


def read_toml(content: bytes) -> dict[str, Any]:
    """Parses a configuration file's TOML without validating the settings. Raises `ConfigError`."""
    if len(content) > CONFIG_BYTES_MAX:
        raise ConfigError(f"longer than {CONFIG_BYTES_MAX} bytes")
    try:
        text = read_text(content)
    except ValueError as error:
        raise ConfigError(str(error)) from None
    return parse_toml(text)


def parse_toml(text: str) -> dict[str, Any]:
    """Raises `ConfigError` if the text isn't TOML."""
    try:
        return tomllib.loads(text)
    except (tomllib.TOMLDecodeError, RecursionError) as error:
        raise ConfigError(f"not TOML: {error}{_odd_character(str(error), text)}") from None


def _odd_character(error: str, text: str) -> str:
    """Names the character that caused a TOML error, since it may look like a valid quotation mark or space."""
    found = _AT_FAULT.search(error)
    if found is None:
        return ""
    line = text.split("\n")[int(found[1]) - 1]
    character = line[int(found[2]) - 1 :][:1]
    return f": {name_of(character)}" if character.strip(" ") else ""


def toml_line(name: str, value: str | int | Sequence[str]) -> str:
    # A JSON string is also a TOML basic string, except that TOML requires U+007F to be escaped.
    return f"{name} = {json.dumps(value, ensure_ascii=False)}\n".replace("\x7f", "\\u007f")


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
