"""Manages the TLS certificate that an HSM node presents.

The node's original certificate is in its encrypted secrets file. A CA rotation stores a new certificate separately, so
that a running node can switch without decrypting that file.
"""

from keycluster.cluster.environment import TlsIdentity
from keycluster.cluster.wire.hsm import HsmCode, HsmRefusal
from keycluster.cluster.wire.hsm_facts import FactKind
from keycluster.node.common.hsm_protocol.facts import MEMBER_CERTIFICATE
from keycluster.node.common.identity.pki import expiry_of, public_key_of
from keycluster.node.hsm.state.replicated_state import ReplicatedState


class MemberTls:
    """Provides the TLS certificate and chain that this member presents.

    The member can have two certificates: one in its encrypted secrets file, and one installed by a CA rotation. The
    newer certificate is used.
    """

    def __init__(self, state: ReplicatedState, sealed: TlsIdentity) -> None:
        self._state = state
        self._sealed = sealed
        self._name = MEMBER_CERTIFICATE + state.me.node.encode()

    def identity(self) -> TlsIdentity:
        """Returns this HSM node's TLS certificate and private key, with cross-certificates to the cluster's first CA.

        So a peer that trusts any earlier CA of the cluster can verify the certificate.
        """
        certificate = self.certificate
        return TlsIdentity(certificate, self._sealed.private_key, self._state.chain.links(self._issuer(certificate)))

    def kmip_identity(self, now_s: int) -> TlsIdentity:
        """Returns the member's certificate and chain for the KMIP port.

        The chain grows with each CA rotation, and Java clients reject chains of more than ten certificates. So a
        retired CA is left out once the client certificates that it issued are no longer accepted.
        """
        identity, chain = self.identity(), self._state.chain
        expired = sum(chain.renew_by_s(generation) <= now_s for generation in range(len(identity.chain)))
        return TlsIdentity(identity.certificate, identity.private_key, identity.chain[: len(identity.chain) - expired])

    @property
    def certificate(self) -> bytes:
        record, sealed = self._state.store.get(FactKind.OBJECT, self._name), self._sealed.certificate
        if record is None:
            return sealed
        return max(sealed, record.content, key=lambda certificate: (self._issuer(certificate), expiry_of(certificate)))

    def _issuer(self, certificate: bytes) -> int:
        """Returns the position of a certificate's issuer in the list of the HSM cluster's CAs, oldest first.

        An unknown issuer counts as newer than all known CAs. The issuer can be unknown if this HSM node missed a CA
        rotation, and `hsm renew` then gave the node a certificate from the new CA.
        """
        issuer = self._state.chain.issuer_of(certificate)
        return self._state.chain.generation + 1 if issuer is None else issuer

    async def install(self, certificate: bytes) -> None:
        """Stores this HSM node's new TLS certificate after a CA rotation.

        Does nothing if the node already has a certificate from the current CA. Raises `HsmRefusal` if `certificate`
        isn't from the current CA, or isn't for this node's key.
        """
        chain = self._state.chain
        is_current = chain.issuer_of(certificate) == chain.generation
        if not is_current or public_key_of(certificate) != public_key_of(self._sealed.certificate):
            raise HsmRefusal(HsmCode.INVALID, "this is not the member's certificate from the current CA")
        if chain.issuer_of(self.certificate) != chain.generation:
            await self._state.say(FactKind.OBJECT, self._name, certificate)
