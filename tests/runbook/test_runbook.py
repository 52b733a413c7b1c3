"""The procedures in docs/operate/ and docs/incidents/, as printed. With `-s` it prints their output."""

import re
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from datetime import UTC, datetime

import pytest

from keycluster.node.kms.monitoring.snapshot import NO_RECORDS
from tests.support.integrations.minio import PASSWORD, USER
from tests.support.site.packages import NEXT_TARBALL
from tests.support.site.page import PAGES, blocks
from tests.support.site.site import ACCESS_KEY, CONFIG, HERE, TANG, Site, section, typed_shares
from tests.support.site.slips import DISK_BY_HAND, ENVIRONMENT
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1_800)]
ACCOUNT = "123456789012"
COMMANDS_MAX = 15
PASSPHRASE = [("officer's key: ", "correct horse battery staple"), ("Once more: ", "correct horse battery staple")]
WRITTEN_DOWN = [("written down: ", "yes")]
READY = f"keycluster node ready --config {CONFIG} || true"
CONFIRM = (
    f"keycluster region confirm-restore --trail s3://kms --env-file {ENVIRONMENT} --replay --accept-unsigned --yes"
)
ONE_DISK = {"KEYCLUSTER_ACCEPT_RISKS": "seal-on-data-disk"}


def current_material(site: Site, key: str) -> str:
    return re.findall(r'"CurrentKeyMaterialId": "(\w+)"', site.desk.run(f"keycluster key describe {key} --json"))[0]


def rotate(site: Site, key: str) -> None:
    """Returns once the new material encrypts. Then the archive has every earlier write."""
    before = current_material(site, key)
    site.desk.run(f"keycluster key rotate {key}")
    wait_for(lambda: current_material(site, key) != before)


def test_everyday_commands(site: Site) -> None:
    """They share one site, because none of them leaves a fault."""
    desk, authority = site.desk, site.desk.file("region.ca.pem")
    assert "arn:" not in desk.run("keycluster key list --json")
    with section("monitoring", "Doctor") as step:
        assert "advice: a, b, c: it can start only while its one seal" in step(desk)
    with section("monitoring", "Check a configuration") as step:
        assert "the bucket" not in step(site["a"])
    with section("load-balancing", "The public address") as step:
        assert '"Keys": []' in step(desk)  # The application's keys are in another account.
    with section("maintenance", "Rotate the domain key") as step:
        step(desk)
    before = authority.read_text()
    with section("maintenance", "Renew the CAs") as step:
        step(desk)
        site.check_application()
        step(desk)
    assert authority.read_text() != before

    desk.run("mv region.json lost.json")
    with section("outages", "Last operator key lost") as step:
        step(site["a"])
        site.fetch_endpoints(site["a"], "/etc/keycluster")
        step(desk, LOST=site.access_key_id("lost.json"))
    assert site.is_refused("lost.json")

    desk.run("mv region.json stolen.json")
    with section("stolen-credentials", "End a theft on a node") as step:
        step(site["a"])
        site.fetch_endpoints(site["a"], "/etc/keycluster")
    assert site.is_refused("stolen.json")
    site.check_application()


def test_restore(site: Site) -> None:
    """The newest keys, material, revocations and settings survive the loss of all machines."""
    desk = site.desk
    site.on_nodes(f"sed -i 's/days = 14/days = 90/' {CONFIG}; systemctl restart keycluster")
    # A node that becomes the leader makes its settings the region's at its archiver's next step, within 5 s.
    wait_for(lambda: "s3://kms/archive" in (shown := desk.run("keycluster status || true")) and "differ" not in shown)
    key = desk.run("keycluster key create").strip()
    site.make_keys(20)
    desk.run(f"keycluster access-key deactivate {site.access_key_id('payments.json')}")
    rotate(site, key)
    desk.run(f"echo rotated | keycluster data encrypt --key {key} > rotated.b64")
    commands = site.restore()
    assert commands <= COMMANDS_MAX
    assert f"These {commands} commands" in PAGES["restore"]
    site.check_application()
    assert desk.run("keycluster data decrypt --in rotated.b64") == "rotated\n"
    assert site.is_refused("payments.json")
    assert "archive: s3://kms/archive" in desk.run("keycluster status")
    site.on_nodes(f"grep 'keep_days = 90' {CONFIG}")
    assert desk.run("keycluster backup verify s3://kms --env-file bucket.env").count("is intact") == 2


