"""Records the data that a release stores, so that later releases can be tested against it:

    KEYCLUSTER_ACCEPT_RISKS=seal-on-data-disk,shares-beside-data python -m tests.stored.record

It runs the released version (`tests/support/released.py`) as users do, through its command line. The scripts
`fill*.py` use the region through the release's own client. Then the nodes are stopped, and their data is packed
with their configurations and seals, which protect only this test data (`tests/support/stored/stored_region.py`).

Each of `SCENARIOS` gives one file.

Commit the new files. A recording is never regenerated, because it represents the data that users have. Existing files
are not overwritten.
"""

import json
import re
import shutil
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import pytest
import trio

from keycluster import KeyClient, errors
from keycluster.client.endpoints import read_endpoints
from keycluster.cluster.wire.operations import Tag
from keycluster.cluster.wire.pkcs11 import CKR
from keycluster.node.hsm.config import load_hsm_config
from tests.support.certificate_authority import certificate_trust_policy, new_ca
from tests.support.node.hsm.token.devices import softhsm_device
from tests.support.node.hsm.token.faults import TokenFaults, build
from tests.support.region import buggy_handler
from tests.support.region.archived_region import until_archived
from tests.support.released import install_test_libraries, released_python
from tests.support.stored import theft
from tests.support.stored.accounts import (
    ACCOUNT_LIST,
    GUARDRAIL,
    GUARDRAIL_POLICY,
    PLAINTEXT,
    RECORDS,
    STATES,
    UNTIL,
)
from tests.support.stored.crashes import ACKNOWLEDGED, Acknowledged
from tests.support.stored.device import DEVICE, DEVICE_BLOB, configure_device
from tests.support.stored.features import MESSAGE, TIMEOUT_S, UNDELIVERED_CONTEXT, client_of, features_of
from tests.support.stored.standby import DAILY, EXPECTED, MAIN, STANDBY, UNAPPROVED_CALL, Expected
from tests.support.stored.stored_region import (
    ACCESS,
    BACKUP,
    BILL,
    CA_FILE,
    CONFIG,
    CRYPTO_USER,
    CUSTODY,
    ENDPOINTS,
    FEATURES,
    HEAD,
    HSM,
    HSM_BACKUPS,
    KEYCLUSTER,
    LINKED,
    MANIFEST,
    NEW_BACKUP,
    NEW_SHARES,
    OFFICER,
    OFFICERS,
    PASSPHRASE,
    SHARES,
    TIME,
    TRAIL,
    StoredRegion,
    pack,
)
from tests.support.stored.timelines import ARCHIVE, TIMELINES, USER, StoredTimeline, Timelines
from tests.support.token_issuer import TokenIssuer, key_set
from tests.support.waiting import until, wait_for

FOLDER = Path(__file__).parent
RELEASE = "0.8.0"
REGION = "on-prem-1"
ACCOUNT = "111122223333"
PEER, NATIVE, AWS, LINK, KMIP = range(17_801, 17_806)
HSMS = ("hsm-a", "hsm-b")
NETWORK = "127.41.14"
"""Each recording has its own addresses, so that their tests can run concurrently. Change this for each release."""
PUBLIC_ADDRESS = "https://kms.example.net"
BUGGY = (buggy_handler.__file__, "CreateGroup")
DIGEST_S = 3
DAY_S = 86_400
KEY_FILE_SEAL = 'kind = "key-file"\npath = "seal.key"'
PASSPHRASE_SEAL = 'kind = "passphrase"'
COMMAND_SEAL = 'kind = "command"\ncommand = ["echo", "0Dq3Zb8kq1mUuYl5o2xWc7Hn4tJfR9aEsVgK6pLiBdM="]'


@dataclass(frozen=True, slots=True)
class PlannedNode:
    """A planned node, with its own loopback address."""

    name: str
    az: str
    host: str
    role: str = "voter"
    seals: tuple[str, ...] = (KEY_FILE_SEAL,)
    region: str = REGION
    settings: str = ""

    @property
    def endpoint(self) -> dict[str, str]:
        """Returns its entry for the endpoints file."""
        addresses = {"native": f"{self.host}:{NATIVE}", "aws": f"http://{self.host}:{AWS}"}
        return {"id": self.name, "az": self.az, "role": self.role} | addresses

    def configure(self, folder: Path) -> None:
        """Writes the configuration. Its paths are relative to the file, so the directory can be moved."""
        own = folder / self.name
        own.mkdir(parents=True)
        table = "[seal]" if len(self.seals) == 1 else "[[seal]]"
        seals = "".join(f"{table}\n{seal}\n\n" for seal in self.seals)
        if PASSPHRASE_SEAL in self.seals:
            (own / PASSPHRASE).write_text("correct horse battery staple\n")
        (own / CONFIG).write_text(
            f'region = "{self.region}"\nnode = "{self.name}"\naz = "{self.az}"\nrole = "{self.role}"\n'
            f'data = "data"\n\n{seals}[peer]\nlisten = "{self.host}:{PEER}"\n\n'
            f'[native]\nlisten = "{self.host}:{NATIVE}"\n\n[aws]\nlisten = "{self.host}:{AWS}"\n\n'
            f'[audit]\nobjects = "../{TRAIL}"\nkeep_days = 36500\ndeliver_seconds = 1\ndigest_seconds = {DIGEST_S}\n'
            f"\n[serve]\nprocesses = 1\n\n{self.settings}"
        )


