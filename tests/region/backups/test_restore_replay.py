"""`keycluster region confirm-restore --trail --replay` after a real backup and restore, each step its own process."""

import gzip
import json
import random
import shutil
import time
from dataclasses import replace

import pytest
import trio

from keycluster import Credentials, SyncKeyClient, errors, read_endpoints
from keycluster.cli.main import main
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.schema.thefts import bulk_changes, containment
from keycluster.cluster.wire.iam import Tag
from keycluster.trail.reading.catalogue import WRITES
from keycluster.trail.replay.plan import MARGIN
from tests.support.policy_region import allow, policy
from tests.support.region import every_account_write, every_iam_write, every_operator_write
from tests.support.region.every_write import ACCOUNT, DROPPED_URL, KEPT_URL, WriteScene
from tests.support.region.hosts import WAIT_S_MAX, Hosts
from tests.support.waiting import wait_for

SHARES = [word for number in (1, 2, 3) for word in ("--shares-file", f"shares/share-{number}.txt")]
CONFIRM = ("region", "confirm-restore", "--trail", "trail")

REVOKED = {
    *(("root", key) for key in ("disabled", "doomed", "imported", "alias/moved", "alias/deleted")),
    *((user, "login") for user in ("old_root", "leaver", "suspended", "keyless")),
    *((user, "aliased") for user in ("narrowed", "denied", "unlisted", "role/narrowed", "role/unlisted")),
    *((user, key) for user in ("grantee", "guest") for key in ("shared", "granted")),
    ("by_tag", "tagged"),
    ("by_tag", "untagged"),
    ("grantee", "role/retrusted"),
    ("keeper", "role/deleted"),
    ("service", "role"),
    ("heir", "plain"),
    *((user, "aliased") for user in every_iam_write.LOSERS),
}
GRANTED = {
    *(("gainer", what) for what in ("plain", "shared", "granted", "role/retrusted")),
    ("namesake", "login"),
    ("new_root", "login"),
    ("keeper", "role/new"),
    *((user, "aliased") for user in every_iam_write.GAINERS),
}
WITH_ANOTHER_REGION = {
    "ReplicateKey",
    "UpdatePrimaryRegion",
    "PromoteReplica",
    "DropReplica",
    "ReadmitReplica",
    "AcceptSingleCopy",
}
"""Writes that need a linked region. test_replica_commands.py replays a drop."""
FORGOTTEN_BY_A_RESTORE = {
    "ReleaseKeyMaterial",
    "StopArchive",
    "SetPublicAddress",
    "DeletePublicAddress",
    "TakeBackKey",
    "AcknowledgeFork",
    "ConfirmWipe",
    "AbandonKeyStore",
    "SetVoters",
    "SetQuorum",
    "SubmitApprovals",
}
"""None is replayed. A restored region has its own archive and members and no public address, and no record has key
material or an officer's key. Without an attestation, the evidence of an erasure only names more places."""
AFTER_A_THEFT = {one.name for one in (*containment.DECLARATIONS, *bulk_changes.DECLARATIONS)}
"""A lock-out would end the other writes' credentials, so these have a test of their own."""


def configure(hosts, name, **options):
    hosts.configure(name, az="room-a", processes=1, **options)
    with (hosts.folder / name / "node.toml").open("a") as file:
        file.write('[audit]\nobjects = "../trail"\ndeliver_seconds = 1\ndigest_seconds = 2\n')


def restore(hosts, backup, name):
    configure(hosts, name)
    hosts.endpoints = hosts.folder / f"{name}.json"
    hosts.run("region", "restore", backup, *hosts.config(name), "--endpoints", str(hosts.endpoints), *SHARES)
    hosts.start(name)
    hosts.until_serves(name, "voter")


def until_signed(hosts, node):
    """Waits until digests name all files that this node has delivered."""
    deadline, trail = time.monotonic() + WAIT_S_MAX, hosts.folder / "trail" / "AWSLogs"

    def contents(pattern):
        return {path.name: gzip.decompress(path.read_bytes()) for path in trail.glob(f"*/{pattern}/**/*.json.gz")}

    files = {name for name, content in contents("CloudTrail").items() if f'"node":"{node}"'.encode() in content}
    while files:
        assert time.monotonic() < deadline, files
        time.sleep(0.2)
        digests = b"".join(contents("CloudTrail-Digest").values())
        files = {name for name in files if name.encode() not in digests}


