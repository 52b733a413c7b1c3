"""`keycluster hsm register`: tells a region of the tenant's HSM cluster, so that an account can use it for keys.

The region makes a key pair for the cluster, the tenant's CA certifies it, and the region gets the certificate. Calling
it again is harmless, and tells the region who the members are now.
"""

import argparse
from typing import TYPE_CHECKING

from keycluster.cli.common.connection import with_client
from keycluster.cli.common.hsm_setup import tell_region
from keycluster.cli.common.hsm_tenant import warn, with_officer
from keycluster.cli.common.output import Output
from keycluster.cluster.environment import Environment
from keycluster.node.hsm.officer import Officer
from keycluster.node.hsm.tenant import CA_NAME, KnownCluster

if TYPE_CHECKING:
    from keycluster import KeyClient


def register(options: argparse.Namespace, output: Output) -> None:
    """The officer's part comes first, because each half has an event loop of its own."""

    async def learn(officer: Officer, _known: KnownCluster, environment: Environment) -> tuple[Officer, Environment]:
        for node, why in (await officer.learn_members()).items():
            warn(f"{node} doesn't respond, and is registered all the same: {why}")
        return officer, environment

    officer, environment = with_officer(options, learn)
    tenant, members = officer.tenant, officer.members

    async def tell(client: "KeyClient") -> None:
        await tell_region(client, tenant, members, environment, renew=getattr(options, "renew", False))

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
