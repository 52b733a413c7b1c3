"""`keycluster hsm register`: registers the tenant's HSM cluster with a region, so that an account can use it.

The region generates a key pair with which to authenticate to the cluster. The tenant's CA certifies the public key, and
the region stores the certificate. The command is idempotent, and updates the region's list of the cluster's members.
"""

import argparse

from keycluster.cli.common.connection import with_client
from keycluster.cli.common.hsm_setup import tell_region
from keycluster.cli.common.hsm_tenant import warn, with_officer
from keycluster.cli.common.output import Output
from keycluster.cluster.environment import Environment
from keycluster.node.hsm.tenant import CA_NAME, KnownCluster
from keycluster.officer import Officer
lazy from keycluster import KeyClient


def register(options: argparse.Namespace, output: Output) -> None:
    """Registers the HSM cluster with a region.

    It fetches the list of the HSM cluster's nodes, and then sends the list to the region. Each step runs its own event
    loop.
    """

    async def learn(officer: Officer, _known: KnownCluster, environment: Environment) -> tuple[Officer, Environment]:
        for node, why in (await officer.learn_members()).items():
            warn(f"{node} doesn't respond, but is registered anyway: {why}")
        return officer, environment

    officer, environment = with_officer(options, learn)
    tenant, members = officer.tenant, officer.members

    async def tell(client: KeyClient) -> None:
        await tell_region(client, tenant, members, environment, renew=options.renew, roll_back=options.roll_back)

    with_client(options, tell)
    anchor = options.tenant / CA_NAME
    output.result(
        {
            "ClusterId": tenant.cluster_id,
            "Members": [member.node for member in members],
            "TrustAnchorFile": str(anchor),
        },
        lines=[
            f"{tenant.cluster_id} is registered with {len(members)} members",
            f"its trust anchor certificate is {anchor}",
        ],
    )
