"""The evidence from which `doctor` concludes that an address leads to a node, or that a disk reveals a seal."""

import json
import shutil

import pytest

from keycluster.cli.region.address_probe import _failure
from keycluster.node.common.system.variables import NodeVariables
from keycluster.node.kms.config import load_config
from keycluster.node.kms.startup.clear_shares import remaining_shares
from keycluster.node.kms.startup.program import try_program
from keycluster.node.kms.startup.self_test import Inspector
from tests.support.region.setup_host import SetupHost

CONFIG = """
region = "r"
node = "n1"
az = "a"
data = "data"
seal = {kind = "command", command = %s}
peer = {listen = "127.0.0.1:1"}
native = {listen = "127.0.0.1:2"}
aws = {listen = "127.0.0.1:3"}
"""


@pytest.mark.parametrize(
    ("status", "body"),
    [
        (403, b"<Error><Code>AccessDenied</Code><Message>Access Denied</Message></Error>"),
        (200, b"<GetCallerIdentityResponse><Arn>arn:aws:sts::123456789012:user/moto</Arn></GetCallerIdentityResponse>"),
    ],
)
def test_another_server_is_no_node(status, body):
    assert "not from the AWS API of a node" in _failure(status, body)


@pytest.mark.parametrize(
    ("command", "is_found"),
    [
        (["cat", "secret"], True),
        (["/bin/dd", "if=secret", "status=none"], True),
        (["sh", "-c", "base64 -d <secret 2>/dev/null | head -c 32"], True),
        (["sh", "-c", "clevis decrypt < secret"], False),
        (["sh", "-c", "cat secret | clevis decrypt"], False),
        (["sh", "-c", "cat secret\nclevis decrypt < other"], False),
        (["sh", "-c", 'cat secret "$CREDENTIALS_DIRECTORY/seal.cred"'], False),
        (["cat", "secret", "/proc/version"], False),
        (["sh", "-c", "cat 'secret"], False),
        (["sh", "-c", "cat secret " + "x" * 300], True),
    ],
)
def test_a_command_that_only_reads_files_on_the_data_disk(tmp_path, command, is_found):
    (tmp_path / "data").mkdir()
    (tmp_path / "secret").touch()
    (file := tmp_path / "node.toml").write_text(CONFIG % json.dumps(command))
    assert (
        Inspector(load_config(file), file, NodeVariables({})).inspect().key_files_on_data_disk
        == (str(tmp_path / "secret"),) * is_found
    )


@pytest.mark.slow
def test_clear_shares_count_until_they_are_seen_to_be_gone(tmp_path):
    host, shares = SetupHost(tmp_path / "machine"), tmp_path / "tmp/shares"
    shares.mkdir(parents=True)
    (shares / "share-1.txt").touch()
    host.run(*host.create)
    host.config.with_name("node.shares").write_text(
        json.dumps(  # As release 0.6.0 wrote it.
            {
                "directory": str(shares),
                "names": ["share-1.txt"],
                "ancestor": str(shares.parent),
                "ancestor_inode": shares.parent.stat().st_ino,
            }
        )
    )
    assert "unencrypted recovery shares" in host.run("setup", *host.place, "--json")
    inspector = Inspector(load_config(host.config), host.config, NodeVariables({}))
    assert inspector.inspect().clear_shares == (str(shares),)
    shutil.rmtree(shares)
    assert remaining_shares(host.config) == ()

    # A node with a private /tmp sees another directory, whose emptiness proves nothing.
    shares.parent.rename(tmp_path / "hidden")
    shares.parent.mkdir()
    assert remaining_shares(host.config) == (str(shares),)
    host.run("setup", *host.place)
    assert remaining_shares(host.config) == ()


async def test_a_launcher_that_may_not_be_run_is_a_finding(tmp_path):
    (launcher := tmp_path / "keycluster").write_text("#!/bin/sh")
    assert "could not be started: Permission denied" in (await try_program(has_bucket=False, launcher=launcher)).text


@pytest.mark.slow
async def test_the_program_needs_its_s3_client_only_with_a_bucket(tmp_path, monkeypatch):
    (tmp_path / "obstore.py").write_text("raise ImportError('no obstore')")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    assert await try_program(has_bucket=False) is None
    assert "no obstore" in (await try_program(has_bucket=True)).text