THREE = (
    PlannedNode("a1", "room-a", f"{NETWORK}.1"),
    PlannedNode("b1", "room-b", f"{NETWORK}.2"),
    PlannedNode("c1", "room-c", f"{NETWORK}.3", seals=(PASSPHRASE_SEAL,)),
)
REMOVED = PlannedNode("d1", "room-c", f"{NETWORK}.4", role="learner")
"""Joins the three-node region and leaves again. Its row stays permanently."""
REMOTE = PlannedNode(
    "e1", "room-e", f"{NETWORK}.5", seals=(KEY_FILE_SEAL, COMMAND_SEAL, PASSPHRASE_SEAL), region="on-prem-2"
)
"""The only node of the linked region."""


class Recording(StoredRegion):
    """A region that the released version creates in `folder`."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder, released_python(RELEASE))
        self._access = ("--endpoints", folder / ENDPOINTS)

    def found(self, machine: PlannedNode, program: tuple[str, ...] = KEYCLUSTER) -> None:
        if not self.config(machine.name).exists():
            machine.configure(self.folder)
        config = ("--config", self.config(machine.name))
        self.run(*KEYCLUSTER, "region", "init", *config, "--account", ACCOUNT, *self._access, for_node=machine.name)
        self.start(machine.name, program=program)
        trio.run(self.serve)

    def admit(self, machine: PlannedNode) -> None:
        """Runs `node create-token`, `node join` and `node run`, and adds the new node to the endpoints file."""
        machine.configure(self.folder)
        token = self.folder / "token"
        token.write_text(
            self.run(
                *KEYCLUSTER, "node", "create-token", *self._access, "--az", machine.az, "--node-role", machine.role
            )
        )
        config = ("--config", self.config(machine.name))
        self.run(*KEYCLUSTER, "node", "join", *config, "--token-file", token, for_node=machine.name)
        self.start(machine.name)
        self._list([*self._listed(), machine.endpoint])
        trio.run(self.serve)

    def remove(self, machine: PlannedNode) -> None:
        """Returns once the node is out of the region."""
        self.run(*KEYCLUSTER, "node", "remove", *self._access, machine.name)
        self.end(machine.name)
        self._list([node for node in self._listed() if node["id"] != machine.name])

    def lead(self, machine: PlannedNode) -> None:
        """Transfers leadership, so that the log has several terms."""
        self.run(*KEYCLUSTER, "region", "transfer-leader", *self._access, machine.name)

    def fill(self, removed: Sequence[PlannedNode]) -> None:
        """Stores the user data, and writes the manifest."""
        names = (machine.name for machine in removed)
        (self.folder / MANIFEST).write_text(self.run(FOLDER / "fill.py", self.folder / ENDPOINTS, *names))

    def found_hsm_cluster(self, first_host: int) -> None:
        """Creates two members with software tokens, and a KMIP client's certificate."""
        folder = self.folder / HSM
        folder.mkdir()
        (folder / PASSPHRASE).write_text("the officer's passphrase\n")
        for number, name in enumerate(HSMS):
            config, host = folder / f"{name}.toml", f"{NETWORK}.{first_host + number}"
            config.write_text(
                f'node = "{name}"\naz = "room-{name[-1]}"\ndata = "{name}"\n\n'
                f'[seal]\nkind = "key-file"\npath = "{name}.key"\n\n[token]\nkind = "software"\n\n'
                f'[link]\nlisten = "{host}:{LINK}"\n\n[kmip]\nlisten = "{host}:{KMIP}"\nadvertised = "{host}:{KMIP}"\n'
            )
            printed = self.run(*KEYCLUSTER, "hsm", "join" if number else "init", "--config", config, *OFFICER, "--json")
            if number == 0:
                (self.folder / "cluster.json").write_text(printed)
            self.start_hsm(config)
        self.run(*KEYCLUSTER, "hsm", "kmip-cert", "issue", "payments/db1", *OFFICER, "--out", folder / "client")

    def fill_features(self) -> None:
        kmip = load_hsm_config(self.hsm_configs[0]).kmip.advertised
        script = (FOLDER / "fill_features.py", self.folder / ENDPOINTS, "cluster.json", kmip)
        (self.folder / FEATURES).write_text(self.run(*script))

    def fill_access(self) -> None:
        files = (self.folder / ENDPOINTS, self.folder / LINKED / ENDPOINTS)
        (self.folder / ACCESS).write_text(self.run(FOLDER / "fill_access.py", *files))

    def fill_hsm_cluster(self) -> None:
        """Creates a crypto user's key, and the recovery key."""
        hsm = (*KEYCLUSTER, "hsm")
        (self.folder / CUSTODY).mkdir()
        self.run(*hsm, "enable-applications", *OFFICER)
        self.run(*hsm, "user", "create", "ca", "--password-file", "hsm/passphrase", *OFFICER)
        self.run(*hsm, "user", "credentials", "ca", "--out", f"{CUSTODY}/ca.toml", *OFFICER)
        self.generate_application_key("root")
        self.run(*hsm, "backup", "new-key", "--shares", "2/3", "--shares-to", f"{CUSTODY}/{SHARES}", *OFFICER)

    def generate_application_key(self, name: str) -> None:
        key = (*KEYCLUSTER, "hsm", "key")
        self.run(*key, "generate", name, "--type", "p-256", *CRYPTO_USER)
        (self.folder / CUSTODY / f"{name}.pub").write_text(self.run(*key, "public-key", name, *CRYPTO_USER))

    def rotate_hsm_cluster(self, program: tuple[str | Path, ...]) -> None:
        rotate = ("hsm", "rotate", *OFFICER, "--backup", NEW_BACKUP, "--shares", "2/3", "--shares-to", NEW_SHARES)
        with pytest.raises(AssertionError, match="--confirm") as plan:
            self.run(*KEYCLUSTER, *rotate)
        self.run(*program, *rotate, "--confirm", re.findall(r"--confirm ([\w-]+)", str(plan.value))[0])

    def create_officers(self, noun: str) -> list[str]:
        """Generates their keys, and returns the options of `quorum set`."""
        for name in OFFICERS:
            key = (f"{CUSTODY}/{name}.key", "--passphrase-file", "hsm/passphrase")
            self.run(*KEYCLUSTER, noun, "quorum", "new-key", *key)
        return ["--threshold=2", *(f"--officer={name}={CUSTODY}/{name}.key.pub" for name in OFFICERS)]

    def back_up_with_quorum(self) -> None:
        """Turns quorum approval on, and backs up the HSM cluster."""
        self.run_approved("quorum", "set", *self.create_officers("hsm"))
        self.run_approved("backup", "create", f"{CUSTODY}/hsm.backup")

    def create_recovery_key(self, *options: str) -> None:
        self.operate("recovery-key", "create", "--shares", "2/3", "--shares-to", SHARES, *options)

    def back_up(self) -> None:
        self.run(*KEYCLUSTER, "backup", "create", *self._access, BACKUP)

    def note_head(self) -> None:
        """Saves the trail's head, and checks that the release itself verifies the trail."""
        time.sleep(4 * DIGEST_S)
        (self.folder / HEAD).write_text(self.run(*KEYCLUSTER, "audit", "head", *self._access))
        self.run(*KEYCLUSTER, "audit", "verify", TRAIL, "--head", HEAD)

    async def leave_records_in_spool(self, machine: PlannedNode) -> None:
        """Kills the node before it has delivered the record of its last call."""
        async with KeyClient(self.endpoints(machine.name)) as client:
            await client.at(machine.name).encrypt(
                key_id="alias/orders", plaintext=b"x", encryption_context=UNDELIVERED_CONTEXT
            )
            self.end(machine.name)

    def tidy(self) -> None:
        """Removes the logs, and the endpoints file's path into this directory."""
        self.change_endpoints({"ca_file": CA_FILE})
        for log in self.folder.glob("*/*.log"):
            log.unlink()

    def _listed(self) -> list[dict[str, str]]:
        nodes: list[dict[str, str]] = json.loads((self.folder / ENDPOINTS).read_text())["regions"][REGION]["nodes"]
        return nodes

    def _list(self, nodes: list[dict[str, str]]) -> None:
        self.change_endpoints({"regions": {REGION: {"nodes": nodes}}})

    def change_endpoints(self, changes: dict[str, Any], name: str = ENDPOINTS) -> None:
        path = self.folder / name
        path.write_text(json.dumps(json.loads(path.read_text()) | changes, indent=2))


