"""`keycluster dev` as a test dependency: seed files, `--listen`, and the fixtures of `keycluster.testing`."""

import hashlib
import hmac
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest
from botocore.exceptions import ClientError
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from keycluster import Credentials, SyncKeyClient, errors
from keycluster.testing import RegionFailed, local_region
from tests.support.full import FULL
from tests.support.paths import TESTS
from tests.support.region.dev_region import dev_region, free_port

EXAMPLE = TESTS.parent / "deploy" / "seed.toml"
KEY = "11111111-1111-4111-8111-111111111111"
OTHER_KEY = "22222222-2222-4222-8222-222222222222"
APP = Credentials("AKIATESTAPPTESTAPP22", "not-a-secret-only-for-tests")
STORED_CIPHERTEXT = bytes.fromhex(
    "0101001111111111114111811111111111111107774212df9ddf7fd05d732894a01e82f0b7b005b88a53adaeb26f105165209883aa9e57"
    "de1979a0e2c49b0bc8565b62eae5a28f5932b7615e7790e8b4cc785d893b76eaf6981e221d67fa5300065dc9279be681672ccfbb100988"
    "4b7b3f6f99e7e9edf0"
)
"""Made once with the example's key. Users keep such ciphertexts in their test data, so never regenerate it."""


def key_entry(key=KEY, **fields):
    return f'[[keys]]\nid = "{key}"\n' + "".join(f"{name} = {json.dumps(value)}\n" for name, value in fields.items())


def dev(*arguments):
    command = [sys.executable, "-m", "keycluster", "dev", "--nodes", "1", *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


def test_a_new_region_with_the_example_seed_decrypts_a_stored_ciphertext_at_every_node():
    with local_region(seed=EXAMPLE, nodes=3) as region:
        nodes = json.loads((region.directory / "endpoints.json").read_text())["regions"]["us-east-1"]["nodes"]
        for node in nodes:
            app = region.client(credentials=APP, endpoint_url=node["aws"])
            decrypted = app.decrypt(CiphertextBlob=STORED_CIPHERTEXT, KeyId="alias/orders")
            assert decrypted["Plaintext"] == b"stored"
            assert decrypted["KeyId"] == f"arn:aws:kms:us-east-1:123456789012:key/{KEY}"
        with pytest.raises(ClientError, match="AccessDenied"):
            app.create_key()
        sts = region.client("sts", credentials=APP)
        sts.assume_role(RoleArn="arn:aws:iam::123456789012:role/auditor", RoleSessionName="test")


def test_seeded_keys_have_the_given_material_and_settings(tmp_path):
    private = ec.generate_private_key(ec.SECP256R1())
    pem = private.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
    )
    disabled = "33333333-3333-4333-8333-333333333333"
    seed = tmp_path / "seed.toml"
    seed.write_text(
        key_entry(spec="HMAC_256", material="ab" * 32)
        + key_entry(OTHER_KEY, spec="ECC_NIST_P256", usage="SIGN_VERIFY", material=pem.decode())
        + key_entry(disabled, enabled=False, description="off")
        + 'tags = { team = "a" }\n'
    )
    with local_region(seed=seed) as region:
        kms = region.client()
        mac = kms.generate_mac(KeyId=KEY, Message=b"m", MacAlgorithm="HMAC_SHA_256")["Mac"]
        assert mac == hmac.digest(b"\xab" * 32, b"m", hashlib.sha256)
        signature = kms.sign(KeyId=OTHER_KEY, Message=b"m", SigningAlgorithm="ECDSA_SHA_256")["Signature"]
        private.public_key().verify(signature, b"m", ec.ECDSA(hashes.SHA256()))
        described = kms.describe_key(KeyId=disabled)["KeyMetadata"]
        assert (described["KeyState"], described["Description"]) == ("Disabled", "off")
        assert kms.list_resource_tags(KeyId=disabled)["Tags"] == [{"TagKey": "team", "TagValue": "a"}]


@pytest.mark.nightly
def test_an_existing_region_takes_changed_settings_but_no_other_keys(tmp_path):
    seed, folder = tmp_path / "seed.toml", tmp_path / "region"
    seed.write_text(key_entry(policy="{}"))
    failed = dev("--dir", folder, "--seed-file", seed)
    assert failed.returncode == 1
    assert f"seed.toml: key {KEY}: " in failed.stderr

    seed.write_text(key_entry(aliases=["alias/new"]))
    with dev_region(folder, "--nodes", "1", "--seed-file", str(seed)) as region:
        region.boto3(region.node("n1")).disable_key(KeyId=KEY)
    with dev_region(folder, "--nodes", "1", "--seed-file", str(seed)) as region:
        assert not region.boto3(region.node("n1")).describe_key(KeyId="alias/new")["KeyMetadata"]["Enabled"]
        query = [sys.executable, "-m", "keycluster", "audit", "query", str(folder), "--json"]
        deadline = time.monotonic() + 60
        while b'"CreateKey"' not in subprocess.run(query, capture_output=True, check=True).stdout:
            assert time.monotonic() < deadline, "the seeded key's creation has no audit record"

    for text, reason in ((key_entry(OTHER_KEY), "is not"), (key_entry(material="00" * 32), "differs from the one")):
        seed.write_text(text)
        refused = dev("--dir", folder, "--seed-file", seed)
        assert refused.returncode == 1
        assert f"{reason} in region us-east-1" in refused.stderr


