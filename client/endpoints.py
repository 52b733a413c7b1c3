"""A region's addresses and credentials, and the endpoints file in which `dev` and `init` store them."""

import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import msgspec

from keycluster.cluster.text import place_of, read_text
from keycluster.cluster.types import NodeId

FILE_NAME = "endpoints.json"


@dataclass(frozen=True, slots=True)
class NodeAddress:
    """The address of a node's native API."""

    node: NodeId
    az: str
    host: str
    port: int


@dataclass(frozen=True, slots=True)
class Credentials:
    """An access key. The secret never leaves the process: the login only proves that the client knows it."""

    access_key_id: str
    secret_access_key: str

    def __repr__(self) -> str:
        return f"Credentials({self.access_key_id})"


@dataclass(frozen=True, slots=True)
class Endpoints:
    """The node addresses, credentials and CA certificate for one region."""

    region: str
    nodes: tuple[NodeAddress, ...]
    credentials: Credentials
    ca_file: str
    """The path of the region's client CA certificate (PEM)."""


class _NodeEntry(msgspec.Struct):
    id: str
    az: str
    native: str


class _RegionEntry(msgspec.Struct):
    nodes: list[_NodeEntry]


class _EndpointsFile(msgspec.Struct):
    regions: dict[str, _RegionEntry]
    access_key_id: str
    secret_access_key: str
    ca_file: str

    def __repr__(self) -> str:
        return f"_EndpointsFile(regions={sorted(self.regions)}, access_key_id={self.access_key_id!r})"


_FILES: Final = msgspec.json.Decoder(_EndpointsFile)


def read_endpoints(path: str | os.PathLike[str], region: str | None = None) -> Endpoints:
    """Reads an endpoints file, or `endpoints.json` in a directory. `region` defaults to the first one in the file.

    A relative `ca_file` is resolved against the file's directory, so that both can be copied to another machine, and
    failing that against the working directory. Raises OSError if the file can't be read, and ValueError if it isn't an
    endpoints file or doesn't contain the region.
    """
    file, content = _read(path)
    try:
        name, found = _choose(content.regions, region)
        nodes = tuple(NodeAddress(NodeId(node.id), node.az, *split_address(node.native)) for node in found.nodes)
    except ValueError as error:
        raise ValueError(f"{file}: {error}") from None
    beside = file.parent / content.ca_file
    ca_file = str(beside) if beside.is_file() else content.ca_file
    return Endpoints(name, nodes, Credentials(content.access_key_id, content.secret_access_key), ca_file)


def read_region_names(path: str | os.PathLike[str]) -> tuple[str, ...]:
    """Returns the region names in an endpoints file, in order. Raises the errors of `read_endpoints`."""
    return tuple(_read(path)[1].regions)


def read_json(path: str | os.PathLike[str]) -> dict[str, Any]:
    """Returns the complete content of an endpoints file. Raises the errors of `read_endpoints`."""
    file, _ = _read(path)
    return dict(msgspec.json.decode(read_text(file.read_bytes()).encode()))


def _read(path: str | os.PathLike[str]) -> tuple[Path, _EndpointsFile]:
    file = Path(path)
    if file.is_dir():
        file /= FILE_NAME
    content = file.read_bytes()
    try:
        text = read_text(content)
        return file, _FILES.decode(text.encode())
    except msgspec.DecodeError as error:
        raise ValueError(f"{file}: {place_of(str(error), text)}") from None
    except ValueError as error:
        raise ValueError(f"{file}: {error}") from None


def _choose(regions: Mapping[str, Any], region: str | None) -> tuple[str, Any]:
    if region is None:
        for name, found in regions.items():
            return name, found
        raise ValueError("the file lists no region")
    if region not in regions:
        raise ValueError(f"no region {region} in the file; it lists: {', '.join(regions) or 'none'}")
    return region, regions[region]


def split_address(address: str) -> tuple[str, int]:
    """Splits `host:port` or `[host]:port`. Raises ValueError."""
    host, _, port = address.rpartition(":")
    if not host or not port.isascii() or not port.isdigit() or not 0 < int(port) < 65_536:
        raise ValueError(f"not an address: {address!r}")
    return host.removeprefix("[").removesuffix("]"), int(port)
