"""The tree's `install`, on an overlay of this machine. `integrations/test_installation.py` installs a whole tree."""

import shutil
import subprocess

import pytest

from tools.tree import NEEDRESTART, ROOT, write

OVERLAY = """
mount -t tmpfs changes changes
for name in etc usr var; do
    mkdir changes/$name changes/$name.work
    mount -t overlay $name -o "lowerdir=/$name,upperdir=changes/$name,workdir=changes/$name.work" /$name
done
mount -t tmpfs run /run
rm -rf /usr/lib/keycluster /usr/sbin/restorecon /usr/bin/restorecon
"""
"""Keeps all changes from the machine, and hides its systemd."""
RESTORECON = '#!/bin/sh\necho "$@"; test -x "$2/bin/keycluster" && ! test "$2" -ef /usr/lib/keycluster/current\n'
"""Stands in for SELinux's. It fails unless the release is complete, and no service can start it yet."""
INSTALL = {
    "tarball": "tree/install",
    "deb": "mkdir -p /usr/lib/keycluster/files; cp -a tree/. /usr/lib/keycluster/files; sh postinst configure",
}

pytestmark = pytest.mark.needs_host


@pytest.fixture
def machine(tmp_path):
    def run(script):
        command = ["unshare", "--mount", "--propagation", "private", "sh", "-ec", OVERLAY + script]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False)

    (tmp_path / "changes").mkdir()
    if shutil.which("unshare") is None or run("").returncode != 0:
        pytest.skip("needs root, a mount namespace and overlayfs")
    files = {"tree/bin/keycluster": "#!/bin/sh\n", f"tree/system/{NEEDRESTART}": "", "tree/system/usr/share/a": ""}
    files |= {"restorecon": RESTORECON, "postinst": (ROOT / "deploy/debian/postinst").read_text()}
    for name, text in (files | {"tree/install": (ROOT / "deploy/tree/install").read_text()}).items():
        write(tmp_path / name, text)
        (tmp_path / name).chmod(0o755)
    return run


@pytest.mark.parametrize("package", INSTALL)
def test_each_release_gets_its_selinux_labels_before_it_is_current(machine, package):
    once = f"{INSTALL[package]}; echo -R $(readlink /usr/lib/keycluster/current) >&2\n"
    done = machine(f"cp restorecon /usr/sbin\n{once}{once}")
    restored = [line for line in done.stdout.splitlines() if line.startswith("-R")]
    assert (done.returncode, restored) == (0, done.stderr.splitlines())
    assert len(set(restored)) == 2


def test_a_machine_without_selinux_hears_nothing_of_it(machine):
    done = machine("tree/install; test -e /usr/lib/keycluster/current")
    assert (done.returncode, done.stderr) == (0, "")


def test_labels_that_can_t_be_restored_give_a_warning(machine):
    done = machine("cp /bin/false /usr/sbin/restorecon; tree/install; test -e /usr/lib/keycluster/current")
    assert done.returncode == 0
    assert "restorecon -R /usr/lib/keycluster" in done.stderr
