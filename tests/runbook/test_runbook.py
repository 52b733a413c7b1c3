"""docs/operate/runbook.md, followed to the letter. With `-s` it prints the commands and their output.

The tests share a region. Each but the last leaves it with three voters, and each can be run alone.
"""

import json
import re
import shutil
from collections.abc import Iterator
from datetime import UTC, datetime

import pytest

from keycluster.node.monitoring.snapshot import NO_RECORDS
from tests.support.paths import SUPPORT
from tests.support.runbook.machine import Machine, lacking
from tests.support.runbook.page import blocks
from tests.support.runbook.reader import AUDIT, TRAIL, Reader, node_of, section
from tests.support.runbook.wheels import build_release
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]
KEYS = 1_000
ACCOUNT = "123456789012"
ARCHIVE = "/srv/archive"


@pytest.fixture(scope="module")
def reader(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Reader]:
    if need := lacking():
        pytest.skip(f"machines need {need}")
    made = Reader(tmp_path_factory.mktemp("runbook"))
    try:
        made.install()
        made.make_keys(KEYS)
        yield made
    finally:
        made.end()


def asked(machine: Machine, path: str) -> str:
    return machine.run(f"curl --silent http://127.0.0.1:7900{path}")


def has_ended(machine: Machine) -> bool:
    return "inactive" in machine.run("systemctl is-active keycluster")


def test_install(reader: Reader) -> None:
    """The application can use the keys, and the other team sees none."""
    reader.check_ciphertexts("billing.json")
    assert "arn:" in reader.desk.run("keycluster key list --json")
    assert "arn:" not in reader.desk.run("keycluster key list --json --endpoints payments.json")


def test_nightly_backup(reader: Reader) -> None:
    """The unit's user creates a backup that `status` reports, with an access key that can't use KMS keys."""
    desk, machine = reader.desk, reader.rooms["c"]
    with section("Back up every night") as step:
        step(desk)
        assert "has the scope backup" in desk.run("keycluster key list --endpoints backup.json || true")
        shutil.move(desk.file("backup.json"), machine.file("backup.json"))
        shutil.copy(desk.file("region.ca.pem"), machine.file("."))
        step(machine)
        step(machine)
    [taken] = re.findall(r"as of (.*? UTC)", machine.run("keycluster backup verify /var/lib/keycluster-backup/*"))
    assert f"last verified backup: {taken}" in desk.run("keycluster status")


def test_restore(reader: Reader) -> None:
    """All machines are destroyed. Every ciphertext decrypts on new ones, and revocations stay in force."""
    desk, hosts = reader.desk, {room: machine.host for room, machine in reader.rooms.items()}
    key, withdrawn = desk.run("keycluster key create").strip(), reader.access_key_id("payments.json")
    desk.run("cp region.json before.json")
    with section("Back up") as step:
        assert "is whole" in step(desk)
    desk.run(f"keycluster access-key deactivate {withdrawn}; keycluster key disable {key}")
    wait_for(lambda: key in reader.recorded("DisableKey") and withdrawn in reader.recorded("DeactivateAccessKey"))
    wait_for(lambda: '"unsigned": []' in desk.run(f"keycluster audit verify {TRAIL} --json || true"))
    reader.lose("abc")

    first = reader.prepare("a", hosts["a"])
    shutil.copy(desk.file("region.backup"), first.file("."))
    first.run("install -m 600 -o keycluster region.backup /var/lib/keycluster/")
    with section("Restore") as step:
        step(first, reader.shares, SOURCE="/var/lib/keycluster/region.backup")
        reader.fetch_endpoints(first)
        assert reader.is_refused("before.json")
        desk.run("keycluster access-key create --account 210987654321 --save other.json")
        assert not reader.is_refused("other.json")
        found = step(desk, TRAIL=TRAIL)
        assert key in found
        assert withdrawn in found
        assert "work again" in step(desk, [("[y/N] ", "y")], TRAIL=TRAIL)
    for room in "bc":
        reader.join(room, hosts[room])
    reader.check_ciphertexts("billing.json")
    assert reader.is_refused("payments.json")
    assert "Disabled" in desk.run(f"keycluster key describe {key}")
    wait_for(lambda: '"RestoreRegion"' in reader.recorded("RestoreRegion"))


