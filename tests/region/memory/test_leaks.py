"""Repeating one path leaves nothing behind in any server, or in the client. `Probes.leaks` has the method."""

from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from keycluster import SyncKeyClient
from tests.support.memory import paths
from tests.support.memory.probed import probed
from tests.support.region import soak_scenarios as soak
from tests.support.region.dev_region import REGION, DevRegion
from tests.support.region.done_work import LINKED
from tests.support.region.mixed_clients import mixed_clients
from tests.support.token_issuer import AUDIENCE, URL, TokenIssuer, key_set

pytestmark = pytest.mark.timeout(900)
TIMES = 10
CHEAP_PASSWORD_HASHES = """
from keycluster.node.hsm import passwords
passwords.ARGON2_MEMORY_KIB, passwords.ARGON2_ITERATIONS, passwords.ARGON2_LANES = 8, 1, 1
"""
WAYS = {
    "native": "native API, kept connection to n1",
    "aws": "AWS API, kept connection to n1",
    "new-native": "native API, new connection to n1",
    "new-aws": "AWS API, new connection to n1",
}


@contextmanager
def leak_finder(directory, *options, plant=""):
    """Starts a region, and yields a function that returns the leaks of a path."""
    region = DevRegion(directory / "region", *options)

    def find(path, way="native"):
        with closing(path(soak.SoakCaller(region, clients.ways[WAYS[way]]))) as repetitions:
            return probes.leaks(repetitions.__next__, TIMES)

    with probed(plant=CHEAP_PASSWORD_HASHES + plant) as probes:
        try:
            with SyncKeyClient.from_endpoints(region.start().endpoints_file, timeout=60) as client:
                client.register_issuer(url=URL, audiences=[AUDIENCE], keys=key_set(TokenIssuer()))
            with mixed_clients(region) as clients:
                yield find
        finally:
            region.stop()


def nightly(path, way="native"):
    return pytest.param(path, way, marks=pytest.mark.nightly)


class TestOneNodeWithHsms:
    @pytest.fixture(scope="class")
    @staticmethod
    def leaks_of(tmp_path_factory):
        with leak_finder(tmp_path_factory.mktemp("leaks"), "--nodes", "1", "--hsm", "2", "--tls") as find:
            yield find

    @pytest.mark.parametrize(
        ("path", "way"),
        [
            (paths.encryption, "native"),
            (paths.encryption, "aws"),
            (paths.key_store_encryption, "native"),
            (paths.node_timeouts, "native"),
            nightly(soak.refusals),
            nightly(soak.sessions),
            nightly(paths.one_call, "new-native"),
            nightly(paths.one_call, "new-aws"),
            nightly(soak.refusals, "aws"),
            nightly(soak.sessions, "aws"),
            nightly(soak.cryptography),
            nightly(soak.reads),
            nightly(soak.users),
            nightly(soak.imported_material),
            nightly(paths.grants),
            nightly(paths.hsm_timeouts),
            nightly(paths.key_store_reconnections),
            nightly(paths.abandoned_connections),
            nightly(paths.client_reconnections),
            nightly(paths.envelopes),
            nightly(paths.trio_clients),
            nightly(paths.monitoring),
            nightly(paths.console_pages),
            nightly(paths.console_logins),
            nightly(paths.kubernetes_plugin),
        ],
    )
    def test_a_path_leaves_nothing_behind(self, leaks_of, path, way):
        assert leaks_of(path, way) == {}


@pytest.mark.nightly
def test_followers_and_further_request_servers_keep_nothing(tmp_path):
    with leak_finder(tmp_path, "--nodes", "3", "--processes", "2") as leaks_of:
        assert leaks_of(soak.sessions, "new-aws") == {}
        assert leaks_of(paths.grants) == {}


@pytest.mark.nightly
def test_linked_regions_keep_nothing(tmp_path):
    with leak_finder(tmp_path, "--nodes", "1", "--regions", f"{REGION},{LINKED}") as leaks_of:
        # With one key, because each new key rightly takes a place in the cache of rows.
        assert leaks_of(lambda caller: soak.multi_region_keys(caller, rounds_per_key=1_000_000)) == {}


PLANTED = """
import ctypes, itertools
from keycluster.cluster.wire.frames import FrameSplitter
from keycluster.node.common.hsm_protocol.link_client import HsmLink

def after(owner, name, leak):
    method = getattr(owner, name)
    setattr(owner, name, lambda self, *rest: (method(self, *rest), leak(self))[0])

if "hsm" in sys.orig_argv:
    kept = []
    after(FrameSplitter, "feed", lambda _: kept.append(bytes(8)))
else:
    malloc = ctypes.CDLL(None).malloc
    after(HsmLink, "__init__", lambda link: setattr(link, "_numbers", itertools.cycle(range(1, 2**32))))
    after(HsmLink, "_take", lambda _: malloc(4_096))
"""


@pytest.mark.nightly
def test_planted_leaks_are_found(tmp_path):
    """An iterator that keeps its values, memory that C code doesn't free, and a growing list in the HSM nodes."""
    with leak_finder(tmp_path, "--nodes", "1", "--hsm", "2", plant=PLANTED) as leaks_of:
        leaks = leaks_of(paths.key_store_encryption)
    places = {(process.partition(".")[0], Path(line).name.partition(":")[0]) for process, line in leaks}
    assert places == {("dev", "link_client.py"), ("dev", "malloc"), ("hsm", "<string>")}
