"""docs/access/sessions.md runs as printed, on a real region."""

from tests.support.examples.pages import beside_region, run_page
from tests.support.region.callers import Callers
from tests.support.region.dev_region import dev_region


def test_sessions_runs_from_top_to_bottom(tmp_path) -> None:
    with dev_region(tmp_path / "region", "--nodes", "1") as region:
        folder = beside_region(region.endpoints_file, tmp_path)
        run_page("docs/access/sessions.md", folder, programs_in=Callers(region).root.variables)
