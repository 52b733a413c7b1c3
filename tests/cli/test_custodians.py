"""Shares that are encrypted to their custodians, with the real `age` and GnuPG."""

import base64
import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
from argparse import Namespace
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

from keycluster.cli.common.output import CommandFailed
from keycluster.cli.common.recovery_shares import ask_for_recovery_key, can_hand_out, new_recovery_key
from keycluster.cluster.crypto.recovery_key_id import recovery_key_id
from keycluster.node.common.system.environment import RealEntropy

PROGRAMS = Path(sys.prefix, "age/usr/bin")


def run(*words):
    return subprocess.run(words, capture_output=True, check=True, timeout=60).stdout


@pytest.fixture(params=["age", "gpg"])
def custodians(request, tmp_path, monkeypatch):
    """Three public key files, each with the command that decrypts for its owner."""
    monkeypatch.setenv("PATH", f"{os.environ['PATH']}:{PROGRAMS}")
    if shutil.which(request.param) is None:
        pytest.skip(f"no {request.param}: run `make age`, and install GnuPG")
    made = {}
    with tempfile.TemporaryDirectory() as homes:  # Short, because GnuPG's sockets are in it.
        for name in "abc":
            public, private = tmp_path / f"{name}.pub", Path(homes, name)
            if request.param == "age":
                run("age-keygen", "-o", private)
                public.write_bytes(run("age-keygen", "-y", private).replace(b"\n", b"\r\n"))
                made[public] = "age", "--decrypt", "--identity", private
            else:
                private.mkdir(0o700)
                gpg = "gpg", "--homedir", private, "--batch"
                run(*gpg, "--passphrase", "", "--quick-generate-key", name, "future-default", "default")
                public.write_bytes(run(*gpg, "--export", *(["--armor"] if name != "a" else [])))
                made[public] = *gpg, "--decrypt"
        yield made
        for home in Path(homes).iterdir() if request.param == "gpg" else ():
            run("gpgconf", "--homedir", home, "--kill", "gpg-agent")


def options(tmp_path, keys, shares=(2, 3), *, json=False):
    return Namespace(shares=shares, shares_to=tmp_path / "shares", custodians=list(keys), json=json)


@pytest.mark.slow
def test_only_its_custodian_reads_a_share(custodians, tmp_path):
    made = new_recovery_key(options(tmp_path, custodians), "on-prem-1", RealEntropy())
    made.hand_out()
    files, commands = sorted((tmp_path / "shares").iterdir()), list(custodians.values())
    wanted = recovery_key_id(made.key.public_key)
    with pytest.raises(CommandFailed, match="its custodian must decrypt it"):
        ask_for_recovery_key(files, wanted)
    with pytest.raises(subprocess.CalledProcessError):
        run(*commands[0], files[1])
    for number in (0, 2):
        (tmp_path / f"{number}.txt").write_bytes(run(*commands[number], files[number]))
    assert ask_for_recovery_key([tmp_path / "0.txt", tmp_path / "2.txt"], wanted).for_nodes == made.key


@pytest.mark.slow
def test_a_damaged_key_fails_before_any_share_is_written(custodians, tmp_path):
    last = list(custodians)[-1]
    last.write_bytes(last.read_bytes()[:45])
    with pytest.raises(CommandFailed, match=r"can't encrypt to the key in .*c\.pub"):
        new_recovery_key(options(tmp_path, custodians), "on-prem-1", RealEntropy())
    assert not (tmp_path / "shares").exists()


