"""The recipes of docs/hsm/pkcs11.md, with the real programs and HSM nodes in processes."""

import ctypes
import getpass
import json
import os
import re
import signal
import socket
import ssl
import subprocess
import threading
import zipfile
from contextlib import closing, contextmanager
from ctypes import byref, c_ulong

import psutil
import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    PublicFormat,
    load_der_public_key,
    load_ssh_public_key,
)

from keycluster.client.hsm.client import HsmClient
from keycluster.client.hsm.credentials import read_credentials
from keycluster.client.hsm.pkcs11.mechanisms import MECHANISMS
from keycluster.cluster.wire.hsm import HsmRefusal
from keycluster.cluster.wire.hsm_applications import Attributes
from keycluster.cluster.wire.hsm_mechanisms import KeyType, Usage
from keycluster.cluster.wire.pkcs11 import CKA, CKK, CKM, CKO
from keycluster.node.common.pkcs11.structures import FunctionList
from tests.support.integrations.pkcs11 import (
    P11_KITS,
    PIN,
    REFERENCE,
    ReaderShell,
    build_signer,
    client_library,
    nginx,
    scripts,
    section,
)
from tests.support.node.hsm.applications import PASSWORD
from tests.support.node.hsm.member_processes import member_processes
from tests.support.ports import free_port
from tests.support.programs import program
from tests.support.waiting import wait_for

pytestmark = pytest.mark.timeout(600)
TOOL = 'tool() { pkcs11-tool --module "$MODULE" --login --pin env:PIN "$@"; }\n'
versions = pytest.mark.parametrize("version", P11_KITS)


@pytest.fixture(scope="module")
def members(tmp_path_factory):
    with member_processes(tmp_path_factory.mktemp("members")) as running:
        yield running


@pytest.fixture
def client(members):
    """alice's own client. It deletes her objects after the test."""
    with HsmClient(read_credentials(members.cluster.credentials("alice"))) as client:
        client.log_in(*PIN.split(":"))
        yield client
        for each in client.objects():
            client.delete(each.name)


@pytest.fixture
def shell(tmp_path, members, client):
    return ReaderShell(tmp_path, members)


@contextmanager
def loaded(shell, version, monkeypatch):
    """Loads p11-kit's client into this process. Yields a function that makes a call, which must succeed."""
    monkeypatch.setenv("P11_KIT_SERVER_ADDRESS", shell.variables["P11_KIT_SERVER_ADDRESS"])
    functions = ctypes.POINTER(FunctionList)()
    assert ctypes.CDLL(client_library(version)).C_GetFunctionList(byref(functions)) == 0

    def call(name, *arguments):
        function = ctypes.CFUNCTYPE(c_ulong)(getattr(functions.contents, name))
        assert function(*(c_ulong(each) if isinstance(each, int) else each for each in arguments)) == 0, name

    call("C_Initialize", None)
    try:
        yield call
    finally:
        call("C_Finalize", None)


def accepts(port):
    with closing(socket.socket()) as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@versions
def test_pkcs11_tool_generates_a_key_and_signs(shell, version):
    output = shell.follow("pkcs11-tool", MODULE=client_library(version))
    assert "Verified OK" in output
    assert "sensitive, always sensitive, never extractable, local" in output


@versions
def test_the_page_lists_the_mechanisms_of_each_version(shell, version, monkeypatch):
    rows = [line.split("|") for line in section("Mechanisms", REFERENCE).splitlines() if line.startswith("| `")]
    column = 3 if version == "0.24" else 4
    listed = {name for row in rows if row[column].strip() == "yes" for name in re.findall(r"CKM_(\w+)", row[1])}
    numbers, count = (c_ulong * 64)(), c_ulong(64)
    with loaded(shell, version, monkeypatch) as call:
        call("C_GetMechanismList", 0, numbers, byref(count))
    shown = {CKM(number).name for number in numbers[: count.value]}
    assert shown == listed
    setup = "keycluster hsm pkcs11 setup --credentials alice.toml --modules other"
    setup += f" --client-library {client_library(version)}"
    blocked = {f"CKM_{CKM(number).name}" for number in MECHANISMS if CKM(number).name not in shown}
    assert set(json.loads(shell.run(f"{setup} --json"))["BlockedMechanisms"]) == blocked
    assert ("can't pass on these mechanisms" in shell.run(setup)) is bool(blocked)
    assert version == "0.24" or listed == {CKM(number).name for number in MECHANISMS}


