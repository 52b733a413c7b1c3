"""docs/access/sessions.md runs as printed, on a real region."""

import re

from tests.support.examples.pages import ROOT, beside_region, run_page
from tests.support.region.callers import Callers
from tests.support.region.dev_region import dev_region


def test_sessions_runs_from_top_to_bottom(tmp_path) -> None:
    with dev_region(tmp_path / "region", "--nodes", "1") as region:
        folder = beside_region(region.endpoints_file, tmp_path)
        printed = run_page("docs/access/sessions.md", folder, programs_in=Callers(region).root.variables)
    [told] = re.findall(r"```text\n(.*?)```", (ROOT / "docs/access/sessions.md").read_text(), re.DOTALL)
    assert told in printed