def three_nodes(region: Recording) -> list[str]:
    linked = Recording(region.folder / LINKED)
    region.found(THREE[0])
    for machine in (*THREE[1:], REMOVED):
        region.admit(machine)
    region.remove(REMOVED)
    region.lead(THREE[-1])
    try:
        linked.found(REMOTE)
        region.fill_access()
        linked.stop()
    finally:
        linked.end()
    linked.tidy()
    region.found_hsm_cluster(11)
    region.fill_features()
    region.fill_hsm_cluster()
    region.back_up_with_quorum()
    region.fill([REMOVED])
    region.create_recovery_key()
    region.back_up()
    region.note_head()
    trio.run(region.leave_records_in_spool, THREE[0])
    region.stop()
    shutil.rmtree(region.folder / REMOVED.name)
    return [MANIFEST, FEATURES, ACCESS, TRAIL, HEAD, BACKUP, SHARES, HSM, CUSTODY, LINKED]


def node_from_setup(region: Recording) -> list[str]:
    """Only the absolute path of the data directory is edited afterwards."""
    host, config = f"{NETWORK}.20", region.config("a1")
    region.run(
        *(*KEYCLUSTER, "setup", "--no-service", "--no-bucket", "--new-region", REGION, "--account", ACCOUNT),
        *("--node", "a1", "--az", "room-a", "--host", host, "--listen", host, "--public-address", PUBLIC_ADDRESS),
        *("--config", config, "--data", "a1/data", "--seal", "key-file"),
        *("--endpoints", ENDPOINTS),
    )
    region.start()
    trio.run(region.serve)
    region.create_recovery_key()
    region.fill([])
    region.stop()
    config.write_text(config.read_text().replace(f"{config.parent}/", ""))
    return [MANIFEST, SHARES]


