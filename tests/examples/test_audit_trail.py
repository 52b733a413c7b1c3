"""The commands of docs/audit/trail.md run as printed."""

import re

import pytest

from keycluster import SyncKeyClient
from tests.support.examples.pages import ROOT, beside_region, run_commands
from tests.support.region.dev_region import dev_region
from tests.support.trail.barrier import wait_for_trail
from tests.support.waiting import wait_for

PAGE = (ROOT / "docs/audit/trail.md").read_text()


@pytest.mark.slow  # It waits for the region's first digest.
def test_the_trail_verifies_against_a_saved_head(tmp_path):
    with dev_region(tmp_path / "region", "--nodes", "1") as region:
        folder = beside_region(region.endpoints_file, tmp_path)
        (folder / "my-region/objects").symlink_to(tmp_path / "region/objects")
        with SyncKeyClient.from_endpoints(region.endpoints_file) as operator:
            operator.create_key()
            wait_for_trail(operator)
            wait_for(lambda: operator.list_audit_heads().heads, seconds_max=150)
        output = run_commands(PAGE, re.findall(r"```sh\n(.*?)```", PAGE, re.DOTALL), folder)
    assert "--head" not in output  # Without a usable head, `audit verify` asks for one.
