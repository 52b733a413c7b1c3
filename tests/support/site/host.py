"""Debian systems from debootstrap, each booted with its own systemd in namespaces, as a container would be. Needs root.

A machine sees nothing of the host but its kernel and, in /opt/tools, the tests' Python packages. /proc/sys and /sys are
read-only, and it has its own cgroup. Machines connect to a bridge inside the first one, so no packet reaches the host's
network. `KEYCLUSTER_DEBIAN_ROOT` names a directory that keeps the system from run to run.
"""

import os
import pty
import select
import signal
import subprocess
import sysconfig
import termios
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from tests.support.programs import program
from tests.support.site.kept_directory import kept_directory
from tests.support.site.page import masked, on_screen
from tests.support.waiting import wait_for

PACKAGES = "systemd,systemd-sysv,dbus,xz-utils,ca-certificates,iproute2,curl,sudo,procps,clevis,tang,haproxy"
PACKAGES += ",nftables,age,gpg,gpg-agent,needrestart"
STEP_S_MAX = 1_800
COMMANDS_S_MAX = 240
HOSTS = {name: number for number, name in enumerate(("kms", "s3", "desk", *"abcdefgh"), start=1)}
NETWORK = "192.0.2"
ENVIRONMENT = {"PATH": "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "HOME": "/root", "LANG": "C.UTF-8"}
ENVIRONMENT |= {"NEEDRESTART_SUSPEND": "1", "SYSTEMD_PAGER": "", "AWS_EC2_METADATA_DISABLED": "true"}
UNSHARE = ("setpriv", "--pdeathsig", "KILL")  # A machine ends with the test's process at the latest.
UNSHARE += ("unshare", "--net", "--mount", "--pid", "--uts", "--ipc", "--cgroup", "--fork", "--kill-child")
BOOT = """
mkdir -p changes work root
mount -t overlay root -o "lowerdir=$LAYERS,upperdir=changes,workdir=work" root
cd root
hostname "$HOST"
echo "$HOST" > etc/hostname
: > etc/machine-id
mkdir -p opt/tools
mount --bind -o ro "$TOOLS" opt/tools
mount -t proc proc proc
mount --bind -o ro proc/sys proc/sys
mount -t sysfs -o ro sys sys
mount -t cgroup2 cgroup sys/fs/cgroup
mount -t tmpfs -o mode=755 run run
mount -t tmpfs -o mode=755 dev dev
cp -a /dev/{null,zero,full,random,urandom,tty} dev/
mkdir dev/pts dev/shm
mount -t devpts -o newinstance,ptmxmode=666 pts dev/pts
ln -s pts/ptmx dev/ptmx
ln -s /proc/self/fd dev/fd
pivot_root . mnt
umount --lazy /mnt
mount --make-rshared /
echo up
read -r
exec setpriv --bounding-set=-sys_module,-sys_time,-sys_rawio,-syslog,-audit_control,-audit_read \\
    env -i container=test /lib/systemd/systemd </dev/null >/dev/null 2>&1
"""

Typed = Sequence[tuple[str, str]]
"""Prompts, each with the line to type when it appears."""


def debian_system(directory: Path) -> Path:
    """Returns a minimal Debian 12 with `PACKAGES` and without Python, which no machine modifies."""
    with kept_directory("KEYCLUSTER_DEBIAN_ROOT", directory) as root:
        if not (root / "usr/sbin/needrestart").exists():
            mirror = os.environ.get("DEBIAN_MIRROR", "").split()
            command = [program("debootstrap"), "--variant=minbase", f"--include={PACKAGES}", "bookworm", root, *mirror]
            subprocess.run(["unshare", "--mount", *command], stdout=subprocess.DEVNULL, timeout=STEP_S_MAX, check=True)
    assert not any(root.glob("usr/**/bin/python*"))
    return root


def _own_cgroup() -> Path:
    mounts = (line.split() for line in Path("/proc/self/mounts").read_text().splitlines())
    [own] = (line[4:] for line in Path("/proc/self/cgroup").read_text().splitlines() if line.startswith("0::/"))
    return Path(next(place for _, place, kind, *_ in mounts if kind == "cgroup2"), own)


class SiteHost:
    """Its disk is the read-only `layers`, the uppermost first, and its own `changes`."""

    def __init__(self, host: str, folder: Path, *, layers: Sequence[Path], switch: SiteHost | None) -> None:
        self.host, self.folder, self.changes, self._switch = host, folder, folder / "changes", switch
        self.layers = layers
        self.environment = dict(ENVIRONMENT)
        self._cgroup = _own_cgroup() / f"keycluster-test-{os.getpid()}-{id(self)}"
        folder.mkdir(parents=True)
        self.boot()

    def boot(self) -> None:
        self._cgroup.mkdir(exist_ok=True)
        places = {"LAYERS": ":".join(map(str, self.layers)), "TOOLS": sysconfig.get_path("purelib")}
        process = self._process = subprocess.Popen(
            ["sh", "-c", 'echo $$ > "$0/cgroup.procs" && exec "$@"', self._cgroup, *UNSHARE, "bash", "-euc", BOOT],
            cwd=self.folder,
            env=ENVIRONMENT | places | {"HOST": self.host},
            umask=0o022,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        with process.stdin, process.stdout:
            assert process.stdout.readline() == b"up\n"
            self._plug_in()
            process.stdin.write(b"\n")
        wait_for(self.file("/run/systemd/private").exists)
        self.run("systemctl start basic.target")

    def _plug_in(self) -> None:
        pid, number = self._process.pid, HOSTS[self.host]
        if self._switch is None:
            self.run("ip link add eth0 type bridge")
        else:
            cable = f"ip link add port{pid} up master eth0 type veth peer name eth0 netns {pid}"
            at_switch = ["nsenter", "--net", f"--target={self._switch._process.pid}"]
            subprocess.run([*at_switch, *cable.split()], env=ENVIRONMENT, check=True)
        # A replacement gets the same MAC address, because other machines cache it for a minute.
        self.run(f"ip link set eth0 address 02:00:00:00:00:{number:02x} up; ip addr add {NETWORK}.{number}/24 dev eth0")

    def file(self, name: str) -> Path:
        """Returns the test's path to a file on this machine. Relative names start at root's home directory."""
        return Path(f"/proc/{self._process.pid}/root{Path('/root', name)}")

    def run(self, script: str, variables: Mapping[str, str] | None = None, typed: Typed = ()) -> str:
        """Runs a script in root's shell on a terminal, and returns the output. Every command must succeed."""
        __tracebackhide__ = True  # pytest would show the arguments, including typed secrets.
        assert self._process.poll() is None
        pid = self._process.pid
        enter = [
            "nsenter",
            f"--target={pid}",
            "--net",
            "--mount",
            "--uts",
            "--ipc",
            f"--pid=/proc/{pid}/ns/pid_for_children",
        ]
        ours, theirs = pty.openpty()
        modes = termios.tcgetattr(theirs)
        modes[3] &= ~termios.ECHO
        termios.tcsetattr(theirs, termios.TCSANOW, modes)
        shell = subprocess.Popen(
            [*enter, "bash", "-euo", "pipefail", "-c", f"cd\n{script}"],
            env={**self.environment, **(variables or {})},
            umask=0o022,
            stdin=theirs,
            stdout=theirs,
            stderr=theirs,
            start_new_session=True,
        )
        os.close(theirs)
        shown, answered, left, deadline = b"", 0, list(typed), time.monotonic() + COMMANDS_S_MAX
        with suppress(OSError):  # Reading fails once the other end of the terminal is closed.
            while select.select([ours], [], [], max(0, deadline - time.monotonic()))[0]:
                shown += os.read(ours, 65_536)
                if left and left[0][0].encode() in shown[answered:]:
                    os.write(ours, left.pop(0)[1].encode() + b"\n")
                    shown += b"(typed)\n"
                    answered = len(shown)
            shell.kill()
        os.close(ours)
        text = on_screen(shown)
        if shell.wait() or left:
            pytest.fail(f"{self.host}: status {shell.returncode} of\n{script}\n{masked(text)}", pytrace=False)
        return text

    def cut_power(self) -> None:
        """Kills all its processes. The disk stays for the next `boot`, even the writes that weren't synced."""
        if self._process.poll() is None:
            self.run("ip link delete eth0")  # Its closing sockets would otherwise still respond.
            for init in psutil.Process(self._process.pid).children():
                init.send_signal(signal.SIGKILL)
            self._process.wait(60)
        for directory, _, _ in os.walk(self._cgroup, topdown=False):
            with suppress(OSError):
                os.rmdir(directory)
