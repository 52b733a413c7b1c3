"""Chromium, and a console in front of a region with one node. Override `site` for another region."""

import os

import pytest
from playwright.sync_api import expect, sync_playwright

from tests.support.console.chromium import ARGUMENTS, WAIT_MS_MAX, Tab
from tests.support.console.site import console_site
from tests.support.programs import program
from tests.support.region.dev_region import dev_region

expect.set_options(timeout=WAIT_MS_MAX)


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with (
        dev_region(tmp_path_factory.mktemp("console") / "region", "--nodes", "1") as region,
        console_site(region) as it,
    ):
        yield it


@pytest.fixture(scope="module")
def chromium(tmp_path_factory):
    environment = {"HOME": str(tmp_path_factory.mktemp("home")), "PATH": os.environ["PATH"]}
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=program("chromium"), args=ARGUMENTS, env=environment)
        yield browser
        browser.close()


@pytest.fixture
def tab(chromium, site):
    tab = Tab(chromium, site.url)
    yield tab
    tab.context.close()
    assert not tab.problems
