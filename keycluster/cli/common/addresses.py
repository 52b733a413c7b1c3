"""A region's current nodes and public address, for the files and settings that commands hand out."""

import argparse
import json
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from typing import Any, Final

from keycluster.cli.common.connection import ENDPOINTS_FILE, client_for, endpoints_file, read_region, run_calls
from keycluster.cli.common.output import CommandFailed, printable, reason
from keycluster.host.files import read_file
lazy from keycluster import Endpoints
lazy from keycluster.cli.common.endpoints_file import write_private
lazy from keycluster.client.endpoints import read_json
lazy from keycluster.cluster.wire.nodes import ListNodesResponse, RegionNode

REFRESH_S_MAX: Final = 3.0

RegionEntry = dict[str, Any]
"""A region's object in an endpoints file."""


@dataclass(frozen=True, slots=True)
class AwsEndpoint:
    url: str
    ca_bundle: Path | None
    """None if clients need no CA besides their system's."""


def refreshed(entry: RegionEntry, response: ListNodesResponse, *, keeps_own: bool = True) -> RegionEntry:
    """Returns the entry with the region's current nodes and public address. Its other fields are preserved.

    With `keeps_own`, so are its user's choices: the order of nodes, the AWS address of one that hasn't moved, and all
    nodes if none has its advertised address, as behind port forwarding.
    """
    known = {node["id"]: node for node in entry["nodes"]}
    unmoved = {one.node_id for one in response.nodes if known.get(one.node_id, {}).get("native") == one.native_address}
    fields = {name: value for name, value in entry.items() if name not in ("public", "own_certificates")}
    if unmoved or not keeps_own:
        kept = {name: {"aws": known[name]["aws"]} for name in unmoved if keeps_own and known[name].get("aws")}
        places = {name: place for place, name in enumerate(known if keeps_own else ())}
        nodes = sorted(response.nodes, key=lambda node: places.get(node.node_id, len(places)))
        fields["nodes"] = [_node_entry(node, known) | kept.get(node.node_id, {}) for node in nodes]
    if response.has_own_certificate:
        fields["own_certificates"] = True
    if (public := response.public_address) is not None:
        trust = {"ca_certificates": public.ca_certificates, "uses_system_cas": public.uses_system_cas}
        fields["public"] = {"url": public.url} | {name: value for name, value in trust.items() if value}
    return fields


def _node_entry(node: RegionNode, known: Mapping[str, dict[str, Any]]) -> dict[str, Any]:
    # The region doesn't know which nodes serve the AWS API over TLS. Usually all do, or none.
    addresses = [str(other.get("aws")) for other in (known.get(node.node_id), *known.values()) if other]
    scheme = "https" if addresses[:1] and addresses[0].startswith("https:") else "http"
    return {
        **known.get(node.node_id, {}),
        "id": node.node_id,
        "az": node.az,
        "role": node.role,
        "native": node.native_address,
        "aws": f"{scheme}://{node.aws_address}",
    }


def current_entry(options: argparse.Namespace, *, asks_region: bool = True) -> RegionEntry:
    """Returns the selected region's entry, refreshed if a node responds promptly. Raises CommandFailed."""
    path = endpoints_file(options)
    endpoints = read_region(path, options.region)
    entry: RegionEntry = read_json(path)["regions"][endpoints.region]
    if not asks_region:
        return entry

    async def list_nodes() -> ListNodesResponse:
        async with client_for(endpoints, REFRESH_S_MAX) as client:
            return await client.list_nodes()

    try:
        return refreshed(entry, run_calls(list_nodes))
    except CommandFailed as error:
        text = f"warning: the addresses in {path} may be outdated, because the region can't be asked: {error}"
        print(printable(text), file=sys.stderr, flush=True)
        return entry


def update_endpoints_file(options: argparse.Namespace, response: ListNodesResponse, *, keeps_own: bool) -> Path:
    """Writes the selected region's `refreshed` entry. Returns the file. Raises CommandFailed or OSError."""
    path = endpoints_file(options)
    if path.is_dir():
        path /= ENDPOINTS_FILE
    region, content = read_region(path, options.region).region, read_json(path)
    if (entry := refreshed(content["regions"][region], response, keeps_own=keeps_own)) != content["regions"][region]:
        content["regions"][region] = entry
        write_private(path, json.dumps(content, indent=2) + "\n")
    return path


def aws_endpoint(
    entry: RegionEntry, endpoints: Endpoints, *, node: str | None = None, url: str | None = None, with_ca: bool = True
) -> AwsEndpoint:
    """Returns `url`, or the address of `node`, or the public address, or else the first node's. Raises CommandFailed.

    If the public address has its own CA certificates, they are written to a file beside the region's.
    """
    public, region_ca = entry.get("public") or {}, Path(endpoints.ca_file).absolute()
    if not isinstance(public, dict):
        raise CommandFailed(f"the public address of {endpoints.region} in the endpoints file is malformed")
    is_public = bool(public.get("url")) and node is None and url in (None, public["url"])
    url = str(public["url"]) if is_public else url or _node_url(entry, endpoints.region, node)
    if not with_ca or not url.lower().startswith("https:"):
        return AwsEndpoint(url, None)
    has_own_certificates = bool(entry.get("own_certificates"))
    if public.get("ca_certificates") and (is_public or has_own_certificates):
        return AwsEndpoint(url, _ca_bundle(str(public["ca_certificates"]), beside=region_ca))
    return AwsEndpoint(
        url, None if (public.get("uses_system_cas") if is_public else has_own_certificates) else region_ca
    )


def _node_url(entry: RegionEntry, region: str, name: str | None) -> str:
    urls = {node["id"]: str(node["aws"]) for node in entry["nodes"] if node.get("aws")}
    if not urls:
        raise CommandFailed(f"{region} has no AWS API address for any node", hint="give one with --url")
    if name is not None and name not in urls:
        raise CommandFailed(f"{region} has no AWS API address for {name}; it lists: {', '.join(urls)}")
    return urls[name or next(iter(urls))]


def _ca_bundle(pem: str, *, beside: Path) -> Path:
    """The name depends on the content, so settings that were handed out earlier keep their file."""
    path = beside.with_name(f"public-{sha256(pem.encode()).hexdigest()[:8]}.ca.pem")
    try:
        if not path.is_file() or read_file(path) != pem.encode():
            write_private(path, pem)
            path.chmod(0o644)  # The file is public, and other users' programs may read it.
    except OSError as error:
        hint = "copy the endpoints file and its CA file to a directory that you can write to"
        raise CommandFailed(f"the CA of the public address can't be saved: {reason(error)}", hint=hint) from None
    return path
