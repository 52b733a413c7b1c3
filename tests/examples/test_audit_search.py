"""docs/audit/search.md prints what it shows, on a real region."""

import shlex

from tests.support.examples.transcripts import follow_guide
from tests.support.region.dev_region import dev_region
from tests.support.region.used_key import used_key


def test_the_guide_finds_who_used_a_key(tmp_path):
    with dev_region(tmp_path / "region", "--nodes", "1") as region:
        used_key(region)

        def run(command, _place):
            done = region.command(*shlex.split(command)[1:], "--endpoints", str(region.endpoints_file))
            return done.stdout + done.stderr

        follow_guide("audit/search.md", run)