@versions
def test_pkcs11_tool_imports_a_key_and_passes_parameters(shell, version):
    """PSS and OAEP have parameters, whose encoding depends on the version."""
    script = """
        openssl req -x509 -newkey rsa:2048 -noenc -keyout key.pem -subj /CN=x -outform DER -out certificate.der
        openssl pkey -in key.pem -pubout -out public.pem
        tool --write-object key.pem --type privkey --id 02 --label imported
        tool --write-object certificate.der --type cert --id 02
        tool --read-object --type cert --id 02 --output-file read.der
        cmp certificate.der read.der
        echo -n message | openssl dgst -sha256 -binary > digest
        tool --sign --id 02 -m RSA-PKCS-PSS --hash-algorithm SHA256 --mgf MGF1-SHA256 -i digest -o signature
        openssl pkeyutl -verify -pubin -inkey public.pem -in digest -sigfile signature \\
            -pkeyopt rsa_padding_mode:pss -pkeyopt digest:sha256
        openssl pkeyutl -encrypt -pubin -inkey public.pem -in digest -out ciphertext \\
            -pkeyopt rsa_padding_mode:oaep -pkeyopt rsa_oaep_md:sha256
        tool --decrypt --id 02 -m RSA-PKCS-OAEP --hash-algorithm SHA256 --mgf MGF1-SHA256 -i ciphertext -o plaintext
        cmp digest plaintext
    """
    shell.run(TOOL + script, MODULE=client_library(version))


@pytest.mark.parametrize("version", ["0.25", "0.26"])
def test_pkcs11_tool_derives_a_shared_secret(shell, client, version):
    peer = ec.generate_private_key(ec.SECP256R1())
    public_key = peer.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    (shell.directory / "peer.der").write_bytes(public_key)
    script = """
        tool --keypairgen --key-type EC:prime256v1 --usage-derive --id 03
        tool --derive -m ECDH1-DERIVE --id 03 -i peer.der -o secret
    """
    shell.run(TOOL + script, MODULE=client_library(version))
    [key] = client.objects()
    assert (shell.directory / "secret").read_bytes() == peer.exchange(ec.ECDH(), load_der_public_key(key.public))


@pytest.mark.parametrize("version", ["0.25", "0.26"])
def test_aes_gcm_encrypts_as_another_implementation_does(shell, version, monkeypatch):
    def structures(*fields):
        """Packs integers, and pointers to the buffers, which the caller keeps alive."""
        words = [each if isinstance(each, int) else ctypes.cast(each, ctypes.c_void_p).value for each in fields]
        return (c_ulong * len(words))(*words)

    material, nonce, aad = bytes(range(32)), b"twelve bytes", b"header"
    secret_key, aes = structures(CKO.SECRET_KEY), structures(CKK.AES)
    template = structures(CKA.CLASS, secret_key, 8, CKA.KEY_TYPE, aes, 8, CKA.VALUE, material, 32)
    parameters = structures(nonce, 12, 96, aad, len(aad), 128)
    session, key, output, size = c_ulong(), c_ulong(), ctypes.create_string_buffer(64), c_ulong(64)
    with loaded(shell, version, monkeypatch) as call:
        call("C_OpenSession", 0, 6, None, None, byref(session))
        call("C_Login", session, 1, PIN.encode(), len(PIN))
        call("C_CreateObject", session, template, 3, byref(key))
        call("C_EncryptInit", session, structures(CKM.AES_GCM, parameters, 48), key)
        call("C_Encrypt", session, b"message", 7, output, byref(size))
    assert output.raw[: size.value] == AESGCM(material).encrypt(nonce, b"message", aad)


