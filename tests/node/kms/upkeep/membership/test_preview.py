"""The preview of a join: only the holder of an unused token gets it, and only from the token's region."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from keycluster.cluster.environment import bucket_variables
from keycluster.node.kms.upkeep.membership.admission import TOKEN_REFUSED
from keycluster.node.kms.upkeep.membership.joining import JoinFailed, join_region, preview_region
from keycluster.node.kms.upkeep.membership.shared_settings import read_shared_settings
from tests.support.node.kms.region_on_disk import HOUR, RegionOnDisk, node_config


@pytest.fixture
def region(tmp_path: Path) -> Iterator[RegionOnDisk]:
    region = RegionOnDisk(tmp_path)
    yield region
    region.close()


async def test_a_preview_leaves_the_token_valid_until_the_join(region: RegionOnDisk, tmp_path: Path) -> None:
    async with region.native_port() as address:
        token = region.issue_token(address=address)
        preview = await preview_region(token, node="n1", environment=region.environment)
        assert (preview.region, preview.az, preview.role, preview.node) == ("us-east-1", "b", "learner", "n1-2")
        assert read_shared_settings(preview.settings).keys() == {"timing", "audit"}
        await join_region(node_config(tmp_path, "n2", az="b", role="learner"), token, environment=region.environment)
        with pytest.raises(JoinFailed, match=TOKEN_REFUSED):
            await preview_region(token, node="n3", environment=region.environment)


async def test_a_preview_needs_a_valid_token_and_its_region(region: RegionOnDisk) -> None:
    async with region.native_port() as address:
        token = region.issue_token(address=address)
        with pytest.raises(JoinFailed, match=TOKEN_REFUSED):
            await preview_region(replace(token, secret=bytes(32)), node="n2", environment=region.environment)
        with pytest.raises(JoinFailed, match="doesn't match the fingerprint"):
            await preview_region(
                replace(token, client_ca_fingerprint=bytes(32)), node="n", environment=region.environment
            )
        region.late_by = 2 * HOUR
        with pytest.raises(JoinFailed, match=TOKEN_REFUSED):
            await preview_region(token, node="n2", environment=region.environment)


def test_a_member_supplies_neither_seals_nor_secrets() -> None:
    sent = '{"seal": {"kind": "command"}, "aws": {"tls": false, "proxies": ["192.0.2.1"]}, "audit": 1}'
    assert read_shared_settings(sent) == {"aws": {"proxies": ["192.0.2.1"]}}
    variables = {"AWS_DEFAULT_REGION": "r", "AWS_SECRET_ACCESS_KEY": "s", "AWS_ENDPOINT_URL": "https://u:p@host"}
    assert bucket_variables(variables) == {"AWS_REGION": "r"}
