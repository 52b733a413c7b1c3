"""Request handlers for the region's public address."""

from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from keycluster.cluster.schema.region.public_address import DeletePublicAddress, SetPublicAddress, load_public_address
from keycluster.cluster.wire import admin, nodes
from keycluster.cluster.wire.errors import ValidationException
from keycluster.node.kms.serving.framework.node_context import NodeContext
from keycluster.node.kms.serving.framework.operator_context import OperatorCall, OperatorContext, OperatorFunction


def public_address(node: NodeContext) -> nodes.PublicAddress | None:
    """Unless the operator has chosen the address's CAs, they follow from this node's certificate."""
    record = load_public_address(node.view)
    if record is None:
        return None
    return nodes.PublicAddress(
        url=record.url,
        ca_certificates=record.ca_certificates or None,
        uses_system_cas=record.uses_system_cas or (node.has_own_certificate and not record.ca_certificates),
    )


async def set_public_address(
    node: OperatorContext, call: OperatorCall[admin.SetPublicAddressRequest]
) -> admin.SetPublicAddressResponse:
    request = call.request
    url, certificates = request.url.lower().removesuffix("/"), _only_certificates(request.ca_certificates)
    await node.propose(call, SetPublicAddress(url, certificates, bool(request.uses_system_cas)))
    return admin.SetPublicAddressResponse()


def _only_certificates(pem: str | None) -> str:
    """Every client can read the result, so anything else in the file is dropped."""
    if pem is None:
        return ""
    try:
        certificates = x509.load_pem_x509_certificates(pem.encode())
    except ValueError, x509.InvalidVersion:
        raise ValidationException("The CA certificates aren't valid X.509 certificates in PEM") from None
    return "".join(one.public_bytes(Encoding.PEM).decode() for one in certificates)


async def delete_public_address(
    node: OperatorContext, call: OperatorCall[admin.DeletePublicAddressRequest]
) -> admin.DeletePublicAddressResponse:
    await node.propose(call, DeletePublicAddress())
    return admin.DeletePublicAddressResponse()


OPERATOR_HANDLERS: Final[dict[str, OperatorFunction]] = {
    "SetPublicAddress": set_public_address,
    "DeletePublicAddress": delete_public_address,
}
