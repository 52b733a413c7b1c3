"""The operator's commands on multi-Region keys, and their audit records, with real processes."""

import json
from contextlib import ExitStack, suppress
from dataclasses import replace
from uuid import UUID

import pytest

from keycluster import SyncKeyClient, Tag, errors
from keycluster.client.endpoints import read_endpoints
from keycluster.node.kms.serving.api.aws import request_id_of
from tests.support.region.cli_shell import CommandLine
from tests.support.region.dev_region import dev_region
from tests.support.region.hosts import Hosts
from tests.support.trail.checking.small_trail import records_in
from tests.support.waiting import wait_for

HOME, OTHER = "on-prem-1", "frankfurt"


class Pair:
    """Two linked regions, with a client and a command line for each."""

    def __init__(self, dev, other, shell, stack):
        self.dev, self.other, self.shell = dev, other, shell
        self.home, self.away = (
            stack.enter_context(SyncKeyClient(read_endpoints(dev.endpoints_file, name))) for name in (HOME, other)
        )

    def run(self, line, region=HOME):
        """Returns standard output and standard error."""
        status, printed, said = self.shell.run(f"{line} --region {region}")
        assert status == 0, said
        return printed, said

    def recorded(self, client, region, operation):
        client.deliver_audit_records()
        files = self.dev.folder.rglob(f"CloudTrail/{region}/**/*.json.gz")
        return {one.get("requestID") for file in files for one in records_in(file) if one["eventName"] == operation}

    def create_key(self):
        return self.home.create_key(multi_region=True).key_metadata.key_id

    def replicated_key(self):
        key = self.create_key()
        self.run(f"key replicate {key} {self.other}")
        wait_for(lambda: state(self.away, key) == "Enabled")
        return key


def state(client, key):
    with suppress(errors.NotFoundException):
        return client.describe_key(key_id=key).key_metadata.key_state


def replicas(client, key):
    return [one.region for one in client.describe_key(key_id=key).key_metadata.multi_region_configuration.replica_keys]


@pytest.fixture
def pair(tmp_path, capfd, monkeypatch):
    with ExitStack() as stack:
        dev = stack.enter_context(dev_region(tmp_path / "dev", "--regions", f"{HOME},{OTHER}", "--nodes", "1"))
        yield Pair(dev, OTHER, CommandLine(dev, tmp_path, capfd, monkeypatch), stack)


def test_commands_name_their_keys_first_and_a_dry_run_changes_nothing(pair):
    other, kept, doomed, alone = pair.other, pair.replicated_key(), pair.replicated_key(), pair.create_key()
    pair.home.schedule_key_deletion(key_id=doomed)
    for line, region in (
        (f"region link remove {other}", HOME),
        (f"key drop-replica {other} --all", HOME),
        (f"key promote --all-from {HOME}", other),
    ):
        preview = json.loads(pair.run(f"{line} --dry-run --json", region)[0])
        assert {key["KeyId"] for key in preview["Keys"]} == {kept, doomed}
    assert f"region {HOME} is reachable" in pair.run(f"key promote {kept} --dry-run", other)[0]
    assert replicas(pair.home, kept) == replicas(pair.away, kept) == [other]
    listed, _ = pair.run(f"key related {other}")
    assert (kept in listed, alone in listed) == (True, False)

    printed, said = pair.run(f"key drop-replica {other} --key {doomed}")
    assert printed == f"{pair.home.describe_key(key_id=doomed).key_metadata.arn} has no replica in {other}\n"
    assert ("starts the waiting period" in said, doomed in said, kept in said) == (True, True, False)
    assert state(pair.home, doomed) == "PendingDeletion"

    assert kept in pair.run(f"region link remove {other}")[1]
    wait_for(lambda: not pair.away.list_region_links().links[0].connected)
    printed, said = pair.run(f"key promote {kept}", other)
    assert (f"{kept} is the primary" in printed, kept in said, "warning" in said) == (True, True, False)