@pytest.mark.parametrize(
    ("contents", "message"),
    [
        (["age1a", "age1b"], "3 shares need 3 --custodian options, not 2"),
        (["age1a", "age1b", "age1a\r\n"], "have the same key"),
        (["age1a", "age1b", "# public key: age1c\nAGE-SECRET-KEY-1SECRET"], "has a private key"),
        (["age1a", "age1b", "hello"], "has no age, SSH or OpenPGP public key"),
        (["age1a", "age1b", "age1c\nSECRET"], r"line 2 of .*2\.pub is not an age or SSH public key"),
        (["age1a", "age1b", "ssh-ed25519 SECRET"], r"line 1 of .*2\.pub is not an age or SSH public key"),
        (["age1a", "age1yubikey1q", "# mine\nAGE1YUBIKEY1Q"], "have the same key"),
        (["age1a", "age1b", "age1c"], "needs the program `age`"),
    ],
)
def test_unsuitable_keys_are_refused(contents, message, tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    keys = [tmp_path / f"{number}.pub" for number in range(len(contents))]
    for key, content in zip(keys, contents, strict=True):
        key.write_text(content)
    with pytest.raises(CommandFailed, match=message) as failure:
        new_recovery_key(options(tmp_path, keys), "on-prem-1", RealEntropy())
    assert "SECRET" not in failure.value.message


def test_custodians_need_a_directory(tmp_path):
    with pytest.raises(CommandFailed, match="--custodian needs --shares-to"):
        can_hand_out(Namespace(shares_to=None, custodians=[tmp_path]), json=False)


def listed(gpg, name, record):
    lines = run(*gpg, "--with-colons", "--with-keygrip", "--list-keys", name).decode().split("\n")
    return [line.split(":")[9] for line in lines if line.startswith(f"{record}:")]


def openpgp_keys(home):
    gpg = "gpg", "--homedir", home, "--batch", "--passphrase", ""
    keys = {}
    for name, user_id in {"ann": "Ann", "ben": "Ben: Müller \x1b[2J\u202e\u2028pub:\nshare-9"}.items():
        run(*gpg, "--quick-generate-key", user_id, "future-default", "default")
        keys[f"{name}.gpg"], keys[f"{name}.asc"] = run(*gpg, "--export", name), run(*gpg, "-a", "--export", name)
        keys[f"{name}.fingerprint"] = listed(gpg, name, "fpr")[0]
    keys["keyring.asc"] = run(*gpg, "--armor", "--export")
    keys["ben-private.gpg"] = run(*gpg, "--export-secret-keys", "ben")
    keys["ann-as.ssh"] = run(*gpg, "--export-ssh-key", keys["ann.fingerprint"] + "!")
    packets = subprocess.run([*gpg, "--list-packets"], input=keys["ann.gpg"], capture_output=True, check=True).stdout
    starts = [int(line.split()[1][4:]) for line in packets.splitlines() if line.startswith(b"# off=")]
    keys["ann-nameless.gpg"] = keys["ann.gpg"][: starts[1]] + keys["ann.gpg"][starts[3] :]

    # Another creation time gives Ann's subkey another fingerprint.
    Path(home, "twin").write_text(
        "Key-Type: eddsa\nKey-Curve: ed25519\nName-Real: Twin\nCreation-Date: 2020-01-01\n%no-protection\n"
        f"Subkey-Type: ecdh\nSubkey-Curve: cv25519\nSubkey-Grip: {listed(gpg, 'ann', 'grp')[1]}\n"
    )
    run(*gpg, "--generate-key", Path(home, "twin"))
    assert listed(gpg, "twin", "grp")[1] == listed(gpg, "ann", "grp")[1]
    assert not set(listed(gpg, "twin", "fpr")) & set(listed(gpg, "ann", "fpr"))
    keys["twin.gpg"] = run(*gpg, "--export", "twin")

    run(*gpg, "--quick-add-key", keys["ann.fingerprint"], "rsa2048", "auth")
    run(*gpg, "--quick-add-key", keys["ann.fingerprint"], "nistp256", "encr")
    run(*gpg, "--quick-add-uid", keys["ann.fingerprint"], "Ann at work")
    keys["ann-later.gpg"], keys["ann-rsa.ssh"] = run(*gpg, "--export", "ann"), run(*gpg, "--export-ssh-key", "ann")
    return keys


def ssh_to_age(seed):
    """Converts the private key as `ssh-to-age` does, whereas the product converts the public key."""
    public = X25519PrivateKey.from_private_bytes(hashlib.sha512(seed).digest()[:32]).public_key().public_bytes_raw()
    values = [b"ABCDEFGHIJKLMNOPQRSTUVWXYZ234567".index(c) for c in base64.b32encode(public).rstrip(b"=")]
    checksum = 1  # BIP 173.
    for value in (3, 3, 3, 0, 1, 7, 5, *values, *[0] * 6):
        top, checksum = checksum >> 25, (checksum & 0x1FFFFFF) << 5 ^ value
        for bit, generator in enumerate((0x3B6A57B2, 0x26508E6D, 0x1EA119FA, 0x3D4233DD, 0x2A1462B3)):
            checksum ^= generator * (top >> bit & 1)
    values += [(checksum ^ 1) >> shift & 31 for shift in range(25, -1, -5)]
    return b"age1" + bytes(b"qpzry9x8gf2tvdw0s3jn54khce6mua7l"[value] for value in values)


@pytest.fixture(scope="module")
def keys():
    """The contents of key files, and some fingerprints, by name."""
    with pytest.MonkeyPatch.context() as patch, tempfile.TemporaryDirectory() as home:
        patch.setenv("PATH", f"{os.environ['PATH']}:{PROGRAMS}")
        if not all(map(shutil.which, ("age", "gpg"))):
            pytest.skip("run `make age`, and install GnuPG")
        try:
            keys = openpgp_keys(home)
        finally:
            run("gpgconf", "--homedir", home, "--kill", "gpg-agent")
        for name in ("cy", "di"):
            age, ssh = Path(home, f"{name}.age"), Ed25519PrivateKey.from_private_bytes(name.encode() * 16)
            run("age-keygen", "-o", age)
            Path(home, name).write_bytes(ssh.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption()))
            line = ssh.public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH) + f" {name}@home\n".encode()
            keys[f"{name}.age"], keys[f"{name}.ssh"] = run("age-keygen", "-y", age), line
        yield keys | {
            "comment": b"# my key\r\n\r\n",
            "cy.identity": Path(home, "cy"),
            "cy.fingerprint": "SHA256:Je4oLIQsfQSlv1vei28L1YKBbPhjeQOHXJuQ42iHpYA",  # From `ssh-keygen -l`.
            "cy-upper.age": keys["cy.age"].upper(),
            "cy-work.ssh": keys["cy.ssh"].replace(b" ", b"\t ").replace(b"home", b"work"),
            "cy-ssh-as.age": ssh_to_age(b"cy" * 16),
        }


