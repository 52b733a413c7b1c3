"""Who a KMIP client is: its certificate says so.

The officer certifies KMIP's clients by names that begin with `kmip/`. No other certificate of the tenant's CA is
accepted here, so a region's key or a member's can't be used for KMIP. The next part of the name says whose objects the
client sees:

    kmip/vcenter           its own
    kmip/payments/db1      those of all clients under kmip/payments
    kmip/payments/db2      the same
"""

import re
from dataclasses import dataclass
from typing import Final

from keycluster.node.hsm.kmip.certificates import ClientCertificate
from keycluster.node.hsm.tenant import KMIP_CLIENT

_NAME: Final = re.compile(KMIP_CLIENT + r"([A-Za-z0-9._-]+)(/[A-Za-z0-9._-]+)?")


class NoKmipClient(Exception):
    """The certificate is another party's, or has expired."""


@dataclass(frozen=True, slots=True)
class KmipClient:
    """A client, as its certificate names it."""

    name: str
    """For the log."""
    owner: str
    """Whose objects it sees."""
    address: str = ""
    activates: bool = False
    """Its new keys are active at once."""
    certificate: ClientCertificate | None = None


def client_of(
    certificate: bytes, *, now_s: int, address: str = "", activating: frozenset[str] = frozenset()
) -> KmipClient:
    """Raises `NoKmipClient`. `activating`: owners whose new keys are active at once.

    Asked for each message: connections last long, and TLS 1.2 resumes sessions without a look at the dates.
    """
    shown = ClientCertificate.read(certificate)
    if shown.expires_s < now_s:
        raise NoKmipClient(f"the certificate of {shown.name!r} has expired")
    owner = owner_of(shown.name)
    return KmipClient(shown.name, owner, address, owner in activating, shown)


def owner_of(name: str) -> str:
    """Whose objects a client of this name sees. Raises `NoKmipClient`."""
    match = _NAME.fullmatch(name)
    if match is None:
        raise NoKmipClient(f"{name!r} is no name of a KMIP client")
    return match[1]
