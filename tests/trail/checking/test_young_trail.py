"""The trail of a region that was lost before its first digest is still recognised as that region's."""

from datetime import UTC, datetime, timedelta

import pytest

from keycluster.cli.common.trail_files import open_sources
from keycluster.trail.checking.coverage import has_file_near


@pytest.mark.parametrize(("minute", "region", "counts"), [(30, "east", True), (30, "west", False), (36, "east", False)])
def test_only_a_log_file_of_the_lost_region_counts(tmp_path, minute, region, counts):
    folder = tmp_path / f"AWSLogs/123456789012/CloudTrail/{region}/2027/01/01"
    folder.mkdir(parents=True)
    (folder / f"123456789012_CloudTrail_{region}_20270101T18{minute}Z_0123456789abcdef.json.gz").touch()
    restored = datetime(2027, 1, 1, 18, 36, 57, tzinfo=UTC)
    with open_sources([tmp_path]) as sources:
        assert has_file_near(sources, "east", restored - timedelta(seconds=80), until=restored) == counts