def current_material(reader: Reader, key: str) -> str:
    return re.findall(r'"CurrentKeyMaterialId": "(\w+)"', reader.desk.run(f"keycluster key describe {key} --json"))[0]


def rotate(reader: Reader, key: str) -> None:
    """Returns once the new material encrypts. Then the archive has every earlier write."""
    before = current_material(reader, key)
    reader.desk.run(f"keycluster key rotate {key}")
    wait_for(lambda: current_material(reader, key) != before)


def enable_archive(reader: Reader, key: str) -> None:
    [setting] = blocks("toml")["The archive"]
    reader.rooms["a"].run(f"install -d -m 700 -o keycluster {ARCHIVE}")
    reader.reconfigure(AUDIT + setting.replace("s3://backups/archive", ARCHIVE))
    wait_for(lambda: "is whole" in reader.desk.run(f"keycluster backup verify {ARCHIVE} || true"))
    reader.make_keys(20)
    rotate(reader, key)
    with section("Check the archive") as step:
        assert "restorable from" in step(reader.desk, ARCHIVE=ARCHIVE)
    assert "rehearsed" in reader.desk.run(f"keycluster backup verify {ARCHIVE} --decrypt", typed=reader.shares)


def release_during_outage(reader: Reader, key: str) -> None:
    """Leaves `released.b64`, a ciphertext under the released material."""
    desk, before = reader.desk, current_material(reader, key)
    desk.run(f"chmod 0 {ARCHIVE}; keycluster key rotate {key}")
    wait_for(lambda: f"can't archive to {ARCHIVE}: Permission denied" in desk.run("keycluster status || true"))
    reader.make_keys(20)
    reader.check_ciphertexts("billing.json")
    assert current_material(reader, key) == before
    with section("If the store is unreachable") as step:
        step(desk)
    wait_for(lambda: current_material(reader, key) != before)
    desk.run(f"echo released | keycluster data encrypt --key {key} > released.b64; chmod 700 {ARCHIVE}")


def recover_deleted_key(reader: Reader, key: str) -> None:
    desk, account = reader.desk, "555555555555"
    desk.run(f"keycluster access-key create --account {account} --save victim.json")
    victim = "export KEYCLUSTER_ENDPOINTS=victim.json\n"
    deleted = desk.run(victim + "keycluster key create").strip()
    desk.run(victim + f"echo data key | keycluster data encrypt --key {deleted} > deleted.b64")
    desk.run(victim + f"keycluster key schedule-deletion {deleted} --days 7")
    before = datetime.now(UTC).replace(tzinfo=None).isoformat()
    assert "KMSInvalidStateException" in desk.run(victim + "keycluster data decrypt --in deleted.b64 || true")
    replacement = desk.run(victim + "keycluster key create").strip()
    rotate(reader, key)

    # A running region adds to its archive and its trail, so it pauses while they are compared.
    originals = list(reader.rooms.values())
    for machine in originals:
        machine.run("systemctl stop keycluster")
    fingerprint = f"find {ARCHIVE} {TRAIL} -type f -exec sha256sum {{}} + -o -print | sort"
    untouched = desk.run(fingerprint)
    second = reader.prepare("r", settings=AUDIT.replace(TRAIL, "/var/lib/keycluster/trail"))
    with section("Recover a deleted key") as step:
        assert replacement in step(second, reader.shares, ARCHIVE=ARCHIVE, BEFORE=before, KEY_ACCOUNT=account)
    shutil.copy(desk.file("deleted.b64"), second.file("."))
    there = "export KEYCLUSTER_ENDPOINTS=/etc/keycluster/region.json\n"
    second.run(there + f"keycluster key cancel-deletion {deleted}; keycluster key enable {deleted}")
    recovered = second.run(there + "keycluster data decrypt --in deleted.b64")
    assert recovered == "data key\n"
    old_key = json.loads(desk.file("victim.json").read_text())
    old_key["regions"] = json.loads(second.file("/etc/keycluster/region.json").read_text())["regions"]
    desk.file("stolen.json").write_text(json.dumps(old_key))
    desk.file("stolen.json").chmod(0o600)
    assert reader.is_refused("stolen.json")
    second.run("systemctl stop keycluster")
    reader.lose("r")
    assert desk.run(fingerprint) == untouched

    for machine in originals:
        machine.run("systemctl start --no-block keycluster")
    for machine in originals:
        reader.until_serves(machine)
    desk.run(victim + f'printf %s "$DATA" | keycluster data encrypt --key {replacement} > new.b64', {"DATA": recovered})


