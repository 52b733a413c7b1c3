"""Paths are traced to their disks."""

from pathlib import Path

import pytest

from keycluster.node.common.seals.volatile import Mount
from keycluster.node.common.system import placement
from keycluster.node.common.system.placement import is_on_machine, share_disk, whole_disks


def test_paths_on_one_file_system_share_a_disk(tmp_path):
    assert share_disk(tmp_path / "seal.key", tmp_path / "data" / "not-yet")
    assert not share_disk(tmp_path, Path("/proc"))


def test_volumes_are_traced_through_partitions(tmp_path):
    """The directories are laid out as in sysfs: LVM on LUKS on a partition of sda, and on all of sdb."""
    for directory in ("sda/sda2", "sdb/slaves", "dm-0/slaves", "dm-1/slaves"):
        (tmp_path / directory).mkdir(parents=True)
    (tmp_path / "sda/sda2/partition").touch()
    for link, target in (("dm-0/slaves/sda2", "sda/sda2"), ("dm-1/slaves/dm-0", "dm-0"), ("dm-1/slaves/sdb", "sdb")):
        (tmp_path / link).symlink_to(tmp_path / target)
    assert [whole_disks(tmp_path / name) for name in ("dm-1", "sda/sda2", "none")] == [{"sda", "sdb"}, {"sda"}, set()]


@pytest.mark.parametrize(
    ("kind", "is_local"), [("ext4", True), ("fuse.fuse-overlayfs", True), ("nfs4", False), ("fuse.glusterfs", False)]
)
def test_only_network_file_systems_are_off_the_machine(monkeypatch, kind, is_local):
    monkeypatch.setattr(placement, "mount_of", lambda _: Mount(kind, "source"))
    assert is_on_machine(Path("/trail")) == is_local
