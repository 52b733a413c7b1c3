"""Decides which client certificates from retired CAs a member still accepts.

The TLS layer trusts every CA that the cluster has ever had, so this check must precede each request. An attacker with a
retired CA's key could issue new certificates. So a certificate from a retired CA is accepted only if the officer
confirmed it during the CA rotation.
"""

from functools import lru_cache
from typing import Final

from keycluster.cluster.wire.hsm import HsmCode, HsmRefusal
from keycluster.cluster.wire.hsm_applications import CRYPTO_USER
from keycluster.cluster.wire.hsm_facts import OFFICER
from keycluster.node.common.hsm_protocol.ca_chain import VERIFIED_MAX
from keycluster.node.common.identity.pki import public_key_of
from keycluster.node.hsm.state.certificates import ClientCertificate
from keycluster.node.hsm.state.replicated_state import ReplicatedState
from keycluster.node.hsm.tenant import KMIP_CLIENT

MISSED_ROTATION: Final = (
    "this member hasn't learnt of the last rotation, because it can't reach a member that has. The officer must "
    "run `keycluster hsm rotate --resume` or, if no such member is left, `keycluster hsm rotate --for-survivors DIR`"
)
ZEROISED: Final = "this member was removed, and has destroyed its keys"
"""The error message of a removed member that has erased its keys.

Such a member learns of no rotation, so this is how it confirms its removal afterwards.
"""
RETIRED_OFFICER: Final = (
    "a rotation has retired this tenant directory's CA: use the directory that ran it. If it was interrupted, run "
    "`keycluster hsm rotate` again"
)


def check_issuer(certificate: bytes, state: ReplicatedState, *, now_s: int) -> None:
    """Checks that the CA which issued a client's certificate is still acceptable. Raises `HsmRefusal` if not.

    TLS must have verified the certificate already. The current CA is accepted, and an unknown CA is rejected. A retired
    CA is accepted only for clients that the officer confirmed during the CA rotation, and only until any deadline for
    renewing their certificates.
    """
    chain = state.chain
    issuer = chain.issuer_of(certificate)
    if issuer == chain.generation:
        return
    if issuer is None:
        raise HsmRefusal(HsmCode.NOT_READY, ZEROISED if state.materials.is_zeroised else MISSED_ROTATION)
    client, public_key = _parse(certificate)
    if client.name == OFFICER:
        raise HsmRefusal(HsmCode.NOT_ALLOWED, RETIRED_OFFICER)
    if client.name.startswith((KMIP_CLIENT, CRYPTO_USER)):
        if not chain.has_confirmed(certificate) or now_s >= chain.renew_by_s(issuer):
            text = f"certificate {client.serial} is from a retired CA: the officer must issue a new one"
            raise HsmRefusal(HsmCode.NOT_ALLOWED, text)
    elif public_key not in chain.rotations[-1].regions:
        text = "this certificate is from a retired CA: the officer must run `keycluster hsm register`"
        raise HsmRefusal(HsmCode.NOT_ALLOWED, text)


@lru_cache(VERIFIED_MAX)
def _parse(certificate: bytes) -> tuple[ClientCertificate, bytes]:
    try:
        return ClientCertificate.read(certificate), public_key_of(certificate)
    except ValueError:
        raise HsmRefusal(HsmCode.NOT_ALLOWED, "the certificate can't be parsed") from None
