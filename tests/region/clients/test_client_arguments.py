"""The client and the `data` commands take keys and data in every ordinary form, and name a wrong one."""

import array
import base64
import ctypes
import inspect
import json
import subprocess
import sys
import textwrap
from itertools import pairwise

import pytest
import trio

from keycluster import Credentials, DataKeyCacheLimits, KeyClient, SyncKeyClient, errors
from keycluster.client import bulk, operations
from keycluster.cluster.schema.operations import OPERATIONS
from tests.support.region.dev_region import dev_region


@pytest.fixture(scope="module")
def region(tmp_path_factory):
    with dev_region(tmp_path_factory.mktemp("arguments") / "region", "--nodes", "1") as started:
        yield started


@pytest.fixture
def client(region):
    with SyncKeyClient.from_endpoints(region.endpoints_file) as opened:
        yield opened


def new_alias(client, name):
    key = client.create_key().key_metadata
    client.create_alias(alias_name=name, target_key_id=key.key_id)
    return key


def test_every_key_argument_is_resolved_by_the_node_or_the_client():
    for operation in OPERATIONS.values():
        if method := getattr(operations.Operations, operation.function, None):
            fields = [name for name in inspect.signature(method).parameters if name.endswith("key_id")]
            fields = [name for name in fields if name not in ("access_key_id", "xks_key_id")]
            if fields and not operation.aliases:
                assert [getattr(operations, f"_{operation.function.upper()}").id_field] == fields


def test_a_key_is_managed_by_its_alias(client):
    key = new_alias(client, "alias/managed")
    alias_arn = key.arn.replace(f"key/{key.key_id}", "alias/managed")
    client.disable_key(key_id="alias/managed")
    assert not client.describe_key(key_id=key.key_id).key_metadata.enabled
    client.at("n1").enable_key(key_id=alias_arn)
    client.create_alias(alias_name="alias/second", target_key_id="alias/managed")
    assert len(client.list_aliases(key_id="alias/second").aliases) == 2
    assert client.schedule_key_deletion(key_id=alias_arn).key_id == key.arn
    with pytest.raises(errors.NotFoundException, match="alias/missing"):
        client.disable_key(key_id="alias/missing")


@pytest.mark.parametrize("lookup", ["kms:ListAliases", "kms:ListKeys"])
def test_an_alias_needs_one_of_two_permissions(region, client, lookup):
    name = lookup.removeprefix("kms:")
    key = new_alias(client, f"alias/{name}")
    client.iam.create_user(user_name=name)
    statement = {"Effect": "Allow", "Action": ["kms:DisableKey", lookup], "Resource": "*"}
    document = json.dumps({"Version": "2012-10-17", "Statement": statement})
    client.iam.put_user_policy(user_name=name, policy_name="p", policy_document=document)
    made = client.iam.create_access_key(user_name=name).access_key
    own = Credentials(made.access_key_id, made.secret_access_key)
    with SyncKeyClient.from_endpoints(region.endpoints_file, credentials=own) as user:
        if lookup == "kms:ListAliases":
            user.disable_key(key_id=f"alias/{name}")
        else:
            with pytest.raises(errors.AccessDeniedException, match="needs kms:DescribeKey or kms:ListAliases"):
                user.disable_key(key_id=f"alias/{name}")
    assert client.describe_key(key_id=key.arn).key_metadata.enabled == (lookup != "kms:ListAliases")


def test_a_string_for_bytes_is_named_and_not_quoted(client):
    key = client.create_key().key_metadata.arn
    with pytest.raises(TypeError, match="plaintext must be bytes, not str") as raised:
        client.encrypt(key_id=key, plaintext="hidden")
    assert "hidden" not in repr(raised.value)
    with pytest.raises(TypeError, match="ciphertext_blob must be bytes"):
        client.decrypt(ciphertext_blob="AQEB")
    assert client.decrypt_text(client.encrypt_text("pässword", key_id=key)) == "pässword".encode()
    with pytest.raises(ValueError, match="lone surrogate") as raised:
        client.encrypt_text("hidden\ud800", key_id=key)
    assert raised.value.__context__ is None


def test_any_buffer_stands_for_its_bytes(client):
    key, view = client.create_key().key_metadata.key_id, memoryview(bytes(range(192)))
    for buffer in (view.cast("B", (8, 8, 3)), view.cast("d"), view[::2], array.array("I", [1, 2]), bytearray(b"x")):
        assert client.decrypt_text(client.encrypt_text(buffer, key_id=key)) == bytes(buffer)
        blob = client.encrypt(key_id=key, plaintext=buffer).ciphertext_blob
        assert client.decrypt(ciphertext_blob=memoryview(blob)).plaintext == bytes(buffer)
    for wrong, text in ((5, "not int"), ([1], "not list"), ((ctypes.py_object * 1)("a"), "Python objects")):
        with pytest.raises(TypeError, match=text):
            client.encrypt_text(wrong, key_id=key)


