"""Generates docs/configuration.md, the reference of every setting of a node and an HSM node.

Each setting's name and type come from the configuration's structs, and its description from the field's docstring.
Defaults are found by parsing a minimal file.
"""

import ast
import inspect
import json
import textwrap
import tomllib
from collections.abc import Iterator, Mapping
from itertools import pairwise
from pathlib import Path
from typing import Any, Final, get_args, get_origin

import msgspec
from msgspec import Struct, UnsetType

from keycluster.node.config import NODE_TABLES, parse_config, write_config
from keycluster.node.hsm.config import HSM_TABLES, parse_hsm_config, write_hsm_config

NODE: Final = "node"
HSM: Final = "HSM node"

RELEASED: Final[dict[str, dict[str, str]]] = {
    "0.1.0": {
        NODE: "region node az role data seal.kind seal.path seal.descriptor peer.listen peer.advertised "
        "peer.connections_max native.listen native.advertised native.connections_max aws.listen aws.advertised "
        "aws.connections_max aws.tls timing.lease_ms timing.election_ms timing.heartbeat_ms",
        HSM: "",
    },
    "0.2.0": {
        NODE: "audit.objects audit.sync audit.keep_days audit.keep_bytes audit.deliver_seconds audit.digest_seconds "
        "metrics.listen metrics.tls metrics.connections_max serve.cache_bytes serve.processes",
        HSM: "node az data seal.kind seal.path seal.descriptor token.kind token.label token.module token.variables "
        "link.listen link.advertised link.connections_max kmip.listen kmip.advertised kmip.connections_max "
        "kmip.active_keys_of limits.uses_per_second limits.log_bytes",
    },
}
"""The settings that each release added. None may be removed, because later releases must accept older files."""
NEXT: Final = "next"
"""The label for unreleased settings: those that `RELEASED` doesn't list."""

_SMALLEST: Final = {
    NODE: """
        region = "r"
        node = "n"
        az = "a"
        data = "data"
        seal = {kind = "passphrase"}
        peer = {listen = "127.0.0.1:1"}
        native = {listen = "127.0.0.1:2"}
        aws = {listen = "127.0.0.1:3"}
    """,
    HSM: """
        node = "n"
        az = "a"
        data = "data"
        seal = {kind = "passphrase"}
        token = {kind = "software"}
        link = {listen = "127.0.0.1:1"}
        kmip = {advertised = "127.0.0.1:2"}
    """,
}
"""Minimal configuration files, with only the required settings."""

_LIKE: Final = {"advertised": "listen", "label": "node"}
"""Maps a setting to the other setting that it defaults to."""

_TYPES: Final = {str: "text", int: "number", bool: "`true` or `false`", dict: "table of texts", tuple: "list of texts"}

_PAGE: Final = """\
# Configuration

A node reads one TOML file when it starts: `keycluster node --config FILE`, or `keycluster hsm node --config FILE` for
an [HSM node](hsm.md). Relative paths start at the file's folder. It never contains a secret.

`keycluster config check FILE` says what is wrong with a file, and with the addresses, files and folders that it names.
Run it as the node's user. Its exit status is 1 if the node wouldn't start or work.

"Since" is the release that brought a setting. Releases take away none, so a file that works stays good.

## A node

{node}

## An HSM node

{hsm}

---

Made by `make api` from `node/config.py` and `node/hsm/config.py`.
"""


def write_settings_page() -> str:
    folder = Path("/")
    defaults = {
        NODE: write_config(parse_config(textwrap.dedent(_SMALLEST[NODE]).encode(), folder=folder)),
        HSM: write_hsm_config(parse_hsm_config(textwrap.dedent(_SMALLEST[HSM]).encode(), folder=folder)),
    }
    sections = {
        kind: "\n".join(_tables(kind, tables, tomllib.loads(defaults[kind])))
        for kind, tables in ((NODE, NODE_TABLES), (HSM, HSM_TABLES))
    }
    return _PAGE.format(node=sections[NODE].strip(), hsm=sections[HSM].strip())


def settings(tables: Mapping[str, type[Struct]]) -> Iterator[str]:
    """Yields the name of every setting, qualified by its table, such as `aws.tls`."""
    for place, table in tables.items():
        for field in msgspec.structs.fields(table):
            if field.encode_name not in tables:
                yield f"{place}.{field.encode_name}".removeprefix(".")


def _tables(kind: str, tables: Mapping[str, type[Struct]], defaults: dict[str, Any]) -> Iterator[str]:
    """Yields the Markdown lines for one kind of node."""
    smallest = tomllib.loads(textwrap.dedent(_SMALLEST[kind]))
    inner = _docstrings(tables[""])
    for place, table in tables.items():
        values, given = (found.get(place, {}) if place else found for found in (defaults, smallest))
        if place:
            yield f"### `[{place}]`\n"
            text = inner.get(place) or table.__doc__
            if text:
                yield f"{text}\n"
        yield "| setting | type | default | since | |"
        yield "| --- | --- | --- | --- | --- |"
        texts = _docstrings(table)
        for field in msgspec.structs.fields(table):
            name = field.encode_name
            if name in tables:
                continue
            default = "needed" if field.required or name in given else _default(name, values)
            since = _since(kind, f"{place}.{name}".removeprefix("."))
            yield f"| `{name}` | {_type(field.type)} | {default} | {since} | {texts[name]} |"
        yield ""


def _default(name: str, values: Mapping[str, Any]) -> str:
    if name in _LIKE:
        return f"as `{_LIKE[name]}`"
    value = values.get(name)
    return "" if value is None else f"`{json.dumps(value)}`"


def _type(kind: Any) -> str:
    """Describes a type in words. An optional setting's type is a union with UnsetType, which is left out."""
    if UnsetType in get_args(kind):
        [kind] = (part for part in get_args(kind) if part is not UnsetType)
    return _TYPES[get_origin(kind) or kind]


def _since(kind: str, setting: str) -> str:
    return next((release for release, brought in RELEASED.items() if setting in brought[kind].split()), NEXT)


def _docstrings(table: type[Struct]) -> dict[str, str]:
    """Returns each field's docstring as a single line, including those of inherited fields."""
    found: dict[str, str] = {}
    for kind in reversed(table.__mro__):
        if not issubclass(kind, Struct) or kind is Struct:
            continue
        [definition] = ast.parse(textwrap.dedent(inspect.getsource(kind))).body
        body = getattr(definition, "body", [])
        for field, text in pairwise(body):
            if isinstance(field, ast.AnnAssign) and isinstance(text, ast.Expr) and isinstance(text.value, ast.Constant):
                found[ast.unparse(field.target)] = " ".join(str(text.value.value).split())
    return found