@versions
def test_threads_and_a_forked_child_sign_with_the_same_handles(shell, version):
    output = shell.run(f'{build_signer(shell.directory)} "$MODULE" "$PIN" 8 0.5 fork', MODULE=client_library(version))
    assert [int(rate) > 0 for rate in output.split()] == [True, True]


def test_the_usual_mistakes_are_explained(shell):
    output = shell.run(TOOL + "tool --list-objects", PIN="only the password", status=1)
    assert "keycluster: CKR_PIN_INCORRECT: the PIN must have the form alice:PASSWORD" in output
    output = shell.run(TOOL + "tool --keypairgen --key-type rsa:1024", status=1)
    assert "2048, 3072, 4096" in output
    output = shell.run(TOOL + "rm alice.toml; tool --list-objects", status=1)
    assert "alice.toml can't be read" in output


def test_the_module_file_registers_the_token_with_the_proxy(shell):
    """p11-kit ignores root's own module files, so the program runs under another user id, in a user namespace."""
    script = 'unshare --map-user=1000 pkcs11-tool --module "$(jq -r .ProxyLibrary setup.json)" --list-token-slots'
    output = shell.run(f"unset P11_KIT_SERVER_ADDRESS; {script}", XDG_CONFIG_HOME=str(shell.directory / ".config"))
    assert re.search(r"token label\s*: alice\n\s*token manufacturer\s*: Keycluster", output)


def test_openssl_issues_a_certificate(shell):
    assert "host.crt: OK" in shell.follow("OpenSSL as a CA")


def test_the_ssh_recipe_selects_no_shared_key(tmp_path):
    with member_processes(tmp_path) as members:
        (tmp_path / "shell").mkdir()
        shell = ReaderShell(tmp_path / "shell", members)
        members.set_user("mallory")
        with HsmClient(read_credentials(members.cluster.credentials("mallory"))) as mallory:
            mallory.log_in("mallory", PASSWORD)
            for label in ("backup ssh", "x\nssh"):
                mallory.share(mallory.generate_key(KeyType.P256, Usage.SIGN, Attributes(label)).name, "alice")
            planted = [load_der_public_key(each.public) for each in mallory.objects()]
        shell.run(scripts("SSH")[0])
        [line] = (shell.directory / "ssh.pub").read_bytes().splitlines()
        assert load_ssh_public_key(line) not in planted


def test_ssh_logs_in(shell):
    generate, log_in = scripts("SSH")
    shell.run(generate + "ssh-keygen -q -t ed25519 -N '' -f host_key")
    directory, port = shell.directory, free_port()
    (directory / "sshd_config").write_text(
        f"ListenAddress 127.0.0.1:{port}\nHostKey {directory}/host_key\nAuthorizedKeysFile {directory}/ssh.pub\n"
        "AuthenticationMethods publickey\nStrictModes no\nUsePAM no\nPidFile none\nPermitUserRC no\n"
    )
    (directory / "known_hosts").write_text(f"[127.0.0.1]:{port} {(directory / 'host_key.pub').read_text()}")
    (directory / "ssh_config").write_text(
        f"Host my-server\nHostName 127.0.0.1\nPort {port}\nUser {getpass.getuser()}\n"
        f"UserKnownHostsFile {directory}/known_hosts\n"
    )
    (directory / "askpass").write_text('#!/bin/sh\necho "$PIN"\n')
    (directory / "askpass").chmod(0o700)
    command = [program("sshd"), "-D", "-e", "-f", directory / "sshd_config"]
    if os.getuid() == 0:  # sshd then needs /run/sshd, which it gets in a mount namespace of its own.
        command = [
            "unshare",
            "--mount",
            "sh",
            "-c",
            'mount -t tmpfs run /run && mkdir /run/sshd && exec "$@"',
            "-",
            *command,
        ]
    with subprocess.Popen(command) as server:
        try:
            wait_for(lambda: server.poll() is not None or accepts(port))
            script = log_in.replace("ssh -I", "ssh -F ssh_config -I")
            asking = {"SSH_ASKPASS": str(directory / "askpass"), "SSH_ASKPASS_REQUIRE": "force"}
            assert "logged in" in shell.run(script, **asking)
            assert "Permission denied" in shell.run(script, PIN="alice:wrong password", status=255, **asking)
        finally:
            server.terminate()