def test_a_dropped_region_lists_the_problem_until_all_its_keys_are_readmitted(pair):
    dropped, kept = pair.replicated_key(), pair.replicated_key()
    pair.run(f"key drop-replica {OTHER} --key {dropped}")
    wait_for(lambda: f"readmit-replica {OTHER}" in pair.run(f"key related {HOME} --problems", OTHER)[0])
    [link] = pair.home.list_region_links().links
    with pytest.raises(errors.ConflictException, match=link.peer_region_id):
        pair.home.readmit_replica(key_id=dropped, replica_region=OTHER, region_id="0" * 32)
    printed, said = pair.run(f"key readmit-replica {OTHER} --all --region-id {link.peer_region_id}")
    assert f"region id {link.peer_region_id}" in said
    assert (dropped in printed, kept in printed, "although it was dropped" in said) == (True, False, True)
    wait_for(lambda: dropped not in pair.run(f"key related {HOME} --problems", OTHER)[0])


def test_all_keys_are_replicated_and_moved_and_a_single_copy_is_named_until_it_is_accepted(pair):
    first, second, disabled = pair.replicated_key(), pair.create_key(), pair.create_key()
    pair.home.create_key()
    pair.home.disable_key(key_id=disabled)
    preview = json.loads(pair.run(f"key replicate {OTHER} --all --dry-run --json")[0])
    assert ([key["KeyId"] for key in preview["Keys"]], replicas(pair.home, second)) == ([second], [])
    printed, said = pair.run(f"key replicate --all {OTHER}")
    assert (second in printed, first in printed, f"{disabled} is skipped" in said) == (True, False, True)
    wait_for(lambda: state(pair.away, second) == "Enabled")
    assert pair.run(f"key set-primary {OTHER} --all")[0].count(f"moves to {OTHER}") == 2
    wait_for(lambda: all(replicas(pair.away, key) == [HOME] for key in (first, second)))
    wait_for(lambda: all(state(one, key) == "Enabled" for one in (pair.home, pair.away) for key in (first, second)))

    pair.run(f"key drop-replica {HOME} --all", OTHER)
    assert pair.run(f"key related {HOME} --problems", OTHER)[0].count("lost its second copy") == 2
    wait_for(lambda: "lost its second copy" in pair.shell.run(f"doctor --region {OTHER}")[1])
    pair.run(f"key replicate {first} --json {HOME}", OTHER)
    printed, _ = pair.run(f"key accept-single-copy {HOME} --all", OTHER)
    assert (first in printed, second in printed, replicas(pair.away, first)) == (False, True, [HOME])
    assert "mrk-" not in pair.run(f"key related {HOME} --problems", OTHER)[0]
    for words in (first, f"{first} {OTHER} --all", f"{first} {OTHER} --dry-run"):
        with pytest.raises(SystemExit, match="2"):
            pair.shell.run(f"key replicate {words}")


def key_policy(account, **denial):
    allow = {"Effect": "Allow", "Principal": {"AWS": account}, "Action": "kms:*", "Resource": "*"}
    return json.dumps({"Version": "2012-10-17", "Statement": [allow, allow | {"Effect": "Deny"} | denial]})


