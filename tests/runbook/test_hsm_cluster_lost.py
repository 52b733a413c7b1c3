"""The restore in docs/hsm/backups.md, exactly as printed, with the package and its service's user."""

import shutil

import pytest

from tests.support.site.site import BUCKET_VARIABLES, TANG, Site, section, typed_shares

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1_800)]
DISK, PLACE = "/media/officer", "s3://backups/hsm"
TENANT = f"--tenant {DISK}/tenant"
MEMBER = f"--config /etc/keycluster-hsm/hsm.toml {TENANT} --env-file bucket.env --seal key-file --az a"
MEMBER += " --accept-risk seal-on-data-disk"
PASSPHRASE = [("directory: ", "a long passphrase")]


def new_machine(site: Site, host: str):
    machine = site.add(host)
    machine.file("bucket.env").write_text(BUCKET_VARIABLES)
    machine.file("bucket.env").chmod(0o600)
    return machine


def carry_disk(source, target) -> None:
    """The files arrive as root's, as they do after a command on the workstation."""
    shutil.copytree(source.file(DISK), target.file(DISK))
    shutil.rmtree(source.file(DISK))


def test_restore_of_an_hsm_cluster(site: Site) -> None:
    site.lose("abc")
    desk, lost = site.desk, new_machine(site, "d")
    lost.run(f"install -d -o keycluster-hsm {DISK}")
    typed = [*PASSPHRASE, ("Once more: ", PASSPHRASE[0][1])]
    lost.run(f"keycluster hsm init {MEMBER} --node hsm-d --address d.example.net:7400 > /dev/null", typed=typed)
    lost.run("systemctl start keycluster-hsm")
    carry_disk(lost, desk)
    shares = typed_shares(desk.run(f"keycluster hsm backup new-key {TENANT}", typed=PASSPHRASE))
    desk.run(f"keycluster hsm service-user set survivor {TENANT} > /dev/null", typed=PASSPHRASE)
    desk.run(f"keycluster hsm backup enable {PLACE} {TENANT}", typed=PASSPHRASE)
    site.lose("d")

    first, second = new_machine(site, "e"), new_machine(site, "f")
    with section("hsm/backups.md", "Restore") as step:
        carry_disk(desk, first)
        step(first, [*PASSPHRASE, *shares], PLACE=PLACE, NODE="hsm-e", AZ="a", HOST="e.example.net", SEAL=TANG)
        carry_disk(first, second)
        step(second, PASSPHRASE, NODE="hsm-f", AZ="b", HOST="f.example.net", SEAL=TANG)
        carry_disk(second, desk)
        step(desk, PASSPHRASE, PLACE=PLACE)
    assert desk.run(f"keycluster hsm status {TENANT}", typed=PASSPHRASE).count(" serves ") == 2
    assert "survivor" in desk.run(f"keycluster hsm service-user list {TENANT}", typed=PASSPHRASE)
