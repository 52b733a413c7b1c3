"""Shares that are encrypted to their custodians, with the real `age` and GnuPG."""

import os
import shutil
import subprocess
import sys
import tempfile
from argparse import Namespace
from pathlib import Path

import pytest

from keycluster.cli.common.output import CommandFailed
from keycluster.cli.common.recovery_shares import ask_for_recovery_key, can_hand_out, new_recovery_key
from keycluster.cluster.schema.region.backups import recovery_key_id
from keycluster.node.system.environment import RealEntropy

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


def options(tmp_path, keys, shares=(2, 3)):
    return Namespace(shares=shares, shares_to=tmp_path / "shares", custodians=list(keys))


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