def two_timelines(region: Recording) -> list[str]:
    """The nodes have a bug planted in CreateGroup's handler, since nothing else makes a command void."""
    first = PlannedNode("a1", "room-a", f"{NETWORK}.30", settings=f'[archive]\nobjects = "../{ARCHIVE}"\n')
    region.found(first, BUGGY)
    region.create_recovery_key()
    lost, shared, index = trio.run(fill_lost_timeline, region)
    region.end()
    shutil.rmtree(region.folder / first.name)
    for name in (ENDPOINTS, CA_FILE):
        (region.folder / name).unlink()
    replace(first, name="a2").configure(region.folder)
    region.run(
        *(*KEYCLUSTER, "region", "restore", ARCHIVE, "--until", str(index), "--lose-later-keys", *region.shares()),
        *("--config", region.config("a2"), "--account", ACCOUNT, "--endpoints", ENDPOINTS),
    )
    region.start(program=BUGGY)
    trio.run(region.serve)
    restored, waiting_key = trio.run(fill_restored_timeline, region, shared)
    (region.folder / TIMELINES).write_bytes(msgspec.json.encode(Timelines(lost, restored, waiting_key)))
    return [ARCHIVE, TIMELINES, SHARES, TRAIL]


async def fill_lost_timeline(region: Recording) -> tuple[StoredTimeline, list[bytes], int]:
    """Also returns the first key's ciphertexts, and a log index before the second key."""
    async with KeyClient(region.endpoints(), timeout=TIMEOUT_S) as client:
        await void_a_command(client)
        await client.iam.create_user(user_name=USER)
        _, shared = await archived_key(client)
        archive = (await until_archived(client)).backups.archive
        _, later = await archived_key(client)
    return StoredTimeline(f"{ARCHIVE}/{archive.timeline}", (*shared, *later)), shared, archive.archived_index


async def fill_restored_timeline(region: Recording, shared: list[bytes]) -> tuple[StoredTimeline, str]:
    """Kills the node during an outage of the archive. Also returns the key whose rotation then waits."""
    async with KeyClient(region.endpoints(), timeout=TIMEOUT_S) as client:
        await client.confirm_restore(revocations_repeated=True)
        await void_a_command(client)
        key, later = await archived_key(client)
        place = region.folder / ARCHIVE
        moved = place.rename(region.folder / "unreachable")
        place.touch()
        await client.rotate_key_on_demand(key_id=key)
        archive = (await client.node_status()).backups.archive
        assert archive.waiting_keys == 1
    region.end()
    place.unlink()
    moved.rename(place)
    return StoredTimeline(f"{ARCHIVE}/{archive.timeline}", (*shared, *later)), key


async def void_a_command(client: KeyClient) -> None:
    await until_archived(client)  # After the snapshot, so that a restore must skip the command.
    with pytest.raises(errors.KMSInternalException):
        await client.iam.create_group(group_name="void")


async def archived_key(client: KeyClient) -> tuple[str, list[bytes]]:
    """Creates and rotates a key. Returns its id, and a ciphertext under each material."""
    key = (await client.create_key()).key_metadata.key_id
    old = await client.encrypt(key_id=key, plaintext=MESSAGE)
    return key, [old.ciphertext_blob, await encrypted_after_rotation(client, key)]