@pytest.mark.nightly
def test_listen_changes_the_address_of_an_existing_region(tmp_path):
    with dev_region(tmp_path / "region", "--nodes", "1"):
        pass
    with dev_region(tmp_path / "region", "--nodes", "1", "--listen", "127.0.0.2") as region:
        assert region.node("n1").aws.startswith("http://127.0.0.2:")
        with SyncKeyClient.from_endpoints(region.endpoints_file) as client:
            client.create_key()
        assert "warning" not in region.says()


CALL_EVERY_NODE = """
import json, subprocess, sys, boto3
with subprocess.Popen([sys.executable, "-m", "keycluster", "dev", "--nodes=2", "--listen=0.0.0.0", "--json"],
                      stdout=subprocess.PIPE) as dev:
    try:
        printed = b""
        while not printed.endswith(b"}\\n"):
            printed += dev.stdout.readline() or sys.exit("dev exited")
        path = json.loads(printed)["Endpoints"]
        file = json.load(open(path))
        for node in file["regions"]["us-east-1"]["nodes"]:
            boto3.client("kms", "us-east-1", endpoint_url=node["aws"].replace("127.0.0.1", "10.0.0.1"),
                         aws_access_key_id=file["access_key_id"],
                         aws_secret_access_key=file["secret_access_key"]).create_key()
    finally:
        dev.terminate()
"""


