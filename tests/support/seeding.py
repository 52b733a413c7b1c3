"""A pytest plugin that gives each test the same examples in every run, unless `--fresh-seeds` is given.

Servers in real processes still take their keys and timeouts from the system's randomness.
"""

import os
import random

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.getgroup("keycluster").addoption(
        "--fresh-seeds", action="store_true", help="let Hypothesis try new examples"
    )


def pytest_configure(config: pytest.Config) -> None:
    is_seeded = not config.option.fresh_seeds
    settings.register_profile(
        "keycluster",
        derandomize=is_seeded,
        print_blob=not is_seeded,
        # By default Hypothesis fails an example that takes 200 ms, as under load. pytest's timeout catches hangs.
        deadline=None,
        suppress_health_check=[HealthCheck.too_slow],
    )
    settings.load_profile("keycluster")
    if is_seeded:
        _ignore_constants_in_the_source()
        _seed_string_hashes_of_workers(config)


def _ignore_constants_in_the_source() -> None:
    """Keeps Hypothesis from mixing the constants of all imported modules into its examples.

    The examples would depend on the tests that a worker happened to run before, and a failure in CI wouldn't repeat
    with that test alone. Hypothesis has no setting for this.
    """
    no_constants = providers.Constants()
    pytest.MonkeyPatch().setattr(providers, "_get_local_constants", lambda: no_constants)


def _seed_string_hashes_of_workers(config: pytest.Config) -> None:
    """Gives sets the same order in every run, since some generators draw from them.

    The processes that tests start don't inherit the seed. Nodes with equal seeds would agree even if `apply` depended
    on the order of a set.
    """
    if hasattr(config, "workerinput"):
        os.environ.pop("PYTHONHASHSEED", None)
    elif config.getoption("numprocesses", None):
        os.environ.setdefault("PYTHONHASHSEED", "0")


@pytest.fixture(autouse=True)
def _seeded_random(request: pytest.FixtureRequest) -> None:
    random.seed(None if request.config.option.fresh_seeds else request.node.nodeid)
