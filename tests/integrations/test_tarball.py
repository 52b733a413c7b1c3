"""The tarball runs where nothing is installed: on Debian 13 without Python, and on arm64 under qemu-user.

The systems come from debootstrap, and are entered with chroot as an ordinary user. `KEYCLUSTER_TARBALLS` names a
directory that keeps the tarballs and the systems from run to run.
"""

import json
import os
import re
import shutil
import ssl
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import boto3
import pytest

from tests.support.node.common.seals import command_seal
from tests.support.paths import TESTS
from tests.support.ports import free_address, free_port
from tests.support.processes import ServerProcess
from tests.support.programs import program
from tests.support.site.kept_directory import kept_directory

pytestmark = [pytest.mark.timeout(3_600), pytest.mark.skipif(os.geteuid() != 0, reason="debootstrap needs root")]
USER = 1_234
HOME = "/home/my files"
KEYCLUSTER, PYTHON = f"{HOME}/tree/bin/keycluster", f"{HOME}/tree/bin/python"
SOFTHSM = "/usr/lib/softhsm/libsofthsm2.so"
ENTER = """mount -t proc proc "$0/proc"; mount --rbind /dev "$0/dev"; exec chroot --userspec "$USER:$USER" "$0" "$@" """
AWS = {"AWS_ACCESS_KEY_ID": "AKIAEXAMPLE", "AWS_SECRET_ACCESS_KEY": "none", "AWS_EC2_METADATA_DISABLED": "true"}
HOSTILE = {"PYTHONHOME": "/nowhere", "PYTHONPATH": HOME, "PYTHONSTARTUP": f"{HOME}/trio.py", "PYTHONINSPECT": "1"}


@pytest.fixture(scope="module")
def kept(tmp_path_factory):
    with kept_directory("KEYCLUSTER_TARBALLS", tmp_path_factory.mktemp("tarballs")) as directory:
        if not any(directory.glob("*.tar.xz")):
            options = "--formats", "tarball", "--architectures", "amd64", "arm64", "--to", directory
            subprocess.run([sys.executable, "-m", "tools.package", *options], cwd=TESTS.parent, check=True)
        yield directory


def debootstrap(root, *options):
    if not (root / "finished").exists():
        mirror = os.environ.get("DEBIAN_MIRROR", "").split()
        command = [program("debootstrap"), "--variant=minbase", *options, "trixie", root, *mirror]
        subprocess.run(["unshare", "--mount", *command], stdout=subprocess.DEVNULL, check=True)
        (root / "finished").touch()
    return root


class System:
    """Debian 13, where an ordinary user has unpacked the tarball."""

    def __init__(self, root, tarball):
        self.root, self.home = root, root / HOME.removeprefix("/")
        shutil.rmtree(self.home, ignore_errors=True)
        self.home.mkdir()
        os.chown(self.home, USER, USER)
        shutil.copy(tarball, self.home)
        self.run("sh", "-ec", "tar -xf keycluster-*.tar.xz; mv keycluster-*/ tree")
        (self.home / "trio.py").write_text("raise SystemExit('the host chose this module')")

    def command(self, *words, user=USER):
        variables = [f"{name}={value}" for name, value in (HOSTILE | AWS | {"HOME": HOME, "PATH": "/usr/bin"}).items()]
        enter = ["env", f"USER={user}", "unshare", "--mount", "sh", "-ec", ENTER, str(self.root)]
        return [*enter, "env", "--ignore-environment", f"--chdir={HOME}", *variables, *words]

    def run(self, *words, user=USER):
        command = self.command(*words, user=user)
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
        print(done.stderr, file=sys.stderr)
        done.check_returncode()
        return done.stdout

    def found_region(self, name, seal):
        listeners = "".join(f'[{port}]\nlisten = "{free_address()}"\n' for port in ("peer", "native", "aws"))
        text = f'region = "on-prem-1"\nnode = "a"\naz = "a"\ndata = "{name}"\n{seal}{listeners}'
        (self.home / f"{name}.toml").write_text(text)
        self.run(KEYCLUSTER, "region", "init", "--config", f"{name}.toml", "--endpoints", f"{name}.json")
        self.run(KEYCLUSTER, "seal", "test", "--config", f"{name}.toml")


@pytest.fixture(scope="module")
def debian(kept):
    root = debootstrap(kept / "amd64", "--include=ca-certificates,softhsm2,xz-utils")
    assert not any(root.glob("usr/bin/python*"))
    return System(root, next(kept.glob("*-amd64.tar.xz")))