def test_every_write_is_listed_and_nothing_revoked_works(hosts: Hosts, capsys: pytest.CaptureFixture[str]) -> None:
    """The old region comes from a restore itself: only there can ReplayRevocation be one of its writes."""
    configure(hosts, "a")
    hosts.run("region", "init", *hosts.config("a"), "--endpoints", str(hosts.endpoints), "--shares-to", "shares")
    hosts.start("a")
    hosts.until_serves("a", "voter")
    assert "no restore that waits" in hosts.run(*CONFIRM, status=1)
    hosts.run("backup", "create", "first.backup")
    hosts.kill("a")
    restore(hosts, "first.backup", "b")

    scene = WriteScene(hosts.endpoints)
    trio.run(scene.set_up)
    at_backup = trio.run(lambda: scene.access(with_tokens=False))  # Tokens don't work before a confirmation.
    hosts.run("backup", "create", "region.backup")
    configure(hosts, "c", role="learner")
    token = hosts.run("node", "create-token", "--az", "room-a", "--node-role", "learner")
    hosts.run("node", "join", *hosts.config("c"), given=token.encode() + b"\n")
    trio.run(scene.write_everything)
    at_loss = trio.run(scene.access)
    assert at_backup - at_loss >= REVOKED
    assert at_loss - at_backup >= GRANTED
    trio.run(remove_node, scene)
    until_signed(hosts, "b")
    hosts.kill("b")

    restore(hosts, "region.backup", "d")
    scene.endpoints = hosts.endpoints
    listed = json.loads(hosts.run(*CONFIRM, "--json"))
    expected = WRITES & OPERATIONS.keys() - WITH_ANOTHER_REGION - FORGOTTEN_BY_A_RESTORE - AFTER_A_THEFT
    assert {write["Operation"] for write in listed["Writes"]} >= expected
    assert (listed["NotTrusted"], listed["Confirmed"]) == ([], False)
    assert listed["NotCovered"]
    assert listed["LockedOut"]
    assert listed["LostKeyMaterial"]
    check_the_tables(hosts, listed["Writes"])
    assert "nothing was changed" in hosts.run(*CONFIRM, "--replay", given=b"n\n", status=1)
    assert json.loads(hosts.run(*CONFIRM, "--json"))["Writes"] == listed["Writes"]
    check_that_only_signed_records_count(hosts, listed["Writes"])

    assert "access keys from before the restore work again" in hosts.run(*CONFIRM, "--replay", given=b"y\n")
    after = trio.run(scene.access)
    tokens = {pair for pair in after if pair[0] in (KEPT_URL, DROPPED_URL)}
    assert tokens == {(KEPT_URL, "good")}
    assert after - tokens == at_backup & at_loss
    trio.run(check_keys, scene)
    [member] = json.loads(hosts.run("account", "organisation", "list", "--json"))["Accounts"]
    assert (member["Account"], member["OrganisationId"], member["Path"]) == (ACCOUNT, "o-joined", "r-ab12")
    [link] = json.loads(hosts.run("region", "link", "list", "--json"))["Links"]
    assert (link["PeerRegion"], link["Accounts"]) == ("kept", [ACCOUNT])
    assert "no restore that waits" in hosts.run(*CONFIRM, "--replay", "--yes", status=1)

    assert hosts.stop("d") == 0
    filters = "--key", scene.keys["doomed"], "--operation", "Replay*"
    trail = str(hosts.folder / "trail")
    assert main(["audit", "query", trail, *filters, "--json"]) == 1  # A restore leaves a gap.
    records = [json.loads(line) for line in capsys.readouterr().out.splitlines() if '"eventID"' in line]
    assert {record["recipientAccountId"] for record in records} == {"123456789012", ACCOUNT}


def check_the_tables(hosts, writes):
    short, whole = hosts.run(*CONFIRM), hosts.run(*CONFIRM, "--list-all")
    assert all(write["EventId"] in whole for write in writes)
    assert all(write["EventId"] in short for write in writes if write["Status"] == "to replay")
    lost_grants = "CreateAccount", "ResumeAccounts", "BindOperator", "ReinstatePerson"
    assert all(f"left to you: {name}" in short for name in lost_grants)
    assert "import it before you enable" in short
    assert not any(write["EventId"] in short for write in writes if write["Operation"].startswith("sts:"))


