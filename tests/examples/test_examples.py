"""The examples in files and in the manual run as printed on a real region, and so does AWS's Encryption SDK."""

import io
import json
import os
import re
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path

import aws_encryption_sdk
import boto3
import pytest
import trio
from aws_encryption_sdk.identifiers import Algorithm
from aws_encryption_sdk.key_providers.kms import KMSMasterKey

from keycluster import KeyClient, Suite
from tests.support.examples.pages import beside_region, run_commands, run_page
from tests.support.region.dev_region import dev_region

ROOT = Path(__file__).resolve().parents[2]
EXAMPLE_SECONDS_MAX = 30
needs_openssl = pytest.mark.skipif(shutil.which("openssl") is None, reason="needs the command openssl")


@pytest.fixture(scope="module")
def endpoints(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The endpoints.json of a region of three nodes and two HSM nodes, stopped afterwards."""
    with dev_region(tmp_path_factory.mktemp("region") / "region", "--hsm", "2") as region:
        yield region.endpoints_file


def run_example(name: str, endpoints: Path, *more: str) -> str:
    """Runs an example that must succeed, and returns its output."""
    command = [sys.executable, str(ROOT / "examples" / name), str(endpoints), *more]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=EXAMPLE_SECONDS_MAX, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_trio_example_runs(endpoints: Path) -> None:
    """Covers keys, contexts, many concurrent calls and a file, on trio."""
    printed = run_example("trio_client.py", endpoints)
    assert "decrypted 4111 1111 1111 1111" in printed
    assert "refused under another context" in printed
    assert "file of 1,200,000 bytes came back: True" in printed


def test_asyncio_example_runs(endpoints: Path) -> None:
    """Covers aliases, the text form and a disabled key, with the same client on asyncio."""
    printed = run_example("asyncio_client.py", endpoints)
    assert "decrypted ['one', 'two', 'three']" in printed
    assert "-> database password" in printed
    assert "disabled everywhere" in printed


def test_boto3_example_runs(endpoints: Path) -> None:
    """AWS's SDK works against a node with only the endpoint changed."""
    printed = run_example("boto3_client.py", endpoints)
    assert "decrypted a secret" in printed
    assert "refused without its context" in printed


@needs_openssl
def test_release_example_runs(endpoints: Path, tmp_path: Path) -> None:
    """OpenSSL accepts both releases, and the second has the first one's key."""
    for name in ("first", "second"):
        (tmp_path / name).write_bytes(os.urandom(100_000))
        assert run_example("sign_release.py", endpoints, str(tmp_path / name)).endswith("Verified OK\n")
    assert (tmp_path / "first.pem").read_text() == (tmp_path / "second.pem").read_text()


@pytest.fixture
def first_steps(endpoints: Path, tmp_path: Path) -> Path:
    return beside_region(endpoints, tmp_path)


def test_readme_runs_from_top_to_bottom(first_steps: Path) -> None:
    """The quick start runs as printed, block by block, and no block breaks a later one."""
    printed = run_page("README.md", first_steps)
    assert "hello\n" in printed
    assert '"arn:aws:kms:us-east-1:' in printed
    assert "b'4111 1111'" in printed


def test_tutorial_runs_from_top_to_bottom(first_steps: Path) -> None:
    """The ciphertext decrypts before and after the rotation, and for the application until its access is revoked."""
    run_page("docs/start/tutorial.md", first_steps)


def test_usage_runs_from_top_to_bottom(first_steps: Path) -> None:
    """Covers the CLI, files, boto3 and the AWS CLI."""
    printed = run_page("docs/start/usage.md", first_steps)
    assert "hello\n" in printed
    assert "big.iso.enc → back.iso" in printed
    assert "b'from boto3'" in printed


def test_the_column_guide_runs_and_its_job_resumes(first_steps: Path, monkeypatch, capsys) -> None:
    page = (ROOT / "docs/keys/columns.md").read_text().partition("\n## Compact")[0]
    commands, program, output = (
        "".join(re.findall(f"```{kind}\n(.*?)```", page, re.DOTALL)) for kind in ("sh", "python", "text")
    )
    monkeypatch.chdir(first_steps)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    subprocess.run(["bash", "-ec", commands], check=True, capture_output=True, timeout=EXAMPLE_SECONDS_MAX)
    exec(program, names := {})
    assert capsys.readouterr().out == output
    with names["client"] as client, closing(sqlite3.connect("shop.db", isolation_level=None)) as database:
        assert f"| {len(client.encrypt(key_id='alias/emails', plaintext=bytes(16)).ciphertext_blob)} bytes" in page
        assert f"| {len(client.encrypt_text(bytes(16), key_id='alias/emails'))} characters" in page
        client.rotate_key_on_demand(key_id="alias/emails")
        database.execute("UPDATE customers SET email = (SELECT email FROM customers WHERE id = 1) WHERE id = 2")
        context, seen = names["context"], []

        def disturbed(row_id):
            seen.append(row_id)
            if (row_id, seen.count(row_id)) == (5, 1):  # The application changes a row that the job has read.
                database.execute("DELETE FROM customers WHERE id = 5")
                names["store"]({5: "new@example.com"})
            if (row_id, seen.count(row_id)) == (50, 1):
                raise InterruptedError
            return context(row_id)

        names["context"] = disturbed
        with pytest.raises(InterruptedError):
            names["re_encrypt"](rows_per_commit=40)
        interrupted_at = len(seen)
        assert names["re_encrypt"](rows_per_commit=40) == 1
        assert set(seen[interrupted_at:]) == {2, *range(41, 101)}  # Row 5 was written under the new material.
        assert "row 2: InvalidCiphertextException" in capsys.readouterr().out
        assert (names["find"]("new@example.com"), names["find"]("user99@example.com")) == ([5], [99])

        old_keys, hmac = [], {"key_spec": "HMAC_256", "key_usage": "GENERATE_VERIFY_MAC"}
        for alias, kind in (("alias/emails", {}), ("alias/email-index", hmac)):
            old_keys.append(client.describe_key(key_id=alias).key_metadata.arn)
            client.update_alias(alias_name=alias, target_key_id=client.create_key(**kind).key_metadata.arn)
        names["store"]({101: "user99@example.com"})
        assert sorted(names["find"]("user99@example.com")) == [99, 101]
        assert names["re_index"](rows_per_commit=40) == 1
        assert "row 2: InvalidCiphertextException" in capsys.readouterr().out
        database.execute("DELETE FROM customers WHERE id = 2")
        assert (names["re_encrypt"](), names["re_index"]()) == (0, 0)
        for key in old_keys:
            client.disable_key(key_id=key)
        assert sorted(names["find"]("user99@example.com")) == [99, 101]
    names["engine"].dispose()


def test_a_key_lives_its_life_as_the_guide_says(first_steps: Path) -> None:
    page = (ROOT / "docs/keys/life-cycle.md").read_text()
    printed = run_commands(page, re.findall(r"```sh\n(.*?)```", page, re.DOTALL), first_steps)
    assert printed.count("\nentry.b64  ") == printed.count("\nentry.enc  ") == 1
    assert "add --accept-risk recent-use" in printed
    assert "KMSInvalidStateException" in printed


@needs_openssl
def test_keys_runs_from_top_to_bottom(first_steps: Path) -> None:
    """Signatures, MACs, RSA encryption, shared secrets and import, with OpenSSL on the other side."""
    printed = run_page("docs/keys/types.md", first_steps)
    assert "Verified OK\n" in printed
    assert "valid: MAC by" in printed
    assert "from outside\nfrom inside\n" in printed
    assert "has its material, which expires at" in printed
    assert "ECDH agrees: True\nML-KEM agrees: True\nthe private key comes back: True\n" in printed


@needs_openssl
def test_signers_runs_from_top_to_bottom(first_steps: Path) -> None:
    """PyJWT verifies the page's token, and OpenSSL its CA's certificate."""
    assert "{'sub': 'orders', " in run_page("docs/keys/signers.md", first_steps)
    verify = ["openssl", "verify", "-x509_strict", "-CAfile", "root.pem", "web.pem"]
    assert (
        subprocess.run(verify, cwd=first_steps, capture_output=True, text=True, check=False).stdout == "web.pem: OK\n"
    )


@pytest.mark.parametrize("suite", [Suite.SIGNED, Suite.UNSIGNED])
async def test_aws_encryption_sdk_and_our_client_read_each_other(endpoints: Path, suite: Suite) -> None:
    """With one key, our client decrypts messages from AWS's SDK and boto3, and vice versa."""
    content = json.loads(await trio.Path(endpoints).read_text())
    region, nodes = next(iter(content["regions"].items()))
    kms = boto3.client(
        "kms",
        region_name=region,
        endpoint_url=nodes["nodes"][-1]["aws"],
        aws_access_key_id=content["access_key_id"],
        aws_secret_access_key=content["secret_access_key"],
    )
    context, plaintext = {"file": "räksmörgås"}, os.urandom(300_000)
    sdk, algorithm = aws_encryption_sdk.EncryptionSDKClient(), Algorithm.get_by_id(suite)
    async with KeyClient.from_endpoints(endpoints) as client:
        arn = (await client.create_key()).key_metadata.arn
        key = KMSMasterKey(key_id=arn, client=kms)
        theirs, _ = await trio.to_thread.run_sync(
            partial(sdk.encrypt, source=plaintext, key_provider=key, encryption_context=context, algorithm=algorithm)
        )
        opened, sealed = io.BytesIO(), io.BytesIO()
        result = await client.decrypt_stream(io.BytesIO(theirs), opened, encryption_context=context)
        assert opened.getvalue() == plaintext
        assert (result.key_id, result.suite) == (arn, suite)
        await client.encrypt_stream(io.BytesIO(plaintext), sealed, key_id=arn, encryption_context=context, suite=suite)
        back, header = await trio.to_thread.run_sync(partial(sdk.decrypt, source=sealed.getvalue(), key_provider=key))
        assert back == plaintext
        assert context.items() <= header.encryption_context.items()