def test_backups(site: Site) -> None:
    """A backup under a new recovery key restores the region, and the trail supplies a later revocation."""
    desk, machine = site.desk, site.add("h")
    desk.run("for name in a b; do age-keygen -o $name.key; age-keygen -y $name.key > $name.pub; done")
    desk.run("gpg --batch --passphrase '' --quick-generate-key c future-default; gpg --armor --export > c.asc")
    with section("backups", "Create or replace it") as step:
        step(desk, WRITTEN_DOWN)
    with section("backups", "Encrypt the shares to their custodians") as step:
        assert "share 1 of 3" in step(desk)
    shares = typed_shares(
        desk.run("gpgconf --kill all; keycluster recovery-key create --replace --shares 3/5", typed=WRITTEN_DOWN)
    )
    with section("backups", "Back up every night") as step:
        step(desk)
        assert "has the scope backup" in desk.run("keycluster key list --endpoints backup.json || true")
        shutil.move(desk.file("backup.json"), machine.file("backup.json"))
        shutil.copy(desk.file("region.ca.pem"), machine.file("."))
        machine.run("userdel keycluster-backup; rm /lib/systemd/system/keycluster-backup.*")  # As without the package.
        step(machine)
        step(machine)
    [taken] = re.findall(r"as of (.*? UTC)", machine.run("keycluster backup verify /var/lib/keycluster-backup/*"))
    assert f"last verified backup: {taken}" in desk.run("keycluster status")
    with section("backups", "Schedules and verification") as step:
        desk.run('systemd-run --same-dir -E KEYCLUSTER_ENDPOINTS bash -c "$BLOCK"', {"BLOCK": step.left.pop()})
    [name] = wait_for(lambda: re.findall(r"\S+\.kcbackup", site.aws("s3 ls --recursive s3://backups")))
    with section("backups", "Buckets") as step:
        assert "is intact" in step(desk, URL=f"s3://backups/{name}")
    with section("backups", "Back up") as step:
        assert "is intact" in step(desk)
    desk.run(f"keycluster access-key deactivate {site.access_key_id('payments.json')}")
    site.until_fit()  # It delivers the record.

    site.lose("abch")
    shutil.copy(desk.file("region.backup"), site.add("a").file("."))
    with section("restore", "From a backup") as step:
        step(site["a"], [*shares, *ACCESS_KEY], BACKUP="region.backup")
    site["a"].run(f"{CONFIRM} --endpoints region.json")
    site.check_application()
    assert site.is_refused("payments.json")