@pytest.fixture
def create(keys, tmp_path, monkeypatch):
    """Generates a recovery key for the named files. `a+b` is a concatenation."""
    monkeypatch.chdir(tmp_path)

    def create(*names, json=False):
        for name in names:
            Path(name).write_bytes(b"".join(keys[part] for part in name.split("+")))
        chosen = options(Path(), map(Path, names), (2, len(names)), json=json)
        return new_recovery_key(chosen, "on-prem-1", RealEntropy())

    return create


@pytest.mark.slow
@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("ann.asc", "ann.gpg"),
        ("ann.gpg", "ann-later.gpg"),
        ("ann.gpg", "twin.gpg"),
        ("ann.gpg", "ann-as.ssh"),
        ("ann-later.gpg", "ann-rsa.ssh"),
        ("cy.age", "comment+cy.age"),
        ("cy.age", "cy-upper.age"),
        ("cy.ssh", "cy-work.ssh"),
        ("cy.ssh", "cy-ssh-as.age"),
    ],
)
def test_one_key_gets_no_second_share(create, first, second):
    with pytest.raises(CommandFailed) as failure:
        create(first, "di.age", second)
    assert failure.value.message.startswith(f"{first} and {second} have the same key")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("keyring.asc", "has 2 public keys.*Ann.*Ben"),
        ("ann.asc+ben.asc", "has 2 public keys"),
        ("ann.gpg+ben.gpg", "has 2 public keys"),
        ("ann.gpg+ann-later.gpg", "has 2 public keys"),
        ("ann-nameless.gpg+ben.gpg", "has 2 public keys|can't encrypt"),
        ("ben.gpg+ann-nameless.gpg", "has 2 public keys|can't encrypt"),
        ("ann.gpg+ben.asc", "has 2 public keys|can't encrypt"),
        ("ann.asc+ben.gpg", "has binary data"),
        ("ann.gpg+ben-private.gpg", "has a private key"),
        ("ann.asc+cy.age", "has 2 public keys"),
        ("cy.ssh+ann.asc", "has 2 public keys"),
        ("cy.age+di.age", "has 2 public keys"),
        ("cy.ssh+comment+di.ssh", "has 2 public keys.*cy@home.*di@home"),
        ("cy.age+di.ssh", "has 2 public keys"),
    ],
)
def test_a_file_with_several_keys_is_refused(create, name, message):
    with pytest.raises(CommandFailed, match=message) as failure:
        create(name, "di.age")
    assert failure.value.message.isprintable()


@pytest.mark.slow
def test_comments_subkeys_and_repeated_lines_are_one_key(create, keys):
    create("comment+cy.ssh+cy-work.ssh", "cy-upper.age+cy.age", "ann-later.gpg", "comment+ben.asc").hand_out()
    assert run("age", "--decrypt", "--identity", keys["cy.identity"], "shares/share-1.age").startswith(b"share 1 of 4")


@pytest.mark.slow
def test_each_recipient_is_printed_in_one_escaped_line(create, keys, capsys):
    create("ben.asc", "cy.ssh", "di.age").hand_out()
    out, err = capsys.readouterr()
    assert not out
    assert err.splitlines() == [
        f"share 1 is encrypted to ben.asc: OpenPGP {keys['ben.fingerprint']} "
        r"(Ben: Müller \x1b[2J\u202e\u2028pub:\nshare-9)",
        f"share 2 is encrypted to cy.ssh: ssh-ed25519 {keys['cy.fingerprint']} (cy@home)",
        f"share 3 is encrypted to di.age: {keys['di.age'].decode().strip()}",
    ]


@pytest.mark.slow
def test_json_keeps_both_streams_for_json(create, capsys):
    create("ann-rsa.ssh", "cy.age", json=True).hand_out()
    assert capsys.readouterr() == ("", "")