@pytest.mark.timeout(1_200)
def test_archive(reader: Reader) -> None:
    """No backup has the newest keys and material, yet every ciphertext decrypts after all machines are destroyed."""
    desk, hosts = reader.desk, {room: machine.host for room, machine in reader.rooms.items()}
    key = desk.run("keycluster key create").strip()
    enable_archive(reader, key)
    release_during_outage(reader, key)
    recover_deleted_key(reader, key)

    desk.run(f"keycluster access-key create --account {ACCOUNT} --save revoked.json")
    desk.run(f"keycluster access-key deactivate {reader.access_key_id('revoked.json')}")
    reader.make_keys(20)
    rotate(reader, key)
    desk.run(f"echo rotated | keycluster data encrypt --key {key} > rotated.b64")
    wait_for(lambda: '"unsigned": []' in desk.run(f"keycluster audit verify {TRAIL} --json || true"))
    reader.lose("abc")

    first = reader.prepare("a", hosts["a"])
    with section("Restore") as step:
        assert "no writes after" in step(first, reader.shares, SOURCE=ARCHIVE)
        reader.fetch_endpoints(first)
        assert reader.is_refused("billing.json")
        assert "revokes" not in step(desk, TRAIL=TRAIL)
        assert "work again" in step(desk, [("[y/N] ", "y")], TRAIL=TRAIL)
    for room in "bc":
        reader.join(room, hosts[room])
    reader.check_ciphertexts("billing.json")
    for name in ("released", "rotated"):
        assert desk.run(f"keycluster data decrypt --in {name}.b64") == f"{name}\n"
    assert desk.run("keycluster data decrypt --in new.b64 --endpoints victim.json") == "data key\n"
    assert reader.is_refused("revoked.json")
    rotate(reader, key)
    assert desk.run(f"keycluster backup verify {ARCHIVE}").count("is whole") == 2

    reader.reconfigure(AUDIT)
    desk.run("keycluster region archive stop")
    rotate(reader, key)


def test_upgrade(reader: Reader) -> None:
    """Each node runs the new package. tests/region/test_upgrade.py covers different releases, under load."""
    build_release(reader.wheels, ".post1")
    for machine in reader.rooms.values():
        with section("Upgrade a region") as step:
            step(machine)
            assert re.search(rf"{node_of(machine)} .*\d +serves", step(reader.desk))
        assert '.post1"' in asked(machine, "/metrics")
    reader.check_ciphertexts()


def test_disk_full(reader: Reader) -> None:
    machine = reader.rooms["b"]
    used_mib = shutil.disk_usage(machine.file("/var/lib")).used >> 20
    machine.run(f"mount -o remount,size={used_mib + 32}M /var/lib")

    def is_noticed() -> bool:
        reader.check_ciphertexts()  # A node checks its disk when it has calls to record. The other nodes serve them.
        return NO_RECORDS in asked(machine, "/ready")

    wait_for(is_noticed)
    with section("Disk full") as step:
        assert NO_RECORDS in step(machine)
        machine.run("mount -o remount,size=4G /var/lib")
        step(machine)
    reader.until_serves(machine)