def test_archive(site: Site) -> None:
    """A node restarts during an outage of the store, and a restore to an earlier point takes a later key back."""
    desk, key = site.desk, site.desk.run("keycluster key create").strip()
    with section("backups", "Check the archive") as step:
        assert "restorable from" in step(desk, ARCHIVE="s3://kms")
    assert "rehearsed" in desk.run(
        "keycluster backup verify s3://kms --env-file bucket.env --decrypt", typed=site.shares
    )

    material = current_material(site, key)
    site["s3"].run("systemctl stop minio")
    desk.run(f"keycluster key rotate {key}")
    site["b"].run("systemctl restart keycluster")
    wait_for(lambda: "can't archive to s3://kms/archive" in desk.run("keycluster status"))
    site.check_application()
    assert current_material(site, key) == material
    with section("outages", "Bucket unreachable") as step:
        step(desk)
    wait_for(lambda: current_material(site, key) != material)
    site["s3"].run("systemctl start minio")

    second = site.add("d")
    second.file("kept.b64").write_text(desk.run(f"echo kept | keycluster data encrypt --key {key}"))
    before = datetime.now(UTC).replace(tzinfo=None).isoformat()
    desk.run(f"keycluster key schedule-deletion {key} --days 7 < /dev/null")
    later = desk.run("keycluster key create").strip()
    wait_for(lambda: "not backed up: 0 keys" in desk.run("keycluster status"))
    shutil.copy(desk.file("bucket.env"), second.file("."))
    second.environment |= ONE_DISK
    with section("restore", "Restore beside a running region") as step:
        shown = step(second, site.shares, BEFORE=before, KEY_ACCOUNT=ACCOUNT, SEAL="key-file")
    assert all(text in shown for text in (later, "aws.proxies", "public address", "systemctl enable --now keycluster"))
    assert second.run("keycluster data decrypt --in kept.b64 --endpoints /etc/keycluster/region.json") == "kept\n"
    assert desk.run("keycluster backup verify s3://kms --env-file bucket.env").count("is intact") == 1

    site.fetch_endpoints(second, "/etc/keycluster")
    with section("take-back", "Find the key") as step:
        assert later in step(desk, site.shares)
    with section("take-back", "Bring it back") as step:
        step(desk, [*site.shares, ("Type yes: ", "yes")], KEY=later)


def test_bucket_credentials(site: Site) -> None:
    """Running nodes take new ones, also for searches, and so does a node that has started without any."""
    search = "keycluster audit query --operation CreateUser --endpoints payments.json"
    pid = "systemctl show --property=MainPID keycluster"
    assert "billing" in site.desk.run(f"{search} --json")
    site["c"].run(f"sed -i /ACCESS_KEY/d {ENVIRONMENT}; systemctl restart keycluster")
    assert "needs AWS_ACCESS_KEY_ID" in site.doctor()["trail"]
    before, new = [machine.run(pid) for machine in site.nodes], [("id: ", USER), ("key: ", "new/secret+$#1")]
    unit = site["s3"].file("/etc/systemd/system/minio.service")
    unit.write_text(unit.read_text().replace(PASSWORD, new[1][1]))
    site["s3"].run("systemctl daemon-reload; systemctl restart minio")
    wait_for(lambda: "SignatureDoesNotMatch" in site.doctor().get("backups", ""))
    with section("maintenance", "Change the bucket's credentials") as step:
        step(site["a"], new)
        for host in "bc":
            step.again(site[host], new)
        step(site.desk)
    assert "billing" in site.desk.run(f"{search} --json")
    assert [machine.run(pid) for machine in site.nodes] == before


def test_majority_lost_and_an_absent_mount(site: Site) -> None:
    """The survivor has the newest keys. It then archives to a mount, which needs no sharing as it is alone."""
    desk, machine = site.desk, site["a"]
    site.make_keys(20)
    site.lose("bc")
    wait_for(machine.file("/var/lib/keycluster/data/quorum-lost").exists)  # No operator reacts before the node does.
    with section("outages", "Majority lost") as step:
        shown = step(machine, [("Type yes: ", "yes")])
    assert "known missing  nothing" in shown
    assert "node run" not in shown
    site.check_application()

    mount = "mount -t tmpfs nas /nas; install -d -o keycluster /nas/archive"
    machine.run(f"install -d -o keycluster /nas; {mount}; sed -i 's|s3://kms/archive|/nas/archive|' {CONFIG}")
    machine.run("keycluster setup", typed=[("Add them? (yes/no)", "yes")])
    machine.run("echo 'nas /nas broken nofail 0 0' >> /etc/fstab")
    site.cold_start()
    wait_for(lambda: "/nas isn't mounted" in desk.run("keycluster status || true"))
    desk.run("keycluster key create")  # It can't encrypt before the archive has it.
    assert machine.run("ls /nas") == ""
    machine.run(mount)
    site.make_keys(1)
    wait_for(lambda: "not backed up: 0 keys" in desk.run("keycluster status"))