def check_calls(endpoints: Path):
    command = [sys.executable, "-m", "keycluster", "env", "--json", "--endpoints", endpoints]
    variables = json.loads(subprocess.check_output(command))
    keys = variables["AWS_ACCESS_KEY_ID"], variables["AWS_SECRET_ACCESS_KEY"]
    session = boto3.Session(*keys, region_name=variables["AWS_REGION"])
    kms = session.client("kms", endpoint_url=variables["AWS_ENDPOINT_URL"])
    key = kms.create_key()["KeyMetadata"]["Arn"]
    made = kms.generate_data_key(KeyId=key, KeySpec="AES_256")
    kms.rotate_key_on_demand(KeyId=key)
    assert kms.decrypt(CiphertextBlob=made["CiphertextBlob"])["Plaintext"] == made["Plaintext"]
    pair = kms.create_key(KeySpec="ECC_NIST_P256", KeyUsage="SIGN_VERIFY")["KeyMetadata"]["Arn"]
    signing = {"KeyId": pair, "Message": b"text", "SigningAlgorithm": "ECDSA_SHA_256"}
    assert kms.verify(Signature=kms.sign(**signing)["Signature"], **signing)["SignatureValid"]


def test_dev_serves_boto3(debian, tmp_path):
    words = "dev", "--dir", "region", "--port-base", free_port(32)
    with ServerProcess(*words, program=debian.command(KEYCLUSTER), log=tmp_path / "log") as dev:
        dev.wait_for_line("Ctrl-C")
        check_calls(debian.home / "region/endpoints.json")
        debian.run(KEYCLUSTER, "audit", "query", "--dir", "region")  # A helper process does the search.
        assert dev.stop() == 0, dev.output()


def test_the_benchmark_starts_its_processes(debian):
    options = "--seconds", "0.2", "--rounds", "1", "--keys", "100"
    assert "Encrypt" in debian.run(KEYCLUSTER, "test", "bench", *options)


def test_the_command_works_through_a_link_and_names_its_libraries(debian):
    (debian.home / "link").symlink_to(KEYCLUSTER)
    libraries = json.loads(debian.run("./link", "--version", "--json"))["libraries"]
    components = json.loads((debian.home / "tree/components.json").read_text())
    assert {component["name"]: component["version"] for component in components}.items() <= libraries.items()
    assert all(any((debian.home / "tree/licences" / component["name"]).iterdir()) for component in components)


def test_every_library_comes_from_the_tree_or_the_c_library(debian):
    """Protobuf falls back to Python code on a machine without libstdc++."""
    files = [debian.home / "tree/python", *debian.home.glob("tree/lib/**/*.so"), *debian.home.glob("tree/lib/*.kc.*")]
    lines = subprocess.check_output([program("readelf"), "--dynamic", *files], text=True).splitlines()
    needed = {line.partition("[")[2].rstrip("]") for line in lines if "(NEEDED)" in line}
    foreign = {name.partition(".")[0] for name in needed if not (debian.home / "tree/lib" / name).exists()}
    glibc = {"ld-linux-x86-64", "libc", "libdl", "libm", "libpthread", "librt", "libutil", "libgcc_s"}
    assert foreign - glibc == {"libstdc++"}


def test_openssl_trusts_the_system_s_cas_and_reads_no_configuration(debian):
    create = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=own -addext subjectAltName=DNS:own,IP:127.0.0.1"
    debian.run("sh", "-ec", f"{create} -keyout own.key -out own.crt 2>/dev/null")
    handshake = """if True:
        import socket, ssl, threading
        server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        server.load_cert_chain("own.crt", "own.key")
        client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        client.load_default_certs()
        here, there = socket.socketpair()
        accepting = server.wrap_socket(there, server_side=True, do_handshake_on_connect=False)
        threading.excepthook = lambda _: None
        threading.Thread(target=accepting.do_handshake).start()
        try:
            print(client.wrap_socket(here, server_hostname="own").group())
        except ssl.SSLCertVerificationError:
            print("refused")"""
    update = "PATH=/usr/sbin:/usr/bin update-ca-certificates"
    debian.run("sh", "-ec", f"rm -f /usr/local/share/ca-certificates/own.crt; {update} --fresh", user=0)
    assert debian.run(PYTHON, "-Ic", handshake) == "refused\n"
    debian.run("sh", "-ec", f"cp own.crt /usr/local/share/ca-certificates; {update}", user=0)
    assert debian.run(PYTHON, "-Ic", handshake) == "X25519MLKEM768\n"

    # OPENSSL_INFO_CONFIG_DIR, _ENGINES_DIR and _MODULES_DIR.
    directories = """if True:
        import ctypes, ssl
        info = ctypes.CDLL("libcrypto.kc.3").OPENSSL_info
        info.restype = ctypes.c_char_p
        print(*(info(number).decode() for number in (1001, 1002, 1003)))"""
    assert [path.startswith("/dev/null/") for path in debian.run(PYTHON, "-Ic", directories).split()] == [True] * 3

    [binding] = debian.home.glob("tree/lib/*/site-packages/cryptography/**/_rust*.so")
    assert re.findall(rb'(?:OPENSSL|MODULES)DIR: "(/\w+/\w+)', binding.read_bytes()) == [b"/dev/null"] * 2


