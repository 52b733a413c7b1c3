"""An HSM cluster of real processes with crypto users, for tests that have no event loop."""

from contextlib import contextmanager

import trio

from keycluster.client.hsm.client import HsmClient, HsmUnavailable
from keycluster.client.hsm.credentials import read_credentials
from keycluster.cluster.wire.hsm import Spread
from keycluster.cluster.wire.hsm_applications import SetCryptoUser, SetUserOption
from keycluster.node.hsm.config import write_hsm_config
from keycluster.node.hsm.token.interface import TokenKind
from tests.support.node.hsm.applications import PASSWORD, application_cluster
from tests.support.processes import start_node
from tests.support.waiting import wait_for


class MemberProcesses:
    def __init__(self, directory, cluster):
        self.directory = directory
        self.cluster = cluster
        """The `ApplicationCluster` that created the members. It still issues credentials and acts as the officer."""
        self.places = range(len(cluster.hsm.configs))
        self.running = {}

    def start(self, place):
        path = self.directory / f"{place}.toml"
        path.write_text(write_hsm_config(self.cluster.hsm.configs[place]))
        self.running[place] = start_node(path, is_hsm=True, log=path.with_suffix(".log"))

    def kill(self, place):
        self.running.pop(place).end()

    def wait_until_serving(self, place):
        credentials = read_credentials(self.cluster.credentials("alice", places=[place]))

        def serves():
            # A new client each time, because a client learns the other members and would fail over.
            with HsmClient(credentials, timeout_s=0) as client:
                client._discover = lambda *_: None
                try:
                    return bool(client.random_bytes(1)) and client.objects() is not None
                except HsmUnavailable:
                    return False

        wait_for(serves)

    def set_user(self, name, password=PASSWORD, *, is_new=True):
        assert trio.run(self.cluster.as_officer, SetCryptoUser(name, password, is_new)) == Spread()

    def set_option(self, name, option, *, is_allowed=True):
        assert trio.run(self.cluster.as_officer, SetUserOption(name, option, is_allowed)) == Spread()


@contextmanager
def member_processes(directory, *, azs=("a", "b"), token_kind=TokenKind.SOFTWARE):
    """Yields running members with the crypto user alice."""

    async def create():
        async with application_cluster(directory, azs=azs, token_kind=token_kind) as cluster:
            await cluster.as_officer(SetCryptoUser("alice", PASSWORD, is_new=True))
            return cluster

    members = MemberProcesses(directory, trio.run(create))
    try:
        for place in members.places:
            members.start(place)
        for place in members.places:
            members.wait_until_serving(place)
        yield members
    finally:
        for place in list(members.running):
            members.kill(place)