def test_upgrade(site: Site, packages) -> None:
    """With the package and the tarball. tests/region/maintenance/test_upgrade.py has two releases under load."""
    desk, packaged, other = site.desk, site["a"], site.add("d", is_empty=True)
    shutil.copy(packages.tarball, other.file("."))
    other.run("tar -xf keycluster-*.tar.xz; keycluster-*/install; rm -r keycluster-*/")
    site.join(other, "room-d")
    other.run(NEXT_TARBALL)
    packaged.run("dpkg --install keycluster_*.deb")
    assert "from a new package is installed" in site.doctor()["upgrade"]
    assert "(restart due)" in desk.run("keycluster status")

    library, pid = "/usr/lib/*/libm.so.6", "systemctl show --property=MainPID keycluster"
    before = packaged.run(pid)
    shown = packaged.run(f"cp {library} new; mv new {library}; needrestart -r a -l < /dev/null | cat")
    assert re.search(r"(?s)deferred:.*keycluster\.service", shown)
    assert packaged.run(pid) == before

    with section("upgrade", "Upgrade a region") as step:
        step(packaged)
        step(other)
        shown = step(desk)
    assert re.search(r" d .* serves .*\.post1 01234567\n", shown)
    assert "restart due" not in shown
    assert "different releases" in site.doctor()["upgrade"]
    site.check_application()


def test_disk_full_and_clock_off(site: Site) -> None:
    machine = site["b"]
    machine.run(DISK_BY_HAND)
    used_mib = shutil.disk_usage(machine.file("/var/lib/keycluster")).used >> 20
    machine.run(f"mount -o remount,size={used_mib + 32}M /var/lib/keycluster")

    def is_noticed() -> bool:
        site.check_application()  # A node checks its disk when it has calls to record. The other nodes serve them.
        return NO_RECORDS in machine.run(READY)

    wait_for(is_noticed)
    with section("outages", "Disk full") as step:
        assert NO_RECORDS in step(machine)
        machine.run("mount -o remount,size=8G /var/lib/keycluster")
        site.until_serves("b")
        step(machine)

    shutil.copy(HERE / "chronyc", machine.file("/usr/local/bin"))
    shutil.copy(HERE / "wrong_clock.py", machine.file("."))
    modules = "/usr/lib/keycluster/current/lib/*/site-packages"
    machine.run(f"cd {modules}; install ~/wrong_clock.py .; echo import wrong_clock > clock.pth")
    machine.run("echo import site >> /usr/lib/keycluster/current/python._pth")
    machine.run("systemctl restart keycluster; echo 120 > /run/clock-offset")
    wait_for(lambda: "clock is off" in str(site.status()["b"]["warnings"]))
    with section("outages", "Clock off") as step:
        assert re.search(r"clock is off by \+1\d\d s .* is not serving", step(site.desk))
        step(machine)
        site.until_serves("b")
        step(site.desk)


def test_seals(site: Site) -> None:
    """Seals are added and changed. Without Tang the nodes are called sealed, and a data directory is restored."""
    machine, passphrase = site["c"], "correct horse battery staple"
    with section("seals", "Tang") as step:
        step(site["b"])
    site["b"].file("/etc/keycluster/add.toml").write_text(
        blocks("toml", PAGES["seals"])["Tang"][0].replace('"tang"', '"spare"')
    )
    site["b"].run(
        f"chmod 644 /etc/keycluster/add.toml; keycluster seal change --config {CONFIG} --add /etc/keycluster/add.toml"
    )
    machine.environment |= ONE_DISK
    with section("seals", "Change a seal") as step:
        step(machine, NEW="/etc/keycluster/seal-2.key", OLD="/etc/keycluster/tang-tang.example.net.jwe")
        step(machine, [("New passphrase: ", passphrase), ("Once more: ", passphrase)])
        machine.run("rm /etc/keycluster/*.key")
        step(machine, [("Passphrase: ", passphrase)])
    site.until_serves("c")

    site.make_keys(20)
    site["kms"].run("systemctl disable tangd.socket; rm /var/lib/tang/*.jwk")
    site.cold_start()
    wait_for(lambda: "a, b, c are sealed" in site.desk.run("keycluster status || true"))
    shown = site.desk.run("! keycluster doctor")
    assert "a, b, c are sealed" in shown
    assert "Start the" not in shown
    assert "sealed" in site["a"].run(READY)

    site["kms"].run("systemctl start tangd.socket")
    site.lose("bc")
    with section("seals", "When a seal is lost") as step:
        step(site["a"], site.shares, AZ="room-a", SEAL=TANG)
    site["a"].run("keycluster region confirm-restore --without-trail --endpoints region.json")
    site.check_application()