async def encrypted_after_rotation(client: KeyClient, key: str) -> bytes:
    await client.rotate_key_on_demand(key_id=key)
    while (await until_archived(client)).backups.archive.waiting_keys:  # noqa: ASYNC110 (another process)
        await trio.sleep(0.1)
    return (await client.encrypt(key_id=key, plaintext=MESSAGE)).ciphertext_blob


def hsm_rotation(region: Recording, *, first_host: int, is_interrupted: bool) -> list[str]:
    region.found(PlannedNode("a1", "room-a", f"{NETWORK}.{first_host}"))
    region.found_hsm_cluster(first_host + 1)
    region.fill_features()
    region.fill_hsm_cluster()
    region.run(*KEYCLUSTER, "hsm", "backup", "create", f"{CUSTODY}/hsm.backup", *OFFICER)
    if is_interrupted:
        region.rotate_hsm_cluster((FOLDER / "interrupted_rotation.py",))
    else:
        region.rotate_hsm_cluster(KEYCLUSTER)
        region.generate_application_key("rotated")
        region.stop()
    return [FEATURES, TRAIL, HSM, CUSTODY]


def automatic_hsm_backups(region: Recording) -> list[str]:
    """The application key "later" is missing from each member's first backup."""
    region.found(PlannedNode("a1", "room-a", f"{NETWORK}.60"))
    region.found_hsm_cluster(61)
    region.fill_features()
    region.fill_hsm_cluster()
    (region.folder / HSM_BACKUPS).mkdir()
    # The cluster stores an absolute path. This one leads into the recording, wherever it is unpacked.
    region.run(*KEYCLUSTER, "hsm", "backup", "enable", f"/proc/self/cwd/{HSM_BACKUPS}", *OFFICER)
    region.generate_application_key("later")
    region.wait_for_hsm_backups()
    region.stop()
    return [FEATURES, TRAIL, HSM, CUSTODY, HSM_BACKUPS]


def standby_and_quorum(region: Recording) -> list[str]:
    settings = f'[archive]\nobjects = "../{ARCHIVE}"\n'
    region.found(PlannedNode(MAIN, "site-a", f"{NETWORK}.70"))
    region.operate("recovery-key", "create", "--shares", "2/3", "--shares-to", "former-shares")
    region.create_recovery_key("--replace")
    region.stop()  # The archive begins only now, so that one set of shares opens all of it.
    region.config(MAIN).write_text(region.config(MAIN).read_text() + settings)
    region.start()
    trio.run(region.serve)
    ciphertexts = trio.run(lose_keys_in_rollback, region)
    rotated, returned, lost = ciphertexts

    region.admit(PlannedNode(STANDBY, "site-b", f"{NETWORK}.71", role="learner", settings=settings))
    for voter in (STANDBY, MAIN):
        region.operate("region", "switchover", voter)

    region.operate("access-key", "create", "--account", ACCOUNT, "--scope", "daily", "--save", DAILY)
    region.change_endpoints({"ca_file": CA_FILE}, DAILY)
    for name in (CUSTODY, HSM):
        (region.folder / name).mkdir()
    (region.folder / HSM / PASSPHRASE).write_text("the officers' passphrase\n")
    region.run_approved_in_region("region", "quorum", "set", *region.create_officers("region"))
    for key in (rotated, returned):
        region.run_approved_in_region("key", "take-back", ARCHIVE, key, "--yes", *region.shares())
    expected = Expected(returned, lost, ciphertexts, trio.run(leave_request_open, region))
    (region.folder / EXPECTED).write_bytes(msgspec.json.encode(expected))
    region.stop()
    return [ARCHIVE, EXPECTED, SHARES, TRAIL, CUSTODY, HSM, DAILY]


async def lose_keys_in_rollback(region: Recording) -> dict[str, list[bytes]]:
    """Returns the ciphertexts of a key that loses its last rotation, and of two lost keys."""
    data, old_disk = region.folder / MAIN / "data", region.folder / "old-disk"
    async with KeyClient(region.endpoints(), timeout=TIMEOUT_S) as client:
        key, earlier = await archived_key(client)
        region.stop()
        shutil.copytree(data, old_disk)
        region.start()
        await region.serve()
        rotated = [*earlier, await encrypted_after_rotation(client, key)]
        ciphertexts = dict([(key, rotated), await archived_key(client), await archived_key(client)])
    region.stop()
    shutil.rmtree(data)
    old_disk.rename(data)
    timelines = f"{ARCHIVE}/*/*/snapshots"  # The node begins another once it has noticed the rollback.
    count = len([*region.folder.glob(timelines)])
    region.start()
    await until(lambda: len([*region.folder.glob(timelines)]) > count)
    region.stop()

    recovered = region.folder / "recovered.json"
    region.run(*KEYCLUSTER, "access-key", "recover", "--config", region.config(MAIN), "--save", recovered)
    region.start()
    async with KeyClient(read_endpoints(recovered), timeout=TIMEOUT_S) as client:
        await client.confirm_restore(revocations_repeated=True)
    return ciphertexts


