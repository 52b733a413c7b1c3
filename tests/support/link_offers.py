"""Offers of links from regions that don't exist. They have no address, so accepting one causes no traffic."""

from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.schema.multi_region.links import LinkRecord, LinkState
from keycluster.cluster.schema.region.records import RegionRecord
from keycluster.node.common.system.environment import RealEntropy
from keycluster.node.kms.upkeep.links.keys import new_link_keys
from keycluster.node.kms.upkeep.links.offers import fingerprint, write_offer


def made_up_offer(region: str, to_region: str, accounts: tuple[str, ...], *, region_id: str = "a" * 32):
    """Returns the arguments for `accept_region_link` in `to_region`."""
    keyring, own = Keyring(region, {1: bytes(32)}, 1), RegionRecord(region, 0, 1, region_id=region_id)
    keys, sealed = new_link_keys(to_region, keyring, RealEntropy())
    link = LinkRecord(to_region, LinkState.OFFERED, accounts, keys, sealed, 0)
    return {
        "peer_region": region,
        "offer": write_offer(own, link, (), keyring),
        "fingerprint": fingerprint(region, region_id, to_region, keys),
    }