def test_replace_a_machine(site: Site) -> None:
    machine = site.add("d")
    machine.file("token").write_text(site.desk.run("keycluster node create-token --az room-c --json"))
    shown = machine.run(f"! keycluster setup --token-file token --seal {TANG} --host c.example.net", typed=ACCESS_KEY)
    assert "is the node at c.example.net" in shown
    site.join(machine, "room-c")
    with section("maintenance", "Replace a machine") as step:
        assert "the bucket's access key" in step(site.desk, NODE="c")
    wait_for(lambda: site["c"].run("systemctl is-active keycluster || true") == "failed\n")
    assert set(site.status()) == set("abd")
    wait_for(lambda: "d: none of" in site.desk.run("keycluster status"))
    site.update_proxy()
    site.until_fit()


def test_reuse_a_damaged_nodes_machine(site: Site) -> None:
    desk, machine = site.desk, site["c"]
    machine.run("systemctl stop keycluster; shred /var/lib/keycluster/data/state/state.db*")
    machine.run("! systemctl start keycluster")
    with section("maintenance", "Reuse the machine") as step:
        step(desk, AZ="room-c")
        shutil.move(desk.file("join.token"), machine.file("join.token"))
        [new] = re.findall(r"node (\S+) of .* is serving", step(machine, NODE="c", SEAL=TANG))
        step(desk, NODE="c")
    site.until_serves(new)
    assert set(site.status()) == {"a", "b", new}
    site.update_proxy()
    site.until_fit()
    site.check_application()


def test_key_compromised(site: Site) -> None:
    """An application's access key is stolen, then an operator's, and then a machine with its seal."""
    desk = site.desk
    desk.run("keycluster iam access-key create --user billing --save applications.json --endpoints payments.json")
    with section("stolen-credentials", "An application's access key") as step:
        assert "user/billing" in step(desk, STOLEN=site.access_key_id("applications.json"))
        step(desk, NAME="billing")
    assert site.is_refused("applications.json")
    site.check_application("new.json")

    desk.run("cp region.json operators.json")
    with section("stolen-credentials", "An operator's access key") as step:
        step(desk, STOLEN=site.access_key_id("operators.json"), ACCOUNT=ACCOUNT)
        step(desk)
    assert site.is_refused("operators.json")
    with section("theft", "Without a stolen node") as step:
        step(desk)

    site.lose("b")
    with section("theft", "Declare the theft") as step:
        [fingerprint] = re.findall(r"with the fingerprint (\w+)", step(desk, NODE="b"))
        assert fingerprint in step(site["a"])
    with section("theft", "Lock the thief out") as step:
        step(desk)
    assert all(map(site.is_refused, ("payments.json", "new.json")))
    with section("theft", "Let the accounts back in") as step:
        step(desk)
    with section("theft", "See what is left") as step:
        step.last_command_may_fail = True  # Items are open.
        step(desk)
    with section("theft", "Rotate the keys") as step:
        step(desk, [("Type yes: ", "yes")])
    with section("theft", "Disable the exposed material") as step:
        step(desk)
    with section("theft", "Finish") as step:
        step(desk, ACCOUNT=ACCOUNT)
    desk.run("keycluster theft status --endpoints safe.json")
    desk.run("keycluster theft enable-material; mv roots/*.json owner.json")
    site.join(site.add("b"), "room-b")
    site.update_proxy()
    site.check_application("owner.json")


