"""The Jinja environment, and the static files that pages link to."""

import hashlib
import secrets
from dataclasses import dataclass
from functools import cache
from importlib.resources import files
from typing import Final

import jinja2

from keycluster.cluster.wire.arn import Arn, account_of, resource_of
from keycluster.console import charts, formatting, pairs, regions
from keycluster.reports import command_lines
from keycluster.reports.access_reports import condition_word

MEDIA_TYPES: Final = {"css": "text/css", "js": "text/javascript", "svg": "image/svg+xml"}


@dataclass(frozen=True, slots=True)
class StaticFile:
    content: bytes
    media_type: str
    url: str
    """Contains a hash of the content, so that browsers can cache the file."""


@cache
def static_files() -> dict[str, StaticFile]:
    found = {}
    for entry in (files("keycluster.console") / "static").iterdir():
        if media_type := MEDIA_TYPES.get(entry.name.rpartition(".")[2]):
            content = entry.read_bytes()
            version = hashlib.sha256(content).hexdigest()[:12]
            found[entry.name] = StaticFile(content, media_type, f"/static/{entry.name}?v={version}")
    return found


@cache
def templates() -> jinja2.Environment:
    """Returns the environment. It escapes every value, and an undefined name is an error."""
    environment = jinja2.Environment(
        loader=jinja2.PackageLoader("keycluster.console"),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        auto_reload=False,
    )
    del environment.filters["safe"]  # No template may switch escaping off.
    environment.filters.update(
        timestamp=formatting.timestamp,
        ago=formatting.ago,
        duration=formatting.duration,
        number=formatting.number,
        plural=formatting.plural,
        size=formatting.size,
        resource=resource_of,
        account=account_of,
        arn=Arn.of,
        fingerprint=formatting.fingerprint,
        pretty_json=formatting.pretty_json,
        code_spans=formatting.code_spans,
    )
    environment.globals.update(
        condition_word=condition_word,
        url=formatting.url,
        cli=formatting.cli,
        typed_pairs=pairs.typed_pairs,
        path_in=regions.path_in,
        command_in=command_lines.command_in,
        new_form_id=lambda: secrets.token_hex(16),
        static=lambda name: static_files()[name].url,
        column_chart=charts.column_chart,
    )
    return environment
