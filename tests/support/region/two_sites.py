"""Two separately founded and linked regions of real processes, each with its own CA and access keys."""

import json
import shutil
from contextlib import contextmanager
from dataclasses import replace

import trio

from keycluster import KeyClient, SyncKeyClient, read_endpoints
from keycluster.cli.dev.links import link_regions
from keycluster.client.credentials import Credentials
from tests.support.region.dev_region import dev_region
from tests.support.waiting import wait_for

EAST, WEST = "us-east-1", "eu-west-1"
ACCOUNT = "123456789012"


class LinkedSite:
    def __init__(self, dev, admin):
        self.dev, self.admin = dev, admin
        self.file = dev.endpoints_file
        self.endpoints = read_endpoints(self.file)
        self.name = self.endpoints.region

    def user(self, name, *actions):
        """Creates a user with these KMS permissions on all keys. Returns its endpoints, also saved in `file_of`."""
        self.admin.iam.create_user(user_name=name)
        self.allow(name, *actions)
        key = self.admin.iam.create_access_key(user_name=name).access_key
        secrets = {"access_key_id": key.access_key_id, "secret_access_key": key.secret_access_key}
        self.file_of(name).write_text(json.dumps(self.dev.read() | secrets))
        return replace(self.endpoints, credentials=Credentials(**secrets))

    def file_of(self, user):
        return self.file.with_name(f"{user}.{self.name}.json")

    def allow(self, user, *actions, **more):
        statement = {"Effect": "Allow", "Action": [f"kms:{action}" for action in actions], "Resource": "*", **more}
        document = json.dumps({"Version": "2012-10-17", "Statement": [statement]})
        self.admin.iam.put_user_policy(user_name=user, policy_name="use", policy_document=document)

    @contextmanager
    def outage(self):
        """Kills a majority of the nodes, and restarts them afterwards."""
        nodes = self.dev.nodes(self.name)
        majority = nodes[: len(nodes) // 2 + 1]
        for node in majority:
            self.dev.kill_node(node.id, self.name)
        try:
            yield
        finally:
            for node in majority:
                self.dev.restart_node(node.id, self.name)
            self.admin.list_keys()

    def destroy(self):
        """Kills all nodes and deletes their disks."""
        for node in self.dev.nodes(self.name):
            self.dev.kill_node(node.id, self.name)
        self.dev.stop()
        for node in self.dev.nodes(self.name):
            shutil.rmtree(self.dev.node_folder(node.id, self.name))


def replicated_key(east, west, alias=None, **kind):
    """Creates a primary in `east` and a replica in `west`, with an alias in both. Returns the primary's ARN."""
    key = east.admin.create_key(multi_region=True, **kind).key_metadata
    east.admin.replicate_key(key_id=key.arn, replica_region=west.name)
    wait_for(lambda: key.key_id in {one.key_id for one in west.admin.list_keys().keys})
    wait_for(lambda: west.admin.describe_key(key_id=key.key_id).key_metadata.enabled)
    for site in (east, west) if alias else ():
        site.admin.create_alias(alias_name=alias, target_key_id=key.key_id)
    return key.arn


@contextmanager
def two_sites(directory, *, east_nodes=1):
    with (
        dev_region(directory / "east", "--tls", "--regions", EAST, "--nodes", str(east_nodes)) as first,
        dev_region(directory / "west", "--tls", "--regions", WEST, "--nodes", "1") as second,
        SyncKeyClient.from_endpoints(first.endpoints_file, timeout=60) as first_admin,
        SyncKeyClient.from_endpoints(second.endpoints_file, timeout=60) as second_admin,
    ):
        east, west = LinkedSite(first, first_admin), LinkedSite(second, second_admin)
        assert east.endpoints.credentials != west.endpoints.credentials
        clients = {site.name: KeyClient(site.endpoints, timeout=60) for site in (east, west)}
        trio.run(lambda: link_regions(clients, new=clients, account=ACCOUNT))
        yield east, west
