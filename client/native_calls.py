"""Lets credential providers call operations that aren't part of STS."""

from keycluster.client.calls import ServiceCalls
from keycluster.client.operations import Operations


class NativeCalls(ServiceCalls, Operations):
    """All operations, sent like those of the `StsOperations` that it is given."""
