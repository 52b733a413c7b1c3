"""`keycluster region confirm-restore --trail --replay` after a real backup and restore, each step its own process."""

import gzip
import json
import random
import shutil
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from keycluster import SyncKeyClient
from keycluster.cli.main import main
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.wire.iam import Tag
from keycluster.node.audit_tools.reading.catalogue import WRITES
from keycluster.node.audit_tools.replay.plan import MARGIN
from tests.support.policy_region import allow, policy
from tests.support.region import every_account_write, every_iam_write
from tests.support.region.every_write import ACCOUNT, DROPPED_URL, KEPT_URL, Scene
from tests.support.region.machines import WAIT_S_MAX, Machines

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
    "SetVoters",
    "SetQuorum",
    "SubmitApprovals",
}
"""None is replayed. A restored region has its own archive and members and no public address, and no record has key
material or an officer's key."""


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    made = Machines(tmp_path)
    yield made
    made.end()


def configure(machines, name, **options):
    machines.configure(name, az="room-a", processes=1, **options)
    with (machines.folder / name / "node.toml").open("a") as file:
        file.write('[audit]\nobjects = "../trail"\ndeliver_seconds = 1\ndigest_seconds = 2\n')


def restore(machines, backup, name):
    configure(machines, name)
    machines.endpoints = machines.folder / f"{name}.json"
    machines.run("region", "restore", backup, *machines.config(name), "--endpoints", str(machines.endpoints), *SHARES)
    machines.start(name)
    machines.until_serves(name, "voter")


def until_signed(machines, node):
    """Waits until digests name all files that this node has delivered."""
    deadline, trail = time.monotonic() + WAIT_S_MAX, machines.folder / "trail" / "AWSLogs"

    def contents(pattern):
        return {path.name: gzip.decompress(path.read_bytes()) for path in trail.glob(f"*/{pattern}/**/*.json.gz")}

    files = {name for name, content in contents("CloudTrail").items() if f'"node":"{node}"'.encode() in content}
    while files:
        assert time.monotonic() < deadline, files
        time.sleep(0.2)
        digests = b"".join(contents("CloudTrail-Digest").values())
        files = {name for name in files if name.encode() not in digests}


@pytest.mark.timeout(300)  # Many commands, each in its own process.
def test_every_write_is_listed_and_nothing_revoked_works(
    machines: Machines, capsys: pytest.CaptureFixture[str]
) -> None:
    """The old region comes from a restore itself: only there can ReplayRevocation be one of its writes."""
    configure(machines, "a")
    machines.run(
        "region", "init", *machines.config("a"), "--endpoints", str(machines.endpoints), "--shares-to", "shares"
    )
    machines.start("a")
    machines.until_serves("a", "voter")
    assert "no restore that waits" in machines.run(*CONFIRM, status=1)
    machines.run("backup", "create", "first.backup")
    machines.kill("a")
    restore(machines, "first.backup", "b")

    scene = Scene(machines.endpoints)
    trio.run(scene.set_up)
    at_backup = trio.run(lambda: scene.access(with_tokens=False))  # Tokens don't work before a confirmation.
    machines.run("backup", "create", "region.backup")
    configure(machines, "c", role="learner")
    token = machines.run("node", "create-token", "--az", "room-a", "--node-role", "learner")
    machines.run("node", "join", *machines.config("c"), given=token.encode() + b"\n")
    trio.run(scene.write_everything)
    at_loss = trio.run(scene.access)
    assert at_backup - at_loss >= REVOKED
    assert at_loss - at_backup >= GRANTED
    trio.run(remove_node, scene)
    until_signed(machines, "b")
    machines.kill("b")

    restore(machines, "region.backup", "d")
    scene.endpoints = machines.endpoints
    listed = json.loads(machines.run(*CONFIRM, "--json"))
    expected = WRITES & OPERATIONS.keys() - WITH_ANOTHER_REGION - FORGOTTEN_BY_A_RESTORE
    assert {write["Operation"] for write in listed["Writes"]} >= expected
    assert (listed["NotTrusted"], listed["Confirmed"]) == ([], False)
    assert listed["NotCovered"]
    assert listed["LockedOut"]
    assert listed["LostKeyMaterial"]
    check_the_tables(machines, listed["Writes"])
    assert "nothing was changed" in machines.run(*CONFIRM, "--replay", given=b"n\n", status=1)
    assert json.loads(machines.run(*CONFIRM, "--json"))["Writes"] == listed["Writes"]
    check_that_only_signed_records_count(machines, listed["Writes"])

    assert "access keys from before the restore work again" in machines.run(*CONFIRM, "--replay", given=b"y\n")
    after = trio.run(scene.access)
    tokens = {pair for pair in after if pair[0] in (KEPT_URL, DROPPED_URL)}
    assert tokens == {(KEPT_URL, "good")}
    assert after - tokens == at_backup & at_loss
    trio.run(check_keys, scene)
    [member] = json.loads(machines.run("account", "organisation", "list", "--json"))["Accounts"]
    assert (member["Account"], member["OrganisationId"], member["Path"]) == (ACCOUNT, "o-joined", "r-ab12")
    [link] = json.loads(machines.run("region", "link", "list", "--json"))["Links"]
    assert (link["PeerRegion"], link["Accounts"]) == ("kept", [ACCOUNT])
    assert "no restore that waits" in machines.run(*CONFIRM, "--replay", "--yes", status=1)

    assert machines.stop("d") == 0
    filters = "--key", scene.keys["doomed"], "--operation", "Replay*"
    trail = str(machines.folder / "trail")
    assert main(["audit", "query", trail, *filters, "--json"]) == 1  # A restore leaves a gap.
    records = [json.loads(line) for line in capsys.readouterr().out.splitlines() if '"eventID"' in line]
    assert {record["recipientAccountId"] for record in records} == {"123456789012", ACCOUNT}