def test_clock_off(reader: Reader) -> None:
    machine = reader.rooms["c"]
    [packages] = machine.file("/opt/keycluster/lib").glob("*/site-packages")
    shutil.copy(SUPPORT / "runbook/wrong_clock.py", packages)
    machine.run("cd /opt/keycluster/lib/*/site-packages; chmod 644 wrong_clock.py; echo import wrong_clock > clock.pth")
    machine.run("systemctl restart keycluster; echo 120 > /run/clock-offset")
    wait_for(lambda: "clock is off" in str(reader.status()[node_of(machine)]["warnings"]))
    with section("Clock off") as step:
        assert re.search(r"clock is off by \+1\d\d s .* is not serving", step(reader.desk))
        step(machine)
        reader.until_serves(machine)
        step(reader.desk)


def test_seal_changed(reader: Reader) -> None:
    """The node serves without its old key files."""
    machine, passphrase = reader.rooms["c"], "correct horse battery staple"
    with section("Change a seal") as step:
        step(machine)
        reader.until_serves(machine)
        step(machine, [("New passphrase: ", passphrase), ("Once more: ", passphrase)])
        machine.run("rm /etc/keycluster/*.key")
        step(machine, [("Passphrase: ", passphrase)])
    reader.until_serves(machine)


def test_replace_a_machine(reader: Reader) -> None:
    old = reader.rooms["c"]
    reader.join("c")
    with section("Replace a machine") as step:
        step(reader.desk, NODE=node_of(old))
    wait_for(lambda: has_ended(old))
    assert set(reader.status()) == set(map(node_of, reader.rooms.values()))


def test_majority_lost(reader: Reader) -> None:
    """Keys that were acknowledged just before the loss survive."""
    reader.make_keys(20)
    reader.lose("bc")
    with section("Majority lost") as step:
        assert "known missing  nothing" in step(reader.rooms["a"], [("Type yes: ", "yes")])
    reader.check_ciphertexts()
    for room in "bc":
        reader.join(room)


def test_certificate(reader: Reader) -> None:
    """Clients work with the old certificate and with the new one."""
    authority = reader.desk.file("region.ca.pem")
    before = authority.read_text()
    with section("Certificate") as step:
        step(reader.desk)
        reader.check_ciphertexts()
        step(reader.desk)
    assert authority.read_text() != before
    reader.check_ciphertexts()


def test_last_operator_key_lost(reader: Reader) -> None:
    machine = reader.rooms["a"]
    reader.desk.run("mv region.json lost.json")
    with section("Last operator key lost") as step:
        step(machine)
        reader.fetch_endpoints(machine)
        step(reader.desk, LOST=reader.access_key_id("lost.json"))
    assert reader.is_refused("lost.json")
    reader.check_ciphertexts()


def test_key_compromised(reader: Reader) -> None:
    """A machine is stolen, with its seal and both kinds of access keys."""
    desk, stolen = reader.desk, node_of(reader.rooms["b"])
    desk.run(f"keycluster access-key create --account {ACCOUNT} --save applications.json")
    desk.run("cp region.json operators.json")
    operators, applications = map(reader.access_key_id, ("operators.json", "applications.json"))
    key = desk.run("keycluster key create").strip()
    reader.lose("b")
    with section("A machine, or a copy of its disk") as step:
        shown = step(desk, NODE=stolen)
        assert shown.index(operators) < shown.index(applications)
        [fingerprint] = re.findall(r"with the fingerprint (\w+)", shown)
        assert fingerprint in step(reader.rooms["a"])
        with section("An operator's access key") as inner:
            inner(desk, STOLEN=operators, ACCOUNT=ACCOUNT)
            inner(desk)
        with section("An application's access key") as inner:
            inner(desk, STOLEN=applications, ACCOUNT=ACCOUNT)
        step(desk, KEY=key)
    reader.join("b")
    assert reader.is_refused("operators.json")
    assert reader.is_refused("applications.json")
    reader.check_ciphertexts("new.json")


def test_all_seals_lost(reader: Reader) -> None:
    """Keys that are in no backup survive."""
    reader.make_keys(20)
    machine = reader.rooms["a"]
    reader.lose("bc")
    machine.run("systemctl stop keycluster; rm /etc/keycluster/seal.key")
    with section("When a seal is lost") as step:
        step(machine, reader.shares)
    reader.fetch_endpoints(machine)
    reader.check_ciphertexts()