def test_a_seal_in_aws_trusts_the_system_s_cas(debian):
    """It uses the CA of the previous test. The server refuses the call, which it gets only after a handshake."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(debian.home / "own.crt", debian.home / "own.key")
    with HTTPServer(("127.0.0.1", 0), BaseHTTPRequestHandler) as server, ThreadPoolExecutor() as pool:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        pool.submit(server.serve_forever)
        seal = f"""[[seal]]
            kind = "kms"
            key = "arn:aws:kms:us-east-1:123456789012:key/1234abcd-12ab-34cd-56ef-1234567890ab"
            url = "https://127.0.0.1:{server.server_port}"
            """
        try:
            with pytest.raises(subprocess.CalledProcessError) as failure:
                debian.found_region("aws", seal)
        finally:
            server.shutdown()
    assert "501" in failure.value.stderr


def test_a_vendor_s_module_gets_the_host_s_openssl(debian):
    load = f"import ctypes, hashlib, ssl; ctypes.CDLL({SOFTHSM!r}); print(open('/proc/self/maps').read())"
    loaded = {
        line.split(maxsplit=5)[-1] for line in debian.run(PYTHON, "-Ic", load).splitlines() if "libcrypto" in line
    }
    assert {path.rpartition("/")[2] for path in loaded} == {"libcrypto.kc.3", "libcrypto.so.3"}

    settings = f"{HOME}/softhsm2.conf"
    debian.run(
        "sh", "-ec", "mkdir tokens; echo 'directories.tokendir = tokens' >softhsm2.conf; umask 077; echo 1234 >pin"
    )
    create = "softhsm2-util --init-token --free --label seals --pin 1234 --so-pin 5678"
    debian.run("env", f"SOFTHSM2_CONF={settings}", *create.split())
    seal = f'[[seal]]\nkind = "pkcs11"\nmodule = "{SOFTHSM}"\ntoken = "seals"\nkey = "seal"\npin_file = "pin"\n'
    debian.found_region("token", f'{seal}variables.SOFTHSM2_CONF = "{settings}"\n')


def test_a_command_seal_gets_nothing_of_the_tree(debian):
    (debian.home / "secret").write_text(os.urandom(32).hex())
    debian.found_region("command", command_seal("own", "cat /proc/$$/environ /proc/$$/maps >seen; cat secret"))
    seen = (debian.home / "seen").read_text()
    assert seen.split("\0")[:-1] == ["PATH=/usr/bin"]
    assert HOME not in seen


def test_the_arm64_tree_serves_under_emulation(kept, tmp_path):
    """The kernel can't start the tree's child processes without binfmt_misc, and one node needs none."""
    root = debootstrap(kept / "arm64", "--foreign", "--arch=arm64")
    subprocess.run(["tar", "--strip-components=1", "-xf", next(kept.glob("*-arm64.tar.xz"))], cwd=tmp_path, check=True)
    python = program("qemu-aarch64-static"), "-L", root, tmp_path / "bin/python"
    assert subprocess.check_output([*python, "-c", "import os; print(os.uname().machine)"]) == b"aarch64\n"
    subprocess.run([*python, "-c", "import boto3, h2, obstore, yaml, keycluster.console.server"], check=True)
    words = "-m", "keycluster", "dev", "--dir", tmp_path / "region", "--nodes", "1", "--port-base", free_port(32)
    with ServerProcess(*words, program=python, log=tmp_path / "log") as dev:
        dev.wait_for_line("Ctrl-C")
        check_calls(tmp_path / "region/endpoints.json")
        assert dev.stop() == 0, dev.output()
