"""Generates docs/reference/configuration.md, the reference of every setting of a node and an HSM node.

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

from keycluster.node.hsm.config import HSM_TABLES, parse_hsm_config, write_hsm_config
from keycluster.node.kms.config import NODE_TABLES, parse_config, write_config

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
    "0.3.0": {
        NODE: "seal.name seal.command seal.module seal.token seal.key seal.pin_file seal.endpoints seal.region "
        "seal.url seal.variables seal.timeout_seconds aws.certificate aws.private_key aws.names aws.proxies "
        "aws.drain_seconds audit.prices",
        HSM: "seal.name seal.command seal.module seal.key seal.pin_file seal.endpoints seal.region seal.url "
        "seal.token seal.variables seal.timeout_seconds metrics.listen metrics.tls metrics.connections_max",
    },
    "0.4.0": {NODE: "hold_version archive.objects archive.strict archive.keep_days", HSM: "limits.cut_off_seconds"},
    "0.6.0": {
        NODE: "",
        HSM: "device.module device.token device.pin_file device.variables device.timeout_seconds "
        "device.allow_extractable device.part_bytes device.retired_keys",
    },
    "0.8.0": {NODE: "audit.spool_bytes", HSM: "limits.log_days"},
}
"""The settings that each release added. None may be removed, because later releases must accept older files."""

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
        metrics = {}
        device = {module = "m", token = "t", pin_file = "p"}
    """,
}
"""Minimal configuration files, with only the required settings."""

_LIKE: Final = {"advertised": "listen", "label": "node"}
"""Maps a setting to the other setting that it defaults to."""

_TYPES: Final = {str: "string", int: "integer", bool: "boolean", dict: "table of strings", tuple: "array of strings"}

_PAGE: Final = """\
# Configuration

A node reads one TOML file when it starts: `keycluster node run --config FILE`, or `keycluster hsm run --config FILE`
for an [HSM node](../hsm/key-store.md). Relative paths are resolved from the file's directory. The file never contains a
secret.

`keycluster config check FILE` validates a file, and runs the node's
[start-up checks](checks.md#start-up-checks). It exits with status 1 if the node
wouldn't start or work.

Settings are never removed, so a valid file stays valid.

## A node

{node}

## Buckets

The audit trail, the archive and backups reach their buckets with the same variables, and need the
[extra](setup.md#extras) `s3`. The store's reads and listings must be strongly consistent: behind one address for two
replicating sites, searches can miss a late file.

Under its systemd unit, a node reads these variables from `/etc/keycluster/environment`. Keep that file's mode 0600, and
its owner `keycluster`. The node rereads it every 2 s, and keeps the previous values while it is unusable. Commands take
such a file with `--env-file`. Given a bucket without a prefix, they look for the audit trail under `trail/`, and for
the archive under `archive/`.

| variable | meaning |
| --- | --- |
| `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY` | required. Nodes use neither a metadata service nor a credentials file |
| `AWS_SESSION_TOKEN` | for temporary credentials. Write new ones to the file before they expire |
| `AWS_ENDPOINT_URL_S3`, or `AWS_ENDPOINT_URL` | the store's address, `https://…`. Default: AWS |
| `AWS_CA_BUNDLE` | a PEM file with additional CAs to trust, for a store with a private certificate |
| `AWS_REGION`, or `AWS_DEFAULT_REGION` | the bucket's region. Default: `us-east-1` |

A node reads these variables only when it starts:

| variable | meaning |
| --- | --- |
| `HTTPS_PROXY`, or `HTTP_PROXY` without TLS, or else `ALL_PROXY` | a proxy, as `http[s]://[USER:PASSWORD@]HOST:PORT` |
| `NO_PROXY` | the domains, addresses and networks that are reached directly, or `*` |
| `AWS_VIRTUAL_HOSTED_STYLE_REQUEST` | `true` if the host name in the store's address selects the bucket |
| `SSL_CERT_FILE`, `SSL_CERT_DIR` | a PEM file, or a directory of them, with CAs to trust |

Delivering the audit trail needs only `s3:PutObject` and `s3:GetObject`. Searches through the API and the merging of
summaries need `s3:ListBucket` too.

Nodes never overwrite an object. Each tests whether the store supports conditional puts, on the object
`keycluster/create-only`. If the store doesn't, the node checks before each upload that the object is absent, and
`keycluster status` warns. A write-once bucket may refuse that test, which causes no warning. In such a bucket,
`keycluster config check` leaves one small object, `keycluster/create-only-RANDOM`, each time.

## An HSM node

{hsm}

---

Generated by `make api` from `node/kms/config.py` and `node/hsm/config.py`.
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
            if place or field.encode_name not in tables:
                yield f"{place}.{field.encode_name}".removeprefix(".")


def _tables(kind: str, tables: Mapping[str, type[Struct]], defaults: dict[str, Any]) -> Iterator[str]:
    """Yields the Markdown lines for one kind of node."""
    smallest = tomllib.loads(textwrap.dedent(_SMALLEST[kind]))
    inner = _docstrings(tables[""])
    for place, table in tables.items():
        values, given = (found.get(place, {}) if place else found for found in (defaults, smallest))
        if place:
            yield f"### `[{place}]`\n"
            text = inner.get(place) or inspect.cleandoc(table.__doc__ or "")
            if text:
                yield f"{text}\n"
        yield "| setting | type | default | description |"
        yield "| --- | --- | --- | --- |"
        texts = _docstrings(table)
        for field in msgspec.structs.fields(table):
            name = field.encode_name
            if not place and name in tables:
                continue
            default = "required" if field.required or name in given else _default(name, values)
            yield f"| `{name}` | {_type(field.type)} | {default} | {texts[name]} |"
        yield ""


def _default(name: str, values: Mapping[str, Any]) -> str:
    if name in _LIKE:
        return f"same as `{_LIKE[name]}`"
    value = values.get(name)
    return "" if value is None else f"`{json.dumps(value)}`"


def _type(kind: Any) -> str:
    """Describes a type in words. An optional setting's type is a union with UnsetType, which is left out."""
    if UnsetType in get_args(kind):
        [kind] = (part for part in get_args(kind) if part is not UnsetType)
    return _TYPES[get_origin(kind) or kind]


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
