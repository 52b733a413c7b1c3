"""Reads a new session's name, policies and tags from an STS request and from its identity token."""

from keycluster.cluster.wire import sts
from keycluster.cluster.wire.errors import ValidationException


def policy_arns_of(descriptors: tuple[sts.PolicyDescriptorType, ...] | None) -> tuple[str, ...]:
    """Raises ValidationException for an entry without an ARN. Ignoring it would leave the session unlimited."""
    arns = tuple(descriptor.arn or "" for descriptor in descriptors or ())
    if not all(arns):
        raise ValidationException("Every entry of PolicyArns must have an arn")
    return arns
