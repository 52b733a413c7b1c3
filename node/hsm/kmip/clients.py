"""Identifies a KMIP client by its certificate.

The officer issues KMIP client certificates with names that begin with `kmip/`. Other certificates from the cluster's CA
are rejected, so a region's or a member's key can't be used for KMIP. The next component of the name is the *owner*,
which determines the objects that the client sees:

    kmip/vcenter           its own
    kmip/payments/db1      those of all clients under kmip/payments
    kmip/payments/db2      the same
"""

import re
from dataclasses import dataclass
from typing import Final

from keycluster.node.hsm.kmip.spec import Operation
from keycluster.node.hsm.state.certificates import ClientCertificate
from keycluster.node.hsm.tenant import KMIP_CLIENT

_NAME: Final = re.compile(KMIP_CLIENT + r"([A-Za-z0-9._-]+)(/[A-Za-z0-9._-]+)?")
ALWAYS_PERMITTED: Final = (Operation.DISCOVER_VERSIONS, Operation.QUERY)
OPERATION_NAMES: Final = {each: each.name.lower().replace("_", "-") for each in Operation}
"""The operations' names in certificates and on the command line."""


class NoKmipClient(Exception):
    """The certificate doesn't belong to a KMIP client, or has expired."""


@dataclass(frozen=True, slots=True)
class KmipClient:
    """An authenticated KMIP client."""

    name: str
    """The name in the certificate, for the log."""
    owner: str
    """The client or group whose objects this client sees."""
    address: str = ""
    activates: bool = False
    """Whether the client's new keys are activated immediately."""
    certificate: ClientCertificate | None = None

    def may(self, operation: Operation) -> bool:
        permitted = None if self.certificate is None else self.certificate.operations
        return permitted is None or operation in ALWAYS_PERMITTED or OPERATION_NAMES[operation] in permitted

    @property
    def extractable_pairs(self) -> bool:
        return self.certificate is not None and self.certificate.extractable_pairs


def client_of(
    certificate: bytes, *, now_s: int, address: str = "", activating: frozenset[str] = frozenset()
) -> KmipClient:
    """Returns the client that a certificate identifies, or raises `NoKmipClient`.

    `activating` lists the clients or groups whose new keys start in the Active state.

    This runs for every message, so that an expired certificate is noticed. Connections are long-lived, and TLS 1.2
    resumes sessions without checking the expiry.
    """
    shown = ClientCertificate.read(certificate)
    if shown.expires_s < now_s:
        raise NoKmipClient(f"the certificate of {shown.name!r} has expired")
    owner = owner_of(shown.name)
    return KmipClient(shown.name, owner, address, owner in activating, shown)


def owner_of(name: str) -> str:
    """Returns the owner of a KMIP client's objects.

    The owner is the group for a name of the form `kmip/GROUP/CLIENT`, and otherwise the client itself. Raises
    `NoKmipClient` if the name isn't a KMIP client's.
    """
    match = _NAME.fullmatch(name)
    if match is None:
        raise NoKmipClient(f"{name!r} is not a valid KMIP client name")
    return match[1]