def test_a_replica_gets_its_primarys_policy_and_tags_or_is_refused(pair, tmp_path):
    plain = pair.create_key()
    account = pair.home.describe_key(key_id=plain).key_metadata.aws_account_id
    pair.home.replicate_key(key_id=plain, replica_region=OTHER, policy=pair.home.get_key_policy(key_id=plain).policy)

    def create(**denial):
        tags = Tag(tag_key="class", tag_value="secret"), Tag(tag_key="site", tag_value="home")
        policy = key_policy(account, **{"Action": "kms:Decrypt"} | denial)
        return pair.home.create_key(multi_region=True, policy=policy, tags=tags).key_metadata.key_id

    def settings(client, key):
        wait_for(lambda: state(client, key) == "Enabled")
        tags = {tag.tag_key: tag.tag_value for tag in client.list_resource_tags(key_id=key).tags}
        return client.get_key_policy(key_id=key).policy, tags

    one, other = create(), create(Action="kms:Encrypt")
    refused = {
        create(Action="kms:GetKeyPolicy"): "--policy",
        create(Action="kms:ListResourceTags"): "--no-copy-tags",
        create(Resource=f"arn:aws:kms:{HOME}:{account}:key/*"): "--policy",
    }
    pair.run(f"key replicate {one} {OTHER} --tag site=away")
    assert settings(pair.away, one) == (settings(pair.home, one)[0], {"class": "secret", "site": "away"})
    preview = json.loads(pair.run(f"key replicate {OTHER} --all --dry-run --json")[0])
    assert {key["KeyId"] for key in preview["Keys"] if key["Effect"].startswith("will fail")} == refused.keys()
    status, printed, _ = pair.shell.run(f"key replicate {OTHER} --all --json --region {HOME}")
    assert (status, json.loads(printed)["Failures"].keys()) == (1, refused.keys())
    assert settings(pair.away, other) == settings(pair.home, other)

    (tmp_path / "policy.json").write_text(given := key_policy(account, Action="kms:Sign"))
    for key, way_out in refused.items():
        status, _, said = pair.shell.run(f"key replicate {key} {OTHER} --region {HOME}")
        assert (status, way_out in said, replicas(pair.home, key)) == (1, True, [])
        pair.run(f"key replicate {key} {OTHER} --policy {tmp_path / 'policy.json'} --no-copy-tags")
        assert settings(pair.away, key) == (given, {})


def restore_home(tmp_path, request):
    hosts = Hosts(tmp_path)
    request.addfinalizer(hosts.end)
    hosts.configure("new", az="room-a", processes=1)
    options = (*hosts.config("new"), f"--endpoints={hosts.endpoints}", "--shares-file=shares/share-1.txt")
    hosts.run("region", "restore", "region.backup", *options)
    hosts.start("new")
    hosts.until_serves("new", "voter")
    return hosts


@pytest.mark.nightly
def test_a_restored_region_gets_clients_back_once_confirmed_and_can_drop_forgotten_replicas(pair, tmp_path, request):
    key = pair.create_key()
    pair.run("recovery-key create --shares 1/1 --shares-to shares")
    pair.run("backup create region.backup")
    pair.run(f"key replicate {key} {OTHER}")
    wait_for(lambda: state(pair.away, key) == "Enabled")
    hosts = restore_home(tmp_path, request)
    old, away = (read_endpoints(pair.dev.endpoints_file, name) for name in (HOME, OTHER))
    home = replace(read_endpoints(hosts.endpoints), credentials=old.credentials)
    with SyncKeyClient(home, failover_regions=[away]) as client:
        assert OTHER in client.encrypt(key_id=key, plaintext=b"x").key_id
        with SyncKeyClient(read_endpoints(hosts.endpoints)) as operator:
            operator.confirm_restore(revocations_repeated=True)
            hosts.run("key", "drop-replica", OTHER, "--all")
            assert OTHER in client.encrypt(key_id=key, plaintext=b"x").key_id  # The regions haven't compared keys.
            operator.confirm_region_link(peer_region=OTHER)
            wait_for(lambda: HOME in client.encrypt(key_id=key, plaintext=b"x").key_id)
    wait_for(lambda: replicas(pair.away, key) == [])


def replayed_home(pair, tmp_path, request):
    """Stops the regions, restores `HOME` with a replay of its trail, and returns a client."""
    pair.dev.stop()
    hosts = restore_home(tmp_path, request)
    (trail,) = {path.parents[3] for path in pair.dev.folder.rglob(f"AWSLogs/*/CloudTrail/{HOME}")}
    hosts.run("region", "confirm-restore", f"--trail={trail}", "--accept-unsigned", "--replay", "--yes")
    return SyncKeyClient(read_endpoints(hosts.endpoints))


