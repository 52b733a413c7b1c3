"""Runs the recipes of docs/hsm/pkcs11.md, and finds p11-kit's versions and SoftHSM2 behind them."""

import getpass
import os
import re
import shlex
import socket
import ssl
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest

from keycluster.node.common.pkcs11 import softhsm
from tests.support.node.hsm.applications import PASSWORD
from tests.support.paths import TESTS
from tests.support.ports import free_port
from tests.support.programs import INSTALLED, program
from tests.support.waiting import wait_for

PAGE = TESTS.parent / "docs/hsm/pkcs11.md"
REFERENCE = TESTS.parent / "docs/reference/pkcs11.md"
PIN = f"alice:{PASSWORD}"
P11_KITS = {
    "0.24": Path("/usr/lib", f"{os.uname().machine}-linux-gnu"),
    "0.25": INSTALLED.parent / "p11-kit-0.25.3/lib",
    "0.26": INSTALLED.parent / "p11-kit-0.26.5/lib",
}
"""The library directory for each wire format: Debian 12's, and two that `make programs` installs."""
PYTHON_PKCS11 = Path(os.environ.get("KEYCLUSTER_PYTHON_PKCS11", INSTALLED.parent / "python-pkcs11"))
"""A venv with python-pkcs11, and its source distribution."""


def section(heading, page=PAGE):
    return page.read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]


def scripts(heading):
    return re.findall(r"```sh\n(.*?)```", section(heading), re.DOTALL)


def client_library(version):
    path = P11_KITS[version] / "pkcs11/p11-kit-client.so"
    if not path.exists():
        pytest.fail(f"{path} isn't installed: see tests/integrations/README.md", pytrace=False)
    return str(path)


def python_pkcs11():
    path = PYTHON_PKCS11 / "bin/python"
    if not path.exists():
        pytest.fail(f"{path} isn't installed: see tests/integrations/README.md", pytrace=False)
    return path


def server_address(credentials, *options):
    command = [sys.executable, "-m", "keycluster", "hsm", "pkcs11", "serve", "--credentials", str(credentials)]
    return f"|{shlex.join([*command, *options])}"


def softhsm_variables(directory, version):
    """Creates a SoftHSM2 token with the PIN `PIN`. Returns the environment that serves it through p11-kit."""
    variables = dict(softhsm.variables(directory))
    command = [
        program("softhsm2-util"),
        "--init-token",
        "--free",
        "--label",
        "alice",
        "--pin",
        PIN,
        "--so-pin",
        "sososo",
    ]
    subprocess.run(command, env=variables, check=True, capture_output=True)
    server = program("p11-kit") if version == "0.24" else P11_KITS[version].parent / "bin/p11-kit"
    return variables | {"P11_KIT_SERVER_ADDRESS": f"|{server} remote {softhsm.library()}"}


def build_signer(directory):
    """Compiles signer.c, and returns the program."""
    source = Path(__file__).with_name("signer.c")
    subprocess.run(
        [program("cc"), "-std=c23", "-O2", "-pthread", "-o", directory / "signer", source, "-ldl"], check=True
    )
    return directory / "signer"


class ReaderShell:
    """The reader's directory, with alice's files. Each script runs after the commands of the section "Setup"."""

    def __init__(self, directory, members, options=""):
        self.directory = directory
        (directory / "bin").mkdir()
        (directory / "bin/keycluster").symlink_to(Path(sys.executable).with_name("keycluster"))
        for name in ("java", "keytool", "jarsigner"):  # Debian's own JDK is older.
            (directory / "bin" / name).symlink_to(program(name))
        (directory / "alice.toml").write_bytes(members.cluster.credentials("alice").read_bytes())
        (directory / "alice.password").write_text(f"{PASSWORD}\n")
        self.variables = {"PATH": f"{directory}/bin:/usr/bin:/bin:/usr/sbin", "HOME": str(directory), "LANG": "C.UTF-8"}
        # As root, the default directory would be the system's.
        setup = scripts("Setup")[0].replace(" --json", f" --modules .config/pkcs11/modules {options} --json")
        exported = self.run(f"{setup}\nenv -0")
        self.variables = dict(line.split("=", 1) for line in exported.split("\0") if line)

    def save_files(self, heading, replacements=()):
        for name, content in re.findall(r"Save\sthis\sas\s`(.+?)`:\n\n```\w+\n(.*?)```", section(heading), re.DOTALL):
            for old, new in replacements:
                assert old in content
                content = content.replace(old, new)  # noqa: PLW2901
            (self.directory / name).write_text(content)

    def follow(self, heading, **variables):
        self.save_files(heading)
        return self.run("\n".join(scripts(heading)), **variables)

    def run(self, script, *, status=0, **variables):
        """Runs a script, checks its exit status, and returns its output and error messages."""
        done = subprocess.run(
            ["bash", "-euo", "pipefail", "-c", script],
            cwd=self.directory,
            env=self.variables | variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            errors="replace",
            timeout=300,
            check=False,
        )
        assert done.returncode == status, done.stdout
        return done.stdout


@contextmanager
def nginx(shell):
    """Starts nginx as the page does. Yields a function that makes one request, with a full handshake."""
    port = free_port()
    # The workers run as this user, who can read the credentials, and nginx's temporary files stay in the directory.
    paths = "".join(f"{name}_temp_path tmp; " for name in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    shell.save_files("OpenSSL as a CA")
    shell.save_files(
        "nginx", [("8443", str(port)), ("user alice", f"user {getpass.getuser()}"), ("http {", f"http {{ {paths}")]
    )
    generate, start = scripts("nginx")
    shell.run(f"{generate}{start.strip()} > nginx.out 2>&1 || {{ cat nginx.out; exit 1; }}")
    pid_file = shell.directory / "nginx.pid"
    wait_for(lambda: pid_file.exists() and pid_file.read_text())
    master = psutil.Process(int(pid_file.read_text()))

    def request(version):
        tls = ssl.create_default_context(cafile=shell.directory / "www.crt")
        tls.minimum_version = tls.maximum_version = version
        with (
            socket.create_connection(("127.0.0.1", port), 60) as plain,
            tls.wrap_socket(plain, server_hostname="localhost") as stream,
            stream.makefile("rb") as response,
        ):
            stream.sendall(b"GET / HTTP/1.0\r\n\r\n")
            assert response.read().endswith(b"hello\n")

    try:
        yield request, master
    finally:
        master.terminate()
        wait_for(lambda: not pid_file.exists())