def test_text_may_come_from_a_file(client):
    text = client.encrypt_text(b"x", key_id=client.create_key().key_metadata.key_id)
    for form in (text + "\n", f" {text}\r\n".encode(), memoryview(text.encode()), textwrap.fill(text)):
        assert client.decrypt_text(form) == b"x"
    with pytest.raises(errors.EnvelopeError, match="not Base64"):
        client.decrypt_text(text + "é")


def test_a_ciphertext_of_encrypt_is_recognised(client):
    blob = client.encrypt(key_id=client.create_key().key_metadata.arn, plaintext=b"x").ciphertext_blob
    for text in (base64.b64encode(blob), blob):
        with pytest.raises(errors.EnvelopeError, match="use `decrypt`"):
            client.decrypt_text(text)


def test_a_subclass_of_str_stands_for_its_characters(client):
    class Marked(str):
        __slots__ = ()

        def __str__(self):
            return self

    key, marked, plain = client.create_key().key_metadata.arn, {Marked("a"): Marked("b")}, {"a": "b"}
    blob = client.encrypt(key_id=Marked(key), plaintext=b"x", encryption_context=marked).ciphertext_blob
    assert client.decrypt(ciphertext_blob=blob, encryption_context=plain).plaintext == b"x"
    text = client.encrypt_text(b"x", key_id=key, encryption_context=marked)
    assert client.decrypt_text(text, encryption_context=plain) == b"x"
    with pytest.raises(TypeError, match="only strings, not int"):
        client.encrypt_text(b"x", key_id=key, encryption_context={"a": 1})


def test_envelope_decryption_checks_an_alias_even_if_the_data_key_is_cached(region, client):
    key, _ = new_alias(client, "alias/cards"), new_alias(client, "alias/other")
    text, limits = (
        client.encrypt_text(b"x", key_id="alias/cards"),
        DataKeyCacheLimits(seconds_max=60, for_decryption=True),
    )
    with SyncKeyClient.from_endpoints(region.endpoints_file, data_key_cache=limits) as caching:
        for name in (None, "alias/cards", key.arn.replace(f"key/{key.key_id}", "alias/cards")):
            assert caching.decrypt_text(text, key_id=name) == b"x"
        with pytest.raises(errors.IncorrectKeyException):
            caching.decrypt_text(text, key_id="alias/other")


def test_a_dash_is_a_standard_stream_in_the_data_commands(region, client, tmp_path):
    def data(line, given=b"", status=0):
        command = [sys.executable, "-m", "keycluster", "data", *line.split(), "--endpoints", region.endpoints_file]
        done = subprocess.run(command, input=given, cwd=tmp_path, capture_output=True, timeout=60, check=False)
        assert done.returncode == status, done.stderr
        return done.stdout

    key = client.create_key().key_metadata.key_id
    pair = client.create_key(key_spec="ECC_NIST_P256", key_usage="SIGN_VERIFY").key_metadata.key_id
    message = data(f"encrypt-file --key {key} - -", b"clear")
    assert data("decrypt-file - -", message) == b"clear"
    signature = data(f"sign --key {pair} --in - --out -", b"clear")
    assert list(tmp_path.iterdir()) == []
    data("decrypt-file - ./-", message)
    assert data(f"verify --key {pair} --in ./- --signature -", signature).startswith(b"valid")
    data(f"verify --key {pair} --signature -", signature, status=2)


async def test_map_lets_other_tasks_run_between_cache_hits(region):
    done, seen = [], []

    class Counting(KeyClient):
        async def encrypt_text(self, **arguments):
            done.append(await super().encrypt_text(**arguments))

    async def watch():
        while True:
            seen.append(len(done))
            await trio.lowlevel.checkpoint()

    client = Counting.from_endpoints(region.endpoints_file, data_key_cache=DataKeyCacheLimits(seconds_max=60))
    async with client, trio.open_nursery() as nursery:
        key = (await client.create_key()).key_metadata.key_id
        nursery.start_soon(watch)
        assert [one async for one in client.map(client.encrypt_text, [{"plaintext": b""}] * 100, key_id=key)] == [
            None
        ] * 100
        nursery.cancel_scope.cancel()
    assert max(after - before for before, after in pairwise([*seen, 100])) <= 2 * bulk.TEXT_CONCURRENCY_MAX