@pytest.mark.nightly
@pytest.mark.timeout(400)
def test_a_replay_repeats_a_drop_that_the_region_learnt_from_the_primary(tmp_path, capfd, monkeypatch, request):
    with ExitStack() as stack:
        dev = stack.enter_context(dev_region(tmp_path / "dev", "--regions", f"{HOME},{OTHER},stolen", "--nodes", "1"))
        pair = Pair(dev, OTHER, CommandLine(dev, tmp_path, capfd, monkeypatch), stack)
        key = pair.away.create_key(multi_region=True).key_metadata.key_id
        for region in ("stolen", HOME):
            pair.away.replicate_key(key_id=key, replica_region=region)
        wait_for(lambda: state(pair.home, key) == "Enabled")
        pair.run("recovery-key create --shares 1/1 --shares-to shares")
        pair.run("backup create region.backup")
        pair.away.drop_replica(key_id=key, replica_region="stolen")
        wait_for(lambda: pair.recorded(pair.home, HOME, "DropReplica"))
        with replayed_home(pair, tmp_path, request) as restored:
            assert replicas(restored, key) == [HOME]


@pytest.mark.nightly
def test_a_replay_repeats_a_drop_unless_the_region_was_readmitted(pair, tmp_path, request):
    dropped, readmitted = pair.replicated_key(), pair.replicated_key()
    pair.run("recovery-key create --shares 1/1 --shares-to shares")
    pair.run("backup create region.backup")
    pair.run(f"key drop-replica {OTHER} --all")
    pair.run(f"key readmit-replica {OTHER} --key {readmitted}")
    assert replicas(pair.home, readmitted) == [OTHER]
    assert readmitted not in pair.run(f"key related {OTHER} --problems")[0]
    pair.home.deliver_audit_records()
    with replayed_home(pair, tmp_path, request) as restored:
        assert (replicas(restored, dropped), replicas(restored, readmitted)) == ([], [OTHER])


def test_the_aws_api_returns_the_request_id_that_is_sent_to_the_other_region(pair):
    kms, key, sent = pair.dev.boto3(pair.dev.node("n1", HOME), region_name=HOME), pair.create_key(), []
    kms.meta.events.register("before-send", lambda request, **_: sent.append(request))
    for operation, call, field in (
        ("ReplicateKey", kms.replicate_key, "ReplicaRegion"),
        ("UpdatePrimaryRegion", kms.update_primary_region, "PrimaryRegion"),
    ):
        returned = call(KeyId=key, **{field: OTHER})["ResponseMetadata"]["RequestId"]
        assert UUID(returned).bytes == request_id_of(
            operation, sent[-1].body, sent[-1].headers["amz-sdk-invocation-id"]
        )
        wait_for(lambda: pair.home.list_region_links().links[0].lag_seconds == 0)


@pytest.mark.nightly
def test_both_regions_record_a_call_under_its_request_id(pair):
    recorded = pair.recorded
    kms, key = pair.dev.boto3(pair.dev.node("n1", HOME), region_name=HOME), pair.create_key()
    replicated = kms.replicate_key(KeyId=key, ReplicaRegion=OTHER)
    pair.home.update_primary_region(key_id=pair.replicated_key(), primary_region=OTHER)
    moved = kms.update_primary_region(KeyId=key, PrimaryRegion=OTHER)
    wait_for(lambda: len(recorded(pair.away, OTHER, "UpdatePrimaryRegion")) == 2, seconds_max=90)
    for response, here, there in ((replicated, "ReplicateKey", "CreateKey"), (moved, *["UpdatePrimaryRegion"] * 2)):
        assert response["ResponseMetadata"]["RequestId"] in recorded(pair.home, HOME, here)
        assert recorded(pair.home, HOME, here) == recorded(pair.away, OTHER, there)
