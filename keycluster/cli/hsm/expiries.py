"""Formats the times at which client certificates stop working, for the officer's listings and `hsm status`."""

from collections.abc import Iterable
from typing import Final

from keycluster.cli.common.output import when
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire.hsm_officer import ClientKind, HsmStatus
from keycluster.node.common.system.environment import real_environment
from keycluster.node.hsm.state.expiries import REFUSED

WARNING_S: Final = 30 * 86_400
"""The time before a certificate's expiry from which to warn, as in the alert KeyclusterHsmCertificateExpires."""
_WARNINGS: Final = {
    ClientKind.CRYPTO_USER: "a crypto user's credentials file {}: replace and revoke it (`keycluster hsm user list`)",
    ClientKind.KMIP_CLIENT: "a KMIP client's certificate {}: replace and revoke it (`keycluster hsm kmip-cert list`)",
    ClientKind.REGION: "a region's certificate {}: run `keycluster hsm register --renew`",
}


def expiry_date(expires_s: int) -> str:
    return "at a rotation" if expires_s == REFUSED else when(expires_s)


def expiry_text(expires_s: int) -> str:
    return f"{'expires' if _remaining_s(expires_s) > 0 else 'EXPIRED'} {expiry_date(expires_s)}"


def expiry_warnings(responses: Iterable[HsmStatus | str]) -> list[str]:
    """Returns a warning for each kind of HSM client that has a certificate expiring within `WARNING_S` seconds."""
    reports = [each.client_expiries_s for each in responses if isinstance(each, HsmStatus)]
    return [
        text.format(expiry_text(min(times)))
        for kind, text in _WARNINGS.items()
        if (times := [each[kind] for each in reports if kind in each]) and _remaining_s(min(times)) <= WARNING_S
    ]


def _remaining_s(expires_s: int) -> int:
    return expires_s - real_environment().clock.wall() // SECOND