@pytest.mark.nightly
def test_all_nodes_serve_plain_http_beyond_loopback_with_a_warning_and_leave_no_directory(tmp_path):
    namespace = ["unshare", "--map-root-user", "--net", "sh", "-c"]
    set_up = "ip link set lo up && ip address add 10.0.0.1/32 dev lo"
    if not shutil.which("unshare") or subprocess.run([*namespace, set_up], capture_output=True, check=False).returncode:
        pytest.skip("needs `ip`, and permission to create a network namespace")
    ran = subprocess.run(
        [*namespace, set_up + ' && exec "$@"', "sh", sys.executable, "-c", CALL_EVERY_NODE],
        env={"PATH": os.environ["PATH"], "TMPDIR": str(tmp_path)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert ran.returncode == 0, ran.stderr
    assert "Use this for tests only" in ran.stderr
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("host", ["0.0.0.0:4566", "192.0.2.1", "::", ""])
def test_an_unusable_host_is_refused_before_anything_is_created(tmp_path, host):
    refused = dev("--dir", tmp_path / "region", "--listen", host)
    assert (refused.returncode, refused.stderr.startswith("keycluster: --listen")) == (1, True)
    assert not (tmp_path / "region").exists()


def test_a_region_that_cannot_start_says_why(tmp_path):
    with pytest.raises(RegionFailed, match=r"missing\.toml"), local_region(seed=tmp_path / "missing.toml"):
        pass


@pytest.mark.nightly
def test_the_region_stops_when_its_tests_are_killed(tmp_path):
    program = "from keycluster.testing import local_region\nwith local_region(): print(flush=True); input()"
    with subprocess.Popen(
        [sys.executable, "-c", program],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env=os.environ | {"TMPDIR": str(tmp_path)},
    ) as tests:
        assert tests.stdout.readline() == b"\n"
        [region] = psutil.Process(tests.pid).children()
        tests.send_signal(signal.SIGKILL)
    deadline = time.monotonic() + 30
    while list(tmp_path.glob("*/region/endpoints.json")):
        assert time.monotonic() < deadline, region
        time.sleep(0.05)


@pytest.mark.nightly
def test_a_multi_region_key_is_seeded_into_every_region(tmp_path):
    key, seed = "mrk-" + "1" * 32, tmp_path / "seed.toml"
    seed.write_text(key_entry(key, aliases=["alias/both"]) + key_entry("mrk-" + "2" * 32, enabled=False))
    with local_region(seed=seed) as single:
        blob = single.client().encrypt(KeyId="alias/both", Plaintext=b"x")["CiphertextBlob"]
    with local_region(seed=seed, region="us-west-2,eu-west-1") as pair:
        for name, kind in (("us-west-2", "PRIMARY"), ("eu-west-1", "REPLICA")):
            with SyncKeyClient.from_endpoints(pair.directory, region=name) as client:
                assert client.decrypt(ciphertext_blob=blob, key_id="alias/both").plaintext == b"x"
                other = client.describe_key(key_id="mrk-" + "2" * 32).key_metadata
                assert (other.enabled, other.multi_region_configuration.multi_region_key_type) == (False, kind)


BESIDE_MOTO = """
import boto3, pytest

@pytest.mark.parametrize("config", [None, {"core": {"reset_boto3_session": True}}])
def test_both(keycluster_env, keycluster_region, config):
    from botocore.config import Config
    from moto import mock_aws
    with mock_aws(config=config):
        assert "Buckets" in boto3.client("s3").list_buckets()
        boto3.client("kms").describe_key(KeyId="alias/orders")
        keycluster_region.client(config=Config(read_timeout=30)).describe_key(KeyId="alias/orders")
"""


def test_the_fixtures_work_as_the_manual_shows_behind_a_proxy_and_beside_moto(tmp_path):
    blocks = (TESTS.parent / "docs/start/testing.md").read_text().split("```python\n")[1:]
    for block in (block.partition("```")[0] for block in blocks):
        Path(tmp_path, block.partition("\n")[0].removeprefix("# ")).write_text(block)
    (tmp_path / "seed.toml").write_text(EXAMPLE.read_text())
    leftovers = {"AWS_SESSION_TOKEN": "from-another-login", "AWS_EC2_METADATA_DISABLED": "true"}
    leftovers |= dict.fromkeys(("HTTP_PROXY", "http_proxy"), f"http://127.0.0.1:{free_port()}")
    leftovers |= dict.fromkeys(("NO_PROXY", "no_proxy"), "example.com")
    (tmp_path / "aws-config").write_text("[default]\nignore_configured_endpoint_urls = true\n")
    leftovers |= dict.fromkeys(("AWS_PROFILE", "AWS_DEFAULT_PROFILE"), "absent")
    leftovers |= {"AWS_CONFIG_FILE": str(tmp_path / "aws-config")}
    leftovers |= dict.fromkeys(("HTTPS_PROXY", "https_proxy"), leftovers["HTTP_PROXY"])  # No call can reach Amazon.
    (tmp_path / "test_beside_moto.py").write_text(BESIDE_MOTO)
    ran = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider"],
        cwd=tmp_path,
        env=os.environ | leftovers,
        capture_output=True,
        text=True,
        check=False,
    )
    assert "6 passed" in ran.stdout, ran.stdout


def test_a_new_account_is_empty_for_every_kind_of_client_and_cannot_use_the_seeds_keys():
    with local_region(seed=EXAMPLE) as region, region.new_account() as account:
        kms = account.client()
        assert (kms.list_keys()["Keys"], account.client("iam").list_users()["Users"]) == ([], [])
        with pytest.raises(ClientError, match="AccessDenied"):
            kms.decrypt(CiphertextBlob=STORED_CIPHERTEXT)
        with SyncKeyClient(account.endpoints) as client:
            key = client.create_key().key_metadata
            client.create_alias(alias_name="alias/orders", target_key_id=key.key_id)
            with pytest.raises(errors.AccessDeniedException):
                client.create_access_key(account=region.account)
        assert key.arn.split(":")[4] == account.account != region.account
        listed = subprocess.run(
            [sys.executable, "-m", "keycluster", "key", "list", "--json"],
            env={"KEYCLUSTER_ENDPOINTS": account.environment()["KEYCLUSTER_ENDPOINTS"]},
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        assert (key.key_id in listed, KEY in listed) == (True, False)
        assert account.endpoints_file.stat().st_mode & 0o777 == 0o600
        assert account.endpoints.credentials.secret_access_key not in repr(account)
    assert not account.endpoints_file.exists()


TESTS_WITH_ONE_ALIAS = """
import os, boto3, pytest
CLIENTS = []  # Connections must close without the garbage collector's help.

def take_the_alias(kms):
    assert kms.list_keys()["Keys"] == []
    kms.create_alias(AliasName="alias/orders", TargetKeyId=kms.create_key()["KeyMetadata"]["KeyId"])

@pytest.mark.parametrize("run", range({count}))
def test_client(keycluster_account, run):
    CLIENTS.append(keycluster_account.client())
    take_the_alias(CLIENTS[-1])
    assert len(os.listdir("/proc/self/fd")) < 40

@pytest.mark.parametrize("run", range(4))
def test_environment(keycluster_account_env, run):
    assert boto3.client("sts").get_caller_identity()["Account"] == keycluster_account_env.account
    take_the_alias(boto3.client("kms"))
"""


@pytest.mark.timeout(900 if FULL else 120)
@pytest.mark.nightly
def test_many_tests_under_xdist_each_have_an_account_and_leave_no_connections(tmp_path):
    count = 3_000 if FULL else 100
    (tmp_path / "test_many.py").write_text(TESTS_WITH_ONE_ALIAS.format(count=count))
    ran = subprocess.run(
        [sys.executable, "-m", "pytest", "-qx", "-p", "no:cacheprovider", "-p", "keycluster.testing", "-n", "2"],
        cwd=tmp_path,
        env=os.environ | {"AWS_EC2_METADATA_DISABLED": "true"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert f"{count + 4} passed" in ran.stdout, ran.stdout
