"""Reads a new session's name, policies and tags from an STS request and from its identity token."""

from keycluster.cluster.wire import sts
from keycluster.cluster.wire.errors import MalformedPolicyDocumentException, NoSuchEntityException, ValidationException
from keycluster.node.operations.handlers.aws_policy_names import check_known


def policy_arns_of(descriptors: tuple[sts.PolicyDescriptorType, ...] | None) -> tuple[str, ...]:
    """Returns the ARNs. Raises KmsError for an unknown AWS managed policy, or an entry without an ARN."""
    arns = tuple(descriptor.arn or "" for descriptor in descriptors or ())
    if not all(arns):
        raise ValidationException("Every entry of PolicyArns must have an arn")
    try:
        for arn in arns:
            check_known(arn)
    except NoSuchEntityException as unknown:
        raise MalformedPolicyDocumentException(unknown.message) from None
    return arns
