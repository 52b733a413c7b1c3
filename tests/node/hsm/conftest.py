from tests.support.node.hsm.fixtures import cached_rsa_keys, pytest_runtest_setup, quick_polls  # noqa: F401
