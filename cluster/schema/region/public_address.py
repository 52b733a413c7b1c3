"""The row, commands and operations for the address at which clients reach the AWS API of all nodes."""

import re
from typing import ClassVar, Final

from keycluster.cluster import features
from keycluster.cluster.policies.value_syntax import MAPPED, parse_address
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import AfterRestore, Effect, SentBy, no_details, size_only, write
from keycluster.cluster.schema.operation import operator_operation
from keycluster.cluster.schema.records import ONLY_ROW, Record, StateReader, Table, load

URL_TEXT: Final = "write https://HOST or https://HOST:PORT, without a path"
_URL: Final = re.compile(
    r"https?://(?:\[(?P<ipv6>[0-9a-f:.]+)\]|(?P<name>[a-z0-9_.-]{1,253}))(?::(?P<port>[0-9]{1,5}))?"
)
_NAME: Final = re.compile(r"(?:[a-z0-9_-]{1,63}\.)*(?![0-9]+$)[a-z0-9_-]{1,63}")


class PublicAddressRecord(Record, frozen=True):
    url: str
    ca_certificates: str  # PEM. If empty, clients trust the region's CA or their system's.
    uses_system_cas: bool


def load_public_address(state: StateReader) -> PublicAddressRecord | None:
    return load(state, Table.PUBLIC_ADDRESS, ONLY_ROW, PublicAddressRecord)


def host_and_port(url: str, *, allows_mapped_zero: bool = True) -> tuple[str, int]:
    """Parses a public address, which is in lower case. Raises ValueError.

    Releases on Python 3.11 could store the host `::ffff:0.0.0.0`.
    """
    found = _URL.fullmatch(url)
    if found is None or not 0 < int(found["port"] or 1) < 65_536:
        raise ValueError(URL_TEXT)
    host = found["ipv6"] or found["name"]
    if found["ipv6"] or not _NAME.fullmatch(host):
        try:
            bits = int(parse_address(host))
            is_valid = bits != 0 and (allows_mapped_zero or bits != MAPPED << 32)
        except ValueError:
            is_valid = False
        if not is_valid:
            raise ValueError(f"{host} is not a host name or an IP address that clients can reach")
    return host, int(found["port"] or (443 if url.startswith("https:") else 80))


def public_hosts(state: StateReader) -> tuple[str, ...]:
    """Returns the host, if any, that every node's certificate must name besides its own."""
    address = load_public_address(state)
    return () if address is None else (host_and_port(address.url)[0],)


class SetPublicAddress(Body, frozen=True, tag=172):
    since: ClassVar[int] = features.PUBLIC_ADDRESS.since

    url: str
    ca_certificates: str
    uses_system_cas: bool


class DeletePublicAddress(Body, frozen=True, tag=173):
    since: ClassVar[int] = features.PUBLIC_ADDRESS.since


_NO_REPLAY: Final = AfterRestore(Effect.NEITHER, has_steps=False)

DECLARATIONS: Final = (
    write(
        SetPublicAddress,
        operator_operation(
            "SetPublicAddress",
            "Sets the URL at which clients reach the AWS API of all nodes. `list_nodes` returns it.",
            custody=True,
            scopes=(),
            shown=(),
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={
            "url": lambda body: body.url,
            "ca_certificates": lambda body: body.ca_certificates or None,
            "uses_system_cas": lambda body: body.uses_system_cas or None,
        },
        resources=(),
        details=no_details,
        restore=_NO_REPLAY,
    ),
    write(
        DeletePublicAddress,
        operator_operation(
            "DeletePublicAddress", "Deletes the region's public address.", custody=False, scopes=(), shown=()
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={},
        resources=(),
        details=no_details,
        restore=_NO_REPLAY,
    ),
)