async def leave_request_open(region: Recording) -> str:
    async with KeyClient(region.endpoints(), timeout=TIMEOUT_S) as client:
        with pytest.raises(errors.ApprovalRequiredException):
            await client.create_access_key(**UNAPPROVED_CALL)
        await until_archived(client)
        (request,) = (await client.describe_custody()).requests
    return request.approval_request_id


def device_key_and_cbc_seal(region: Recording) -> list[str]:
    """The device lacks AES-GCM while it seals the KMS node. The key store also has a ciphertext from before."""
    device = softhsm_device(region.folder / DEVICE, "seal", "data")
    faults = TokenFaults(build(region.folder), region.folder / "faults")
    faults.order("gcm", f"{CKR.MECHANISM_INVALID.value} always")
    machine = PlannedNode("a1", "room-a", f"{NETWORK}.80", seals=())
    machine.configure(region.folder)
    configure_device(region, faults.around(device))
    region.found(machine)
    assert b"keycluster/cbc/1" in (region.folder / "a1/data/node.sealed").read_bytes()
    region.found_hsm_cluster(81)
    region.fill_features()
    region.fill_hsm_cluster()
    region.stop()

    configure_device(region, device)
    for config in region.hsm_configs:
        region.start_hsm(config)
    region.start()
    trio.run(region.serve)
    region.run(*KEYCLUSTER, "hsm", "device", "adopt", "data", "--yes", *OFFICER)
    (region.folder / DEVICE_BLOB).write_bytes(trio.run(encrypted_under_new_store_key, region))
    region.run(*KEYCLUSTER, "hsm", "backup", "create", f"{CUSTODY}/hsm.backup", *OFFICER)
    region.stop()
    configure_device(region, None)
    return [FEATURES, TRAIL, HSM, CUSTODY, f"{DEVICE}/tokens", DEVICE_BLOB]


async def encrypted_under_new_store_key(region: Recording) -> bytes:
    root = features_of(region).root
    async with client_of(region.endpoints(), root.access_key_id, root.secret) as client:
        (store,) = (await client.describe_custom_key_stores()).custom_key_stores
        created = await client.create_key(origin="AWS_CLOUDHSM", custom_key_store_id=store.custom_key_store_id)
        return (await client.encrypt(key_id=created.key_metadata.key_id, plaintext=MESSAGE)).ciphertext_blob