def check_that_only_signed_records_count(hosts, writes):
    """Otherwise, anyone who can write to the store could delete a key with a forged record."""
    copy = shutil.copytree(hosts.folder / "trail", hosts.folder / "copy")
    [event] = [write["EventId"] for write in writes if write["Operation"] == "ScheduleKeyDeletion"]

    def review(*options):
        listed = json.loads(hosts.run("region", "confirm-restore", "--trail", "copy", "--json", *options))
        return {write["EventId"]: write["Status"] for write in listed["Writes"]}, listed["NotTrusted"]

    assert review("--ignore", event)[0][event] == "ignored"
    assert "no write since the backup" in hosts.run(*CONFIRM, "--ignore", "mistyped", status=2)
    files = {path: gzip.decompress(path.read_bytes()) for path in copy.glob(f"*/{ACCOUNT}/CloudTrail/**/*.json.gz")}
    [path] = [path for path, content in files.items() if event.encode() in content]
    path.write_bytes(gzip.compress(files[path].replace(b'"pendingWindowInDays":20', b'"pendingWindowInDays":7')))
    statuses, problems = review("--accept-unsigned")
    assert event not in statuses
    assert any(path.name in problem for problem in problems)

    path.write_bytes(gzip.compress(files[path]))
    for digests in copy.glob("*/*/CloudTrail-Digest"):
        shutil.rmtree(digests)
    assert review("--accept-unsigned")[0][event] == "to replay"
    refusal = hosts.run("region", "confirm-restore", "--trail", "copy", "--replay", "--yes", status=1)
    assert "not confirmed: unsigned records would change the region" in refusal
    assert review()[0][event] == "unsigned"


async def remove_node(scene):
    async with scene.client() as operator:
        await operator.remove_node(node_id="c")
        await operator.deliver_audit_records()


async def check_keys(scene):
    async with scene.client() as operator:
        await every_account_write.check_restored(operator, scene.unreachable_key)
        await every_operator_write.check_restored(operator)
    async with scene.client("root") as root:
        await every_iam_write.check_restored(root.iam)
        await scene.certificates.check_restored(root)
        found = {
            name: (await root.describe_key(key_id=scene.keys[name])).key_metadata
            for name in ("saved", "doomed", "expiring")
        }
    assert found["saved"].key_state == "Disabled"
    assert 19 < (found["doomed"].deletion_date - time.time()) / 86_400 <= 20
    assert found["expiring"].valid_to == scene.expiry


class NameHistory:
    """Three users whose names move at random, and the writes that refer to them by name."""

    def __init__(self, client, seed):
        self.client, self.random = client, random.Random(seed)
        self.names = [f"{letter}{seed}" for letter in "abcd"]
        users = [client.iam.create_user(user_name=name).user for name in self.names[:3]]
        self.ids = {user.user_name: user.user_id for user in users}
        self.in_backup, self.account = set(self.ids.values()), users[0].arn.split(":")[4]
        self.key = client.create_key(policy=self.allowing(*self.ids)).key_metadata.key_id

    def allowing(self, *names):
        uses = (allow("kms:Decrypt", f"arn:aws:iam::{self.account}:user/{name}") for name in names)
        return policy(allow("kms:*Policy", self.account), *uses)

    def rename(self, old, new):
        self.client.iam.update_user(user_name=old, new_user_name=new)
        self.ids[new] = self.ids.pop(old)

    def step(self):
        iam, (name, other) = self.client.iam, self.random.sample(sorted(self.ids), 2)
        [free] = set(self.names) - self.ids.keys()
        match self.random.choice(["rename", "rename", "swap", "replace", "tag", "tag", "policy"]):
            case "rename":
                self.rename(name, free)
            case "swap":
                for old, new in ((name, free), (other, name), (free, other)):
                    self.rename(old, new)
            case "replace":
                iam.delete_user(user_name=name)
                self.ids[name] = iam.create_user(user_name=name).user.user_id
            case "tag":
                iam.tag_user(user_name=name, tags=[Tag(key="team", value=str(self.random.random()))])
            case "policy":
                self.client.put_key_policy(key_id=self.key, policy=self.allowing(name, other))

    def state(self, client):
        """The name and tags of each user of the backup that is left, and whether the key policy names it."""
        text = client.get_key_policy(key_id=self.key).policy
        left = [user for user in client.iam.list_users().users if user.user_id in self.in_backup]
        tags = {user.user_id: client.iam.list_user_tags(user_name=user.user_name).tags for user in left}
        return {user.user_id: (user.user_name, tags[user.user_id], f'"{user.arn}"' in text) for user in left}