def check_the_tables(machines, writes):
    short, whole = machines.run(*CONFIRM), machines.run(*CONFIRM, "--list-all")
    assert all(write["EventId"] in whole for write in writes)
    assert all(write["EventId"] in short for write in writes if write["Status"] == "to replay")
    assert all(f"left to you: {name}" in short for name in ("CreateAccount", "ResumeAccounts"))
    assert not any(write["EventId"] in short for write in writes if write["Operation"].startswith("sts:"))


def check_that_only_signed_records_count(machines, writes):
    """Otherwise, anyone who can write to the store could delete a key with a forged record."""
    copy = shutil.copytree(machines.folder / "trail", machines.folder / "copy")
    [event] = [write["EventId"] for write in writes if write["Operation"] == "ScheduleKeyDeletion"]

    def review(*options):
        listed = json.loads(machines.run("region", "confirm-restore", "--trail", "copy", "--json", *options))
        return {write["EventId"]: write["Status"] for write in listed["Writes"]}, listed["NotTrusted"]

    assert review("--ignore", event)[0][event] == "ignored"
    assert "no write since the backup" in machines.run(*CONFIRM, "--ignore", "mistyped", status=2)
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
    refusal = machines.run("region", "confirm-restore", "--trail", "copy", "--replay", "--yes", status=1)
    assert "not confirmed: unsigned records would change the region" in refusal
    assert review()[0][event] == "unsigned"


async def remove_node(scene):
    async with scene.client() as operator:
        await operator.remove_node(node_id="c")
        await operator.deliver_audit_records()


async def check_keys(scene):
    async with scene.client() as operator:
        await every_account_write.check_restored(operator, scene.unreachable_key)
    async with scene.client("root") as root:
        await every_iam_write.check_restored(root.iam)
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
def test_one_replay_follows_any_history_of_names_and_reports_an_orphaned_key(machines: Machines) -> None:
    configure(machines, "a")
    machines.run(
        "region", "init", *machines.config("a"), "--endpoints", str(machines.endpoints), "--shares-to", "shares"
    )
    machines.start("a")
    machines.until_serves("a", "voter")
    with SyncKeyClient.from_endpoints(machines.endpoints) as client:
        histories = [NameHistory(client, seed) for seed in range(20)]
        orphan = client.create_key().key_metadata.key_id
        machines.run("backup", "create", "region.backup")
        handover = policy(allow("kms:*", client.iam.create_user(user_name="lost").user.arn))
        client.put_key_policy(key_id=orphan, policy=handover, bypass_policy_lockout_safety_check=True)
        for history in histories * 10:
            history.step()
        at_loss = [history.state(client) for history in histories]
        client.deliver_audit_records()
    until_signed(machines, "a")
    machines.kill("a")
    restore(machines, "region.backup", "b")
    assert "--root-manages" in machines.run(*CONFIRM, "--replay", "--yes", status=1)
    with SyncKeyClient.from_endpoints(machines.endpoints) as client:
        assert [history.state(client) for history in histories] == at_loss
        machines.run(*CONFIRM, "--replay", "--yes", "--root-manages", orphan)
        assert [history.state(client) for history in histories] == at_loss
        client.put_key_policy(key_id=orphan, policy=histories[0].allowing())


@pytest.mark.nightly
@pytest.mark.timeout(600)
def test_the_trail_of_an_idle_region_confirms_its_archive(machines: Machines) -> None:
    configure(machines, "a")
    with (machines.folder / "a" / "node.toml").open("a") as file:
        file.write('[archive]\nobjects = "../archive"\n')
    machines.run(
        "region", "init", *machines.config("a"), "--endpoints", str(machines.endpoints), "--shares-to", "shares"
    )
    machines.start("a")
    machines.until_serves("a", "voter")
    time.sleep(MARGIN.total_seconds() + 70)  # Files are dated by the minute.
    machines.kill("a")
    restore(machines, "archive", "b")
    assert json.loads(machines.run(*CONFIRM, "--json"))["NotTrusted"] == []
    (machines.folder / "other" / "AWSLogs" / "111122223333").mkdir(parents=True)
    [problem] = json.loads(machines.run("region", "confirm-restore", "--trail", "other", "--json"))["NotTrusted"]
    assert "no digest of the day before" in problem
