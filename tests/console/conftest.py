"""One region and one console for all tests of a file. Tests that use them are slow: mark them.

They don't outlive the file, because a later test in virtual time patches Trio for all threads, the console's included.
"""

import pytest

from tests.support.console.site import console_site
from tests.support.region.dev_region import dev_region


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with (
        dev_region(tmp_path_factory.mktemp("console") / "region", "--nodes", "1") as region,
        console_site(region) as it,
    ):
        yield it