@pytest.mark.nightly
def test_one_replay_follows_any_history_of_names_and_reports_an_orphaned_key(hosts: Hosts) -> None:
    configure(hosts, "a")
    hosts.run("region", "init", *hosts.config("a"), "--endpoints", str(hosts.endpoints), "--shares-to", "shares")
    hosts.start("a")
    hosts.until_serves("a", "voter")
    with SyncKeyClient.from_endpoints(hosts.endpoints) as client:
        histories = [NameHistory(client, seed) for seed in range(20)]
        orphan = client.create_key().key_metadata.key_id
        hosts.run("backup", "create", "region.backup")
        handover = policy(allow("kms:*", client.iam.create_user(user_name="lost").user.arn))
        client.put_key_policy(key_id=orphan, policy=handover, bypass_policy_lockout_safety_check=True)
        for history in histories * 10:
            history.step()
        at_loss = [history.state(client) for history in histories]
        client.deliver_audit_records()
    until_signed(hosts, "a")
    hosts.kill("a")
    restore(hosts, "region.backup", "b")
    assert "--root-manages" in hosts.run(*CONFIRM, "--replay", "--yes", status=1)
    with SyncKeyClient.from_endpoints(hosts.endpoints) as client:
        assert [history.state(client) for history in histories] == at_loss
        hosts.run(*CONFIRM, "--replay", "--yes", "--root-manages", orphan)
        assert [history.state(client) for history in histories] == at_loss
        client.put_key_policy(key_id=orphan, policy=histories[0].allowing())


@pytest.mark.nightly
@pytest.mark.timeout(600)
def test_the_trail_of_an_idle_region_confirms_its_archive(hosts: Hosts) -> None:
    configure(hosts, "a")
    with (hosts.folder / "a" / "node.toml").open("a") as file:
        file.write('[archive]\nobjects = "../archive"\n')
    hosts.run("region", "init", *hosts.config("a"), "--endpoints", str(hosts.endpoints), "--shares-to", "shares")
    hosts.start("a")
    hosts.until_serves("a", "voter")
    time.sleep(MARGIN.total_seconds() + 70)  # Files are dated by the minute.
    hosts.kill("a")
    restore(hosts, "archive", "b")
    assert json.loads(hosts.run(*CONFIRM, "--json"))["NotTrusted"] == []
    (hosts.folder / "other" / "AWSLogs" / "111122223333").mkdir(parents=True)
    [problem] = json.loads(hosts.run("region", "confirm-restore", "--trail", "other", "--json"))["NotTrusted"]
    assert "no digest of the day before" in problem


def test_a_backup_from_before_a_theft_brings_back_nothing_that_was_stolen(hosts: Hosts) -> None:
    def client(name):
        """Connects to the newest node with the access key in another file."""
        key = json.loads((hosts.folder / name).read_text())
        credentials = Credentials(key["access_key_id"], key["secret_access_key"])
        return SyncKeyClient(replace(read_endpoints(hosts.endpoints), credentials=credentials), timeout=60)

    def theft():
        with client(hosts.endpoints.name) as operator:
            return operator.describe_theft().theft

    def replace_roots_and_rotate(directory):
        hosts.run("theft", "replace-roots", "--save-to", directory)
        hosts.run("theft", "rotate", "--reviewed", theft().review)
        return f"{directory}/{ACCOUNT}.json"

    configure(hosts, "a")
    hosts.run("region", "init", *hosts.config("a"), "--endpoints", str(hosts.endpoints), "--shares-to", "shares")
    hosts.start("a")
    hosts.until_serves("a", "voter")
    hosts.run("access-key", "create", "--account", ACCOUNT, "--save", "root.json")
    with client("root.json") as root:
        key = root.create_key().key_metadata.key_id
        blob = root.encrypt(key_id=key, plaintext=b"old").ciphertext_blob
    hosts.run("backup", "create", "before.backup")
    time.sleep(1)  # Audit records' times are whole seconds.
    hosts.run("theft", "declare")
    hosts.run("theft", "lock-out", "--save", "operator.json")
    (hosts.folder / "stolen.json").write_text(hosts.endpoints.read_text())
    (hosts.folder / "operator.json").replace(hosts.endpoints)
    replace_roots_and_rotate("lost")
    for words in ("disable-material --accept-risk recent-use", "enable-material", "accept trail-review"):
        hosts.run("theft", *words.split())
    hosts.run("theft", "disable-material", "--accept-risk", "recent-use")
    assert hosts.stop("a") == 0

    restore(hosts, "before.backup", "b")
    listed = json.loads(hosts.run(*CONFIRM, "--json", "--accept-unsigned"))
    assert {write["Operation"] for write in listed["Writes"]} >= AFTER_A_THEFT
    assert key in json.dumps(listed["LostKeyMaterial"])
    hosts.run(*CONFIRM, "--replay", "--yes", "--accept-unsigned")
    for name in ("root.json", "stolen.json"):
        with pytest.raises(errors.UnrecognizedClientException), client(name) as thief:
            thief.list_nodes()
    wait_for(lambda: not theft().obstacles)
    with client(replace_roots_and_rotate("roots")) as root:
        assert root.encrypt(key_id=key, plaintext=b"new")
        with pytest.raises(errors.KMSInvalidStateException):
            root.decrypt(ciphertext_blob=blob)