@contextmanager
def officers_at_work(site: Site, names: str):
    """Carries each request to the officers, who approve it as the manual says. Yields the requests' descriptions."""
    desk, shown, is_over = site.desk, {}, threading.Event()

    def approve(request) -> None:
        shutil.copy(request, desk.file(request.name))
        for name in names:
            with section("custody", "Approve a command") as step:
                shown[request.name] = step(
                    desk, [("Type yes: ", "yes"), PASSPHRASE[0]], REQUEST=request.name, NAME=name
                )
            shutil.move(desk.file(f"{request.stem}-{name}.approval"), request.parent)

    def watch() -> None:
        while not is_over.wait(0.3):
            for machine in list(site.machines.values()):
                with suppress(FileNotFoundError, ProcessLookupError):  # The machine was just destroyed.
                    for request in machine.file("approvals").glob("*.request"):
                        if request.name not in shown:
                            approve(request)

    with ThreadPoolExecutor(1) as thread:
        watching = thread.submit(watch)
        try:
            yield shown.values()
        finally:
            is_over.set()
            watching.result()


def protect_custody(site: Site) -> None:
    """Takes the steps of custody.md in the page's order, including the one that is only in its prose."""
    desk = site.desk
    for text in PAGES["custody"].split("\n## ")[1:]:
        if text.startswith("Create a key for daily work"):
            with section("custody", "Create a key for daily work") as step:
                assert "set a quorum" in step(desk)
        elif text.startswith("Set a quorum"):
            with section("custody", "Set a quorum") as step:
                step(desk, PASSPHRASE, NAME="a")
                for name in "bcde":
                    step.again(desk, PASSPHRASE, NAME=name)
                assert site.access_key_id("payments.json") in step(desk)
        if re.search(r"`KEYCLUSTER_ENDPOINTS`\s+to\s+`daily.json`", text):
            desk.run("mkdir offline; mv region.json offline")
            desk.environment["KEYCLUSTER_ENDPOINTS"] = "/root/daily.json"


def test_under_a_quorum(site: Site) -> None:
    """A restore, the replacement of a machine and a stolen key need only the officers' approvals."""
    desk = site.desk
    with officers_at_work(site, "ab") as approved:
        protect_custody(site)
        assert "has the scope daily" in desk.run("! keycluster node create-token --az room-c")
        desk.run("mv offline/region.json .")
        desk.environment["KEYCLUSTER_ENDPOINTS"] = "/root/region.json"
        assert "needs approval by 2 of a, b, c" in desk.run("! keycluster node create-token --az room-c")
        site.variables["KEYCLUSTER_APPROVALS"] = desk.environment["KEYCLUSTER_APPROVALS"] = "/root/approvals"
        site.until_fit()
        site.restore()
    assert ["confirm the restore" in text for text in approved] == [False, True, False, False, False]
    site.check_application()

    for name in "bde":
        shutil.copy(desk.file(f"{name}.key.pub"), site["a"].file("/etc/keycluster"))
    with section("custody", "Replace lost officers") as step:
        step(site["a"])
    with officers_at_work(site, "de") as approved:
        site.join(site.add("d"), "room-c")
        [old] = (name for name in site.status() if name.startswith("c"))
        with section("maintenance", "Replace a machine") as step:
            step(desk, NODE=old)
        desk.run("cp region.json stolen.json")
        with section("stolen-credentials", "An operator's access key") as step:
            step(desk, STOLEN=site.access_key_id("stolen.json"), ACCOUNT=ACCOUNT)
            step(desk)
    assert len(approved) == 2
    assert site.is_refused("stolen.json")
    with section("custody", "Review custody changes") as step:
        step.last_command_may_fail = True  # The restore has left a gap in the trail.
        assert re.search(r"(?s)RestoreRegion.*RecoverQuorum.*d, e +issue a join token.*admit node d", step(desk))
    site.check_application()