def summarised_trail(region: Recording) -> list[str]:
    """The node runs across a midnight. So the first day has a day summary, and the second a key inventory."""
    region.set_clock(time.time() // DAY_S * DAY_S - 90)
    region.found(PlannedNode("a1", "room-a", f"{NETWORK}.90"))
    trio.run(use_keys, region)
    wait_for(lambda: "KeyInventory" in region.run(*KEYCLUSTER, "audit", "query", TRAIL), seconds_max=180)
    time.sleep(4 * DIGEST_S)
    region.stop()
    region.run(*KEYCLUSTER, "audit", "summarise", TRAIL)
    assert any((region.folder / TRAIL).glob(f"Summaries/{ACCOUNT}/days-1/**/*.gz"))
    (region.folder / BILL).write_text(region.run(*KEYCLUSTER, "audit", "usage", TRAIL, "--account", ACCOUNT, "--json"))
    return [TRAIL, BILL]


async def use_keys(region: Recording) -> None:
    async with KeyClient(region.endpoints(), timeout=TIMEOUT_S) as client:
        for calls in (0, 5, 20):
            key = (await client.create_key()).key_metadata.key_id
            for _ in range(calls):
                blob = (await client.encrypt(key_id=key, plaintext=MESSAGE)).ciphertext_blob
                await client.decrypt(ciphertext_blob=blob)


def accounts_in_each_state(region: Recording) -> list[str]:
    """The accounts are created and closed nine days ago. Today one is erased, and the node finishes the past days."""
    region.set_clock(time.time() - 9 * DAY_S)
    region.found(PlannedNode("a1", "room-a", f"{NETWORK}.120"))
    (region.folder / PLAINTEXT).write_bytes(MESSAGE)
    for name in STATES:
        region.operate("account", "create", name, "--save", f"{name}.json")
        own = ("--endpoints", f"{name}.json")
        region.run(*KEYCLUSTER, "key", "create", "--alias", "alias/data", *own)
        sealed = region.run(*KEYCLUSTER, "data", "encrypt", "--key", "alias/data", "--in", PLAINTEXT, *own)
        (region.folder / f"{name}.sealed").write_text(sealed)
        region.change_endpoints({"ca_file": CA_FILE}, f"{name}.json")
    (region.folder / GUARDRAIL).write_text(json.dumps(GUARDRAIL_POLICY))
    region.operate("account", "guardrail", "set", GUARDRAIL)
    region.operate("account", "suspend", "suspended")
    region.operate("account", "close", "closing")
    region.operate("account", "close", "erased", "--days", "7")
    region.note_head()
    region.stop()

    region.set_clock(time.time())
    region.start(program=(FOLDER / "eager_merges.py",))
    trio.run(region.serve)
    region.operate("region", "confirm-time")
    wait_for(lambda: STATES["erased"] in region.operate("account", "describe", "erased"))
    wait_for(lambda: any((region.folder / TRAIL).glob("Summaries/**/closed*/**/*")))
    (region.folder / ACCOUNT_LIST).write_text(region.operate("account", "list", "--json"))
    region.note_head()
    region.stop()
    region.run(*KEYCLUSTER, "audit", "summarise", TRAIL)
    until = time.strftime("%Y-%m-%d", time.gmtime(time.time() - DAY_S))
    (region.folder / UNTIL).write_text(until)
    (region.folder / RECORDS).write_text(region.run(*KEYCLUSTER, "audit", "query", TRAIL, "--until", until, "--json"))
    of_accounts = (f"{name}.{kind}" for name in STATES for kind in ("json", "sealed"))
    return [TRAIL, HEAD, ACCOUNT_LIST, RECORDS, UNTIL, *of_accounts]


def unfinished_theft(region: Recording) -> list[str]:
    """People and machines log in after the lock-out, which would end their sessions."""
    region.found(PlannedNode("a1", "room-a", f"{NETWORK}.130"))
    region.operate("account", "create", theft.TENANT, "--save", "tenant.json")
    region.run(*KEYCLUSTER, "key", "create", "--alias", "alias/data", "--endpoints", "tenant.json")
    region.operate("account", "quota", theft.TENANT, "--calls-per-second", str(theft.CALLS_PER_SECOND))
    region.note_head()
    (region.folder / theft.PUBLIC_KEY).write_text(json.loads((region.folder / HEAD).read_text())["publicKey"])
    region.operate("account", "export", theft.TENANT, theft.EXPORT, "--trail", TRAIL)
    region.operate("theft", "declare")
    region.operate("endpoints", "update")
    region.operate("theft", "lock-out", "--save", "operator.json")
    (region.folder / "operator.json").replace(region.folder / ENDPOINTS)
    (region.folder / theft.CONTENTS).write_bytes(msgspec.json.encode(trio.run(fill_during_theft, region)))
    region.stop()
    return [TRAIL, theft.CONTENTS, theft.EXPORT, theft.PUBLIC_KEY]


async def fill_during_theft(region: Recording) -> theft.Contents:
    tenant = read_endpoints(region.folder / "tenant.json").credentials
    async with KeyClient(region.endpoints(), timeout=TIMEOUT_S) as client:
        key = (await client.create_key()).key_metadata
        old = await client.encrypt(key_id=key.key_id, plaintext=MESSAGE)
        await client.rotate_key_on_demand(key_id=key.key_id)
        new = await client.encrypt(key_id=key.key_id, plaintext=MESSAGE)
        material = key.current_key_material_id
        await client.disable_key_material(key_id=key.key_id, key_material_id=material, accept_recent_use=True)
        return theft.Contents(
            *await sign_people_on(client),
            *await admit_machines(client),
            key_id=key.key_id,
            disabled_material=material,
            ciphertexts=(old.ciphertext_blob, new.ciphertext_blob),
            locked_out=(tenant.access_key_id, tenant.secret_access_key),
            open_items=await theft.open_items(client),
        )


async def sign_people_on(client: KeyClient) -> tuple[dict[str, str], dict[str, tuple[str, str]]]:
    """Returns the tokens and the sessions."""
    issuer, audience = TokenIssuer(), "keycluster"
    await client.register_issuer(url=theft.ISSUER, audiences=[audience], keys=key_set(issuer))
    claim = {"claim_name": "groups", "claim_value": "staff"}
    await client.bind_operator(name=theft.BINDING, issuer=theft.ISSUER, audience=audience, scope="daily", **claim)
    tokens, sessions = {}, {}
    for name, group in {theft.PERSON: "staff", theft.REVOKED_PERSON: "staff", theft.OUTSIDER: "guests"}.items():
        claims = issuer.claims(time.time_ns(), iss=theft.ISSUER, aud=audience, sub=name, groups=[group])
        tokens[name] = issuer.token(claims)
        if group == "staff":
            session = await client.start_operator_session(web_identity_token=tokens[name])
            sessions[name] = session.access_key_id, session.secret_access_key
    await client.revoke_person(issuer=theft.ISSUER, subject=theft.REVOKED_PERSON)
    return tokens, sessions


async def admit_machines(client: KeyClient) -> tuple[dict[str, str], str, str, str]:
    """Returns the login's ARNs, a valid certificate, a revoked one, and the CRL's id."""
    api, ca = client.rolesanywhere, new_ca()
    valid, revoked = ca.issue(), ca.issue("CN=db2")
    anchor = (await api.create_trust_anchor(name="ca", source=ca.source, enabled=True)).trust_anchor.trust_anchor_arn
    trust = certificate_trust_policy(anchor)
    role = (await client.iam.create_role(role_name="machines", assume_role_policy_document=trust)).role.arn
    profile = (await api.create_profile(name="machines", role_arns=[role], enabled=True)).profile.profile_arn
    crl = (await api.import_crl(name="ca", trust_anchor_arn=anchor, crl_data=ca.crl(revoked), enabled=True)).crl
    login = {"trust_anchor_arn": anchor, "profile_arn": profile, "role_arn": role}
    await theft.log_in(client, login, valid.pem + valid.key_pem, time.time())
    return login, valid.pem + valid.key_pem, revoked.pem + revoked.key_pem, crl.crl_id


def killed_under_load(region: Recording, *, first_host: int, is_dead: bool) -> list[str]:
    """The last node is killed first, so its log lags. If it `is_dead`, it stays a member, but its disk is lost."""
    machines = [PlannedNode(f"{az}1", f"room-{az}", f"{NETWORK}.{host}") for host, az in enumerate("abc", first_host)]
    region.found(machines[0])
    for machine in machines[1:]:
        region.admit(machine)
    acknowledged = trio.run(kill_during_writes, region, machines[-1].name)
    (region.folder / ACKNOWLEDGED).write_bytes(msgspec.json.encode(acknowledged))
    if is_dead:
        shutil.rmtree(region.folder / machines[-1].name)
    return [ACKNOWLEDGED, TRAIL]


async def kill_during_writes(region: Recording, lagging: str) -> Acknowledged:
    acknowledged = Acknowledged()

    async def write(client: KeyClient, *, disables: bool) -> None:
        with suppress(errors.KeyClientError):
            while True:
                key = (await client.create_key(tags=[Tag(tag_key="team", tag_value="a")])).key_metadata.key_id
                blob = (await client.encrypt(key_id=key, plaintext=MESSAGE)).ciphertext_blob
                if disables:
                    await client.disable_key(key_id=key)
                    acknowledged.disabled.append(key)
                acknowledged.ciphertexts[key] = blob

    async with KeyClient(region.endpoints(), timeout=3) as client, trio.open_nursery() as nursery:
        for number in range(4):
            nursery.start_soon(partial(write, client, disables=number == 0))
        await until(lambda: len(acknowledged.ciphertexts) >= 50)
        await trio.to_thread.run_sync(region.end, lagging)
        await until(lambda: len(acknowledged.ciphertexts) >= 120)
        await trio.to_thread.run_sync(region.end)
    return acknowledged


SCENARIOS: dict[str, Callable[[Recording], list[str]]] = {
    "three-nodes": three_nodes,
    "setup": node_from_setup,
    "timelines": two_timelines,
    "hsm-rotated": partial(hsm_rotation, first_host=40, is_interrupted=False),
    "hsm-rotating": partial(hsm_rotation, first_host=50, is_interrupted=True),
    "hsm-automatic": automatic_hsm_backups,
    "standby": standby_and_quorum,
    "device": device_key_and_cbc_seal,
    "summaries": summarised_trail,
    "accounts": accounts_in_each_state,
    "theft": unfinished_theft,
    "killed-lagging": partial(killed_under_load, first_host=100, is_dead=False),
    "killed-dead": partial(killed_under_load, first_host=110, is_dead=True),
}
"""Each returns the files to pack besides the nodes and the endpoints file. Nodes that still run are then killed."""


def record(kind: str) -> None:
    archive = FOLDER / f"{kind}-{RELEASE}.tar.xz"
    if archive.exists():
        print(f"{archive.name} is there and stays as it is")
        return
    with tempfile.TemporaryDirectory() as folder:
        region = Recording(Path(folder))
        try:
            names = SCENARIOS[kind](region)
        finally:
            region.end()
        region.tidy()
        (region.folder / TIME).write_text(f"{time.time()}\n")
        pack(region.folder, [*names, *region.names, ENDPOINTS, CA_FILE, TIME], archive)
    print(f"{archive.name}: {archive.stat().st_size} bytes")


if __name__ == "__main__":
    install_test_libraries(released_python(RELEASE))
    for scenario in SCENARIOS:
        record(scenario)
