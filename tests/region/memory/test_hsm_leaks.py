"""Applications' repeated calls leave nothing behind in HSM nodes, `HsmClient` or the PKCS #11 library.

No path deletes keys: each deletion leaves a tombstone for good (docs/reference/limits.md, "HSMs").
"""

from contextlib import closing
from dataclasses import replace
from itertools import count

import pytest

from keycluster.client.hsm.client import HsmClient
from keycluster.client.hsm.credentials import read_credentials
from keycluster.cluster.wire.hsm import HsmRefusal
from keycluster.cluster.wire.hsm_applications import Attributes
from keycluster.cluster.wire.hsm_mechanisms import KeyType, Usage
from keycluster.node.common.settings.listeners import ListenerConfig
from tests.support.client.pkcs11_application import application
from tests.support.memory.probed import probed
from tests.support.node.hsm.applications import PASSWORD, check_signs
from tests.support.node.hsm.kmip import pykmip_client
from tests.support.node.hsm.kmip.kmip_cluster import KmipCluster
from tests.support.node.hsm.member_processes import member_processes
from tests.support.ports import free_port

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]
TIMES = 10


@pytest.fixture(scope="module")
def probes():
    with probed() as running:
        yield running


@pytest.fixture(scope="module")
def members(probes, tmp_path_factory):
    with member_processes(tmp_path_factory.mktemp("members")) as running:
        address, configs = f"127.0.0.1:{free_port()}", running.cluster.hsm.configs
        configs[0] = replace(configs[0], kmip=ListenerConfig(address, address, tls=True, connections_max=16))
        running.kill(0)
        running.start(0)
        running.wait_until_serving(0)
        yield running


def signatures_and_refusals(members):
    with HsmClient(read_credentials(members.cluster.credentials("alice"))) as client:
        client.log_in("alice", PASSWORD)
        key, deleted = (client.generate_key(KeyType.P256, Usage.SIGN, Attributes(label)) for label in "ab")
        client.delete(deleted.name)
        while True:
            check_signs(client, key)
            client.objects()
            with pytest.raises(HsmRefusal):
                check_signs(client, deleted)
            yield


def renames(members):
    with HsmClient(read_credentials(members.cluster.credentials("alice"))) as client:
        client.log_in("alice", PASSWORD)
        key = client.generate_key(KeyType.P256, Usage.SIGN, Attributes("first"))
        for number in count():
            client.set_attributes(key.name, Attributes(f"label-{number}"))
            yield


def logins(members):
    credentials = read_credentials(members.cluster.credentials("alice"))
    while True:
        with HsmClient(credentials) as client:
            client.log_in("alice", PASSWORD)
            client.random_bytes(1)
        yield


def pkcs11_sessions(members):
    with application(members.cluster.credentials("alice")) as library:
        _, key = library.generate_pair(library.log_in())
        while True:
            session = library.open_session(0, 6)
            assert key in library.find(session, {})
            library.signature(session, key)
            library.close_session(session)
            yield


def kmip_reads(members):
    cluster = KmipCluster(members.cluster.hsm, members.directory)
    files, port = cluster.certify("kmip/database"), cluster.port(0)
    uid = pykmip_client.create(files, port)
    with pykmip_client.client(files, port) as kept:
        while True:
            kept.get(uid)
            assert pykmip_client.get(files, port, "missing") == "ITEM_NOT_FOUND"
            yield


@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # PyKMIP warns at each connection, and pytest keeps that.
@pytest.mark.parametrize("path", [signatures_and_refusals, renames, logins, pkcs11_sessions, kmip_reads])
def test_a_path_leaves_nothing_behind(probes, members, path):
    with closing(path(members)) as repetitions:
        assert probes.leaks(repetitions.__next__, TIMES) == {}
