"""The certificates with which a node starts."""

from pathlib import Path

from keycluster.cluster.types import SECOND, WallTime
from keycluster.node.common.identity.pki import check_issued, public_key_of
from keycluster.node.common.seals.sealing import NodeSecrets
from keycluster.node.kms.config import node_hosts
from keycluster.node.kms.upkeep.identity.certificates import certified_for
from tests.support.node.kms.region_on_disk import RegionOnDisk

YEAR = 365 * 24 * 3600 * SECOND


def test_node_that_starts_after_years_renews_its_certificates(tmp_path: Path) -> None:
    """Both run out ten years after they were issued. Its keys stay, by which peers know it."""
    region = RegionOnDisk(tmp_path)

    def started_after(years: int) -> NodeSecrets:
        now = WallTime(region.environment.clock.wall() + years * YEAR)
        hosts = node_hosts(region.config)
        return certified_for(*hosts, region.secrets, view=region.view, entropy=region.environment.entropy, now=now)

    try:
        old, new = started_after(4), started_after(6)
        later = WallTime(region.environment.clock.wall() + 15 * YEAR)
    finally:
        region.close()
    assert old is region.secrets
    for before, after, ca in (
        (old.peer_certificate, new.peer_certificate, new.peer_ca),
        (old.native_certificate, new.native_certificate, new.client_ca),
    ):
        assert public_key_of(after) == public_key_of(before)
        check_issued(after, authority_certificate=ca, now=later)
