"""axe-core, the width of 400 px and hostile strings in Chromium, on every page that links lead to."""

import re

import pytest

from tests.support.console.crawler import crawl, fill_account, route_of
from tests.support.console.site import console_site
from tests.support.region.dev_region import dev_region


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("console") / "region"
    with dev_region(folder, "--nodes", "1", "--hsm", "2") as region, console_site(region) as it:
        yield it


@pytest.mark.timeout(900)
def test_every_page_is_accessible_and_runs_no_injected_script(site, tab):
    fill_account(site, site.operator)
    pages = {}
    for view in crawl(site.log_in(site.operator.root), write=False):
        if view.response.text.startswith("<!doctype"):
            pages.setdefault(route_of("GET", view.path) if view.status == 200 else None, str(view.response.url))
    tab.log_in(site.operator.root)
    failures = []
    for route, url in pages.items():
        tab.page.goto(url)
        try:
            tab.check("page" + re.sub(r"\W+", "-", route[1] if route else "/error").rstrip("-"))
        except AssertionError as failure:
            failures.append(str(failure))
    assert not failures, "\n".join(failures)
    print(f"{len(pages)} pages")
