"""The site is installed once for each test process. Each test gets a running copy of it."""

import os
import shutil

import pytest

from tests.support.site.host import debian_system
from tests.support.site.packages import build_packages
from tests.support.site.page import PAGES
from tests.support.site.site import Site

KEYS = 200


@pytest.fixture(scope="session")
def packages(tmp_path_factory):
    if os.geteuid() != 0:
        pytest.skip("namespaces need root")
    return build_packages(tmp_path_factory.mktemp("packages"))


@pytest.fixture(scope="session")
def installed(tmp_path_factory, pytestconfig, packages):
    directory = tmp_path_factory.mktemp("site")
    # On a slow disk this takes minutes, which in a teardown would count against the timeout of whichever test is last.
    pytestconfig.add_cleanup(lambda: shutil.rmtree(directory))
    site = Site(directory)
    try:
        site.prepare(debian_system(directory / "debian"), packages.debian)
        assert f"These {site.install()} commands" in PAGES["install"]
        site.make_keys(KEYS)
        site.switch_off()
        yield site
    finally:
        site.switch_off()


@pytest.fixture
def site(installed, tmp_path):
    with installed.running_copy(tmp_path / "site") as copy:
        yield copy
