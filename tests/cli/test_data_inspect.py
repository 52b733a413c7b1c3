"""`inspect_ciphertext` and `data inspect` name a ciphertext's key and material, or say that they can't."""

import base64
import io
import json
import os

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keycluster import CiphertextKey, inspect_ciphertext
from keycluster.cli.keys.data_inspect import TEXT_BYTES_MAX
from keycluster.cli.main import main
from keycluster.client.envelope.format import PROVIDER, ContentType, EncryptedDataKey, Header, Suite
from keycluster.cluster.crypto.blob import BlobKey, store_blob, store_blob_header
from keycluster.cluster.state_machine.keys.descriptions import key_material_id

KEY = "1234abcd-12ab-34cd-56ef-1234567890ab"
ARN = f"arn:aws:kms:us-east-1:111122223333:key/{KEY}"
OLD, NEW = (key_material_id(KEY, digit * 16) for digit in (b"1", b"2"))
OLD_BLOB, NEW_BLOB = (BlobKey(KEY, digit * 16, bytes(32)).encrypt(bytes(32), b"", bytes(28)) for digit in (b"1", b"2"))
HSM_BLOB = store_blob(store_blob_header(KEY, b"1" * 16), bytes(60))


def message(*ciphertexts, others=(), context=None):
    keys = (*(EncryptedDataKey(PROVIDER, ARN.encode(), one) for one in ciphertexts), *others)
    return Header(Suite.UNSIGNED, bytes(32), context or {}, keys, ContentType.FRAMED, 4096, bytes(32)).encode() + bytes(
        16
    )


def test_a_blob_names_its_material_unless_an_hsm_has_it():
    for form in (OLD_BLOB, memoryview(OLD_BLOB), base64.encodebytes(OLD_BLOB).decode(), io.BytesIO(OLD_BLOB)):
        assert inspect_ciphertext(form) == (CiphertextKey(KEY, OLD),)
    assert inspect_ciphertext(HSM_BLOB) == (CiphertextKey(KEY, None),)


def test_a_message_has_an_entry_for_each_data_key_and_its_body_is_not_read():
    raw = EncryptedDataKey(b"raw-aes", b"\xff", bytes(48))
    header = message(OLD_BLOB, NEW_BLOB, HSM_BLOB, bytes(256), others=[raw], context={"long": "x" * 60_000})
    file = io.BytesIO(header + bytes(1 << 20))
    known = (CiphertextKey(KEY, material, ARN) for material in (OLD, NEW, None, None))
    assert inspect_ciphertext(file) == (*known, CiphertextKey(None, None))
    assert file.tell() < 2 * len(header)


@pytest.mark.parametrize(
    "content", [b"", OLD_BLOB[:-1], OLD_BLOB + b"\n", message(OLD_BLOB)[:-1], "é", "AQ", b"\1\x80"]
)
def test_anything_else_is_a_value_error(content):
    with pytest.raises(ValueError, match=r"neither|not Base64|too early|version 1"):
        inspect_ciphertext(content)


@given(st.data(), st.sampled_from([OLD_BLOB, HSM_BLOB, message(OLD_BLOB)]), st.binary(max_size=4))
def test_damage_raises_no_other_error(data, content, noise):
    at = data.draw(st.integers(0, len(content)))
    try:
        assert inspect_ciphertext(content[:at] + noise + content[at + len(noise) :])
    except ValueError:
        return


@pytest.fixture
def inspect(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)

    def run(files, *options):
        for name, content in files.items():
            if content is not None:
                (tmp_path / name).write_bytes(content)
        status, printed = main(["data", "inspect", *files, *options]), capsys.readouterr()
        return status, printed.out, printed.err

    return run


def test_every_encoding_is_read(inspect):
    text = base64.b64encode(OLD_BLOB).decode()
    files = {
        "binary": OLD_BLOB,
        "base64": f"{text}\r\n".encode(),
        "powershell": text.encode("utf-16"),
        "json": json.dumps({"CiphertextBlob": text}, indent=4).encode(),
        "message": message(OLD_BLOB),
        "long-text": base64.encodebytes(message(OLD_BLOB) + bytes(TEXT_BYTES_MAX)),
    }
    status, out, _ = inspect(files, "--json")
    assert (status, [(one["File"], one["KeyMaterialId"]) for one in json.loads(out)]) == (0, [(n, OLD) for n in files])


def test_the_filter_gives_no_false_all_clear(inspect):
    files = {"old": OLD_BLOB, "new": NEW_BLOB, "both": message(NEW_BLOB, OLD_BLOB)}
    status, out, _ = inspect(files, "--material", OLD.upper())
    assert (status, [line.split() for line in out.splitlines()[1:]]) == (0, [["old", KEY, OLD], ["both", KEY, OLD]])
    status, out, err = inspect({"new": NEW_BLOB, "hsm": HSM_BLOB}, "--material", OLD, "--json")
    assert (status, json.loads(out), "hsm: it doesn't name" in err) == (1, [], True)
    status, out, _ = inspect({"hsm": HSM_BLOB})
    assert (status, out.split()[-1]) == (0, "unknown")


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (None, "No such file"),
        (b"", "empty"),
        (b"hello, world", "not Base64"),
        (b"\xff" * 256, "neither"),
        (b'{"KeyId": 1}', "no CiphertextBlob"),
        (b'{"a":' * 400_000, "nested too deeply"),
    ],
    ids=range(6),
)
def test_a_bad_file_is_named_and_the_others_are_listed(inspect, content, reason):
    status, out, err = inspect({"bad": content, "good": OLD_BLOB})
    assert (status, OLD in out, "incomplete: bad: " in err, reason in err) == (1, True, True, True), err


def test_a_directory_is_named(inspect):
    os.mkdir("folder")
    status, _, err = inspect({"folder": None})
    assert (status, "folder: Is a directory" in err) == (1, True)
