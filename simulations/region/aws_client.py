"""An AWS SDK-like client on the simulated network. It uses the AWS API's port without TLS, as simulated nodes serve
it."""

import random
from collections.abc import Callable, Mapping

from keycluster.client.credentials import Credentials
from keycluster.simulations.region.environment.network import HostNetwork
from keycluster.simulations.workload.aws_api_client import AwsApiClient


def sim_aws_client(
    network: HostNetwork,
    addresses: Mapping[str, str],
    credentials: Credentials,
    *,
    region: str,
    wall: Callable[[], int],
    rng: random.Random,
    sends_ids: bool = True,
) -> AwsApiClient:
    """Creates a client on the calling machine's `network` and `wall` clock. The caller must close it."""
    return AwsApiClient(
        network.dial_plain, addresses, credentials, region=region, wall=wall, rng=rng, sends_ids=sends_ids
    )
