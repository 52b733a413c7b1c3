"""Request handlers for the rotation of the domain key and the CAs."""

from typing import Final

from keycluster.cluster.schema.region.rotation import RenewAuthorities, RotateDomainKey
from keycluster.cluster.wire import admin
from keycluster.node.kms.serving.framework.operator_context import OperatorCall, OperatorContext, OperatorFunction
from keycluster.node.kms.upkeep.rotation.description import rotation_status


async def rotate_domain_key(
    node: OperatorContext, call: OperatorCall[admin.RotateDomainKeyRequest]
) -> admin.RotateDomainKeyResponse:
    await node.propose(call, RotateDomainKey())
    return admin.RotateDomainKeyResponse()


async def renew_authorities(
    node: OperatorContext, call: OperatorCall[admin.RenewAuthoritiesRequest]
) -> admin.RenewAuthoritiesResponse:
    await node.propose(call, RenewAuthorities(bool(call.request.new_keys)))
    return admin.RenewAuthoritiesResponse()


async def describe_rotation(
    node: OperatorContext, call: OperatorCall[admin.DescribeRotationRequest]
) -> admin.DescribeRotationResponse:
    return await node.read(rotation_status)


OPERATOR_HANDLERS: Final[dict[str, OperatorFunction]] = {
    "RotateDomainKey": rotate_domain_key,
    "RenewAuthorities": renew_authorities,
    "DescribeRotation": describe_rotation,
}
