"""Computes when client certificates stop working.

That can be years before a certificate's own expiry date, if its CA expires first or is replaced by a rotation.
"""

from collections.abc import Iterable
from typing import Final

import trio

from keycluster.cluster.wire.hsm_applications import CRYPTO_USER, certificate_name
from keycluster.cluster.wire.hsm_facts import CryptoUserFact, FactKind
from keycluster.cluster.wire.hsm_officer import ClientKind, UserStatus
from keycluster.node.common.hsm_protocol.ca_chain import CaChain
from keycluster.node.common.identity.pki import expiry_of, public_key_of
from keycluster.node.hsm.state.certificates import RECORD_PREFIX, is_revoked, recorded_certificate
from keycluster.node.hsm.state.replicated_state import ReplicatedState
from keycluster.node.hsm.state.user_records import stored_user
from keycluster.node.hsm.tenant import KMIP_CLIENT, certified_name

REFUSED: Final = 0
"""The effective expiry of a certificate that a rotation has invalidated without a renewal period."""


def effective_expiry_s(certificate: bytes, chain: CaChain) -> int:
    """Returns the time at which a client certificate stops working.

    This is the earliest of the certificate's expiry, the issuing CA's expiry, and any renewal deadline set by a CA
    rotation.
    """
    issuer = chain.issuer_of(certificate)
    if issuer is None:
        return REFUSED
    expires_s = int(min(expiry_of(certificate), expiry_of(chain.cas[issuer])))
    if issuer == chain.generation:
        return expires_s
    if certified_name(certificate).startswith((KMIP_CLIENT, CRYPTO_USER)):
        return min(expires_s, chain.renew_by_s(issuer)) if chain.has_confirmed(certificate) else REFUSED
    return expires_s if public_key_of(certificate) in chain.rotations[-1].regions else REFUSED


class ClientExpiries:
    """Finds the earliest certificate expiry for each kind of client, for `hsm status` and the metrics.

    An expired certificate is included until it is revoked. Otherwise the expiry alert would clear at the very moment
    that the client stops working.
    """

    def __init__(self, state: ReplicatedState) -> None:
        self._state = state
        self._place = -1
        self._recorded: dict[str, int] = {}
        """The earliest expiry among the recorded certificates of each kind, cached until a record is stored."""

    async def earliest(self, users: Iterable[UserStatus]) -> dict[str, int]:
        """Returns the earliest certificate expiry for each kind of client, in seconds since 1970.

        The HSM cluster doesn't store the client certificates of KMS regions. But a region logs in as an HSM user, so
        the expiry of a region's certificate is taken from that user's status in `users`.
        """
        if self._place != (place := self._state.store.last_place):
            self._recorded, self._place = await self._read_recorded(), place
        regions = [user.expires_s for user in users if user.expires_s is not None]
        return self._recorded | ({ClientKind.REGION.value: min(regions)} if regions else {})

    async def _read_recorded(self) -> dict[str, int]:
        store, found = self._state.store, dict[str, int]()
        names = (each.name.decode() for each in store.of(FactKind.CRYPTO_USER))
        users = ((name, stored_user(store, CryptoUserFact, name)) for name in names)
        subjects = {certificate_name(name, user.generation) for name, user in users if user and not user.is_deleted}
        records = [each for each in store.of(FactKind.OBJECT) if each.name.startswith(RECORD_PREFIX)]
        for certificate in filter(None, map(recorded_certificate, records)):
            await trio.lowlevel.checkpoint()  # Each certificate may need a signature check.
            is_kmip = certificate.name.startswith(KMIP_CLIENT)
            if (is_kmip or certificate.name in subjects) and not is_revoked(certificate, store.get):
                kind = (ClientKind.KMIP_CLIENT if is_kmip else ClientKind.CRYPTO_USER).value
                expires_s = effective_expiry_s(certificate.der, self._state.chain)
                found[kind] = min(expires_s, found.get(kind, expires_s))
        return found