def test_keytool_generates_a_key_and_jarsigner_signs(shell, client):
    with zipfile.ZipFile(shell.directory / "app.jar", "w") as jar:
        jar.writestr("hello.txt", "hello")
    output = shell.follow("Java")
    assert "code, PrivateKeyEntry" in output
    assert "jar verified." in output
    key, certificate = sorted(client.objects(), key=lambda each: each.key_type is None)
    assert (key.is_imported, key.attributes.id, certificate.attributes.id) == (False, b"code", b"code")


def test_nginx_serves_tls_before_and_after_a_reload(shell):
    with nginx(shell) as (request, master):
        request(ssl.TLSVersion.TLSv1_2)
        request(ssl.TLSVersion.TLSv1_3)
        workers = set(master.children())
        master.send_signal(signal.SIGHUP)
        wait_for(lambda: not workers & set(master.children()))
        request(ssl.TLSVersion.TLSv1_3)


def workers_of(master):
    def running():
        return [child for child in master.children() if "worker process" in " ".join(child.cmdline())]

    wait_for(lambda: len(running()) == 2)
    return running()


def request_at(worker, master, request):
    """Suspends the other worker for one request, because the kernel decides which of them accepts a connection."""
    (other,) = set(workers_of(master)) - {worker}
    other.suspend()
    try:
        wait_for(lambda: other.status() == psutil.STATUS_STOPPED)
        request(ssl.TLSVersion.TLSv1_3)
    finally:
        other.resume()


def fail_during_a_lockout(members, master, request):
    """Locks alice, has each worker fail a handshake, and unlocks her."""
    with HsmClient(read_credentials(members.cluster.credentials("alice"))) as guesser:
        for number in range(5):
            with pytest.raises(HsmRefusal):
                guesser.log_in("alice", f"guess {number}")
    for place in members.places:  # Every worker has to log in again.
        members.kill(place)
        members.start(place)
        members.wait_until_serving(place)
    try:
        for worker in workers_of(master) * 4:
            with pytest.raises(OSError):  # noqa: PT011
                request_at(worker, master, request)
    finally:
        members.set_user("alice", is_new=False)


def test_nginx_recovers_from_a_lockout_without_a_reload(shell, members):
    with nginx(shell) as (request, master):
        for worker in workers_of(master):
            request_at(worker, master, request)
        fail_during_a_lockout(members, master, request)
        for worker in workers_of(master) * 4:
            request_at(worker, master, request)


def test_a_reload_replaces_workers_whose_first_login_failed(shell, members):
    """A worker logs in at its first handshake. If that fails, libp11 0.4.12 never tries again."""
    with nginx(shell) as (request, master):
        fail_during_a_lockout(members, master, request)
        workers = set(workers_of(master))
        master.send_signal(signal.SIGHUP)
        wait_for(lambda: not workers & set(master.children()))
        for worker in workers_of(master):
            request_at(worker, master, request)


def test_nginx_completes_every_handshake_while_members_are_killed_in_turn(shell, members):
    completed, failures, is_done, kills = [], [], threading.Event(), 6

    def load(request, version):
        while not is_done.is_set():
            try:
                request(version)
                completed.append(version)
            except (OSError, AssertionError) as error:
                failures.append(error)

    def wait_for_handshakes():
        target = len(completed) + 100
        wait_for(lambda: failures or len(completed) >= target)

    with nginx(shell) as (request, _):
        protocols = [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3] * 2
        threads = [threading.Thread(target=load, args=(request, version)) for version in protocols]
        for thread in threads:
            thread.start()
        try:
            for kill in range(kills):
                place = kill % len(members.places)
                wait_for_handshakes()
                members.kill(place)
                wait_for_handshakes()
                members.start(place)
                members.wait_until_serving(place)
        finally:
            is_done.set()
            for thread in threads:
                thread.join()
    print(f"{len(completed)} handshakes, {len(failures)} failed, {kills} kills")
    assert failures == []
