"""The nodes that tests start have long leases and election timeouts, however they are configured."""

from keycluster.cluster.types import MILLISECOND
from keycluster.node.kms.config import TimingConfig, load_config
from tests.support.full import FULL
from tests.support.region.dev_region import dev_region

EXPECTED = TimingConfig() if FULL else TimingConfig(lease_ns=5_000 * MILLISECOND, election_ns=1_900 * MILLISECOND)


def test_the_nodes_of_dev_and_those_that_join_them(tmp_path):
    with dev_region(tmp_path / "region", "--nodes", "1") as region:
        joined = region.admit_node("new", "b")  # The running node refuses another timing than its own.
        assert joined.returncode == 0, joined.stderr
        assert [load_config(path).timing for path in region.folder.glob("*/*/node.toml")] == [EXPECTED] * 2


def test_the_nodes_that_are_installed_step_by_step(hosts):
    hosts.configure("n1", az="a")
    assert load_config(hosts.folder / "n1/node.toml").timing == EXPECTED
