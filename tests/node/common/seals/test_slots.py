"""Any one of a node's seals opens it, and a change of seals survives a power cut at any step."""

import base64
import hashlib
import random
from contextlib import closing, suppress
from itertools import count, product
from pathlib import Path

import pytest

from keycluster.node.common.seals.change import change_seal
from keycluster.node.common.seals.programs import is_message
from keycluster.node.common.seals.sealing import (
    PENDING_NAME,
    SEALED_NAME,
    SealedFile,
    SealError,
    SealUnavailable,
    open_bytes,
    open_secrets,
    seal_bytes,
    write_secrets,
)
from keycluster.node.common.seals.slots import Unsealer
from keycluster.node.common.seals.source import new_seal, open_seal, owner_of, unenrolled
from keycluster.node.kms.config import load_config, parse_config
from keycluster.simulations.disk import CrashDisk, DiskGone
from tests.support.node.common.seals import (
    DISK,
    ENTROPY,
    NODE,
    REGION,
    SECRETS,
    TEXT,
    command_seal,
    key_file_seal,
    sealed_node,
    secrets_in,
)

A, B, C = map(key_file_seal, "abc")
FILE = Path("/machine/node.toml")


def parsed(tables, folder=FILE.parent):
    return parse_config((TEXT % tables).encode(), folder=folder)


def change(config, tables, *, file=FILE, disk):
    wanted = parsed(tables, file.parent).seal
    return change_seal(config, wanted, config_file=file, ask_old=bytes, ask_new=bytes, disk=disk, entropy=ENTROPY)


def test_each_seal_opens_the_node_after_a_write_under_another(tmp_path):
    config = sealed_node(tmp_path, A + B)
    (tmp_path / "b.key").rename(tmp_path / "away")
    SealedFile(SECRETS, open_seal(config, disk=DISK), data=config.data, disk=DISK, entropy=ENTROPY).rise_to(2)
    (tmp_path / "a.key").unlink()
    with pytest.raises(SealError, match=r"seal a: .*a.key.* is missing.*; seal b: .*b.key.* is missing"):
        secrets_in(config)
    (tmp_path / "away").rename(tmp_path / "b.key")
    assert secrets_in(config).version == 2


def test_no_altered_or_truncated_file_opens():
    with closing(CrashDisk(0)) as disk:
        config = parsed(A + B)
        sealed = seal_bytes(b"secrets", new_seal(config, disk=disk, entropy=ENTROPY), entropy=ENTROPY)
        for place in range(len(sealed)):
            for altered in (sealed[:place], sealed[:place] + bytes([sealed[place] ^ 1]) + sealed[place + 1 :]):
                disk.put(config.data / SEALED_NAME, altered)
                with pytest.raises(SealError):
                    Unsealer(config.seal, owner_of(config, disk), passphrase=bytes).open()


def test_a_removed_seal_opens_no_later_file_even_with_an_earlier_one(tmp_path):
    config = sealed_node(tmp_path, A + B + C)
    earlier = open_seal(config, disk=DISK)
    assert change(config, B + C, file=tmp_path / "node.toml", disk=DISK)
    with pytest.raises(SealError, match=r"does not open"):
        secrets_in(parsed(A, tmp_path))
    with pytest.raises(SealError):
        open_bytes((config.data / SEALED_NAME).read_bytes(), earlier)
    assert secrets_in(load_config(tmp_path / "node.toml")) == SECRETS


def test_a_single_key_file_has_the_format_of_earlier_releases(tmp_path):
    config = sealed_node(tmp_path, A + B)
    assert (config.data / SEALED_NAME).read_bytes()[8] == 3
    change(config, B, file=tmp_path / "node.toml", disk=DISK)
    assert (config.data / SEALED_NAME).read_bytes()[8] == 1
    assert "[[seal]]" not in (tmp_path / "node.toml").read_text()


def test_an_interrupted_join_resumes_with_the_same_secret(tmp_path):
    config = sealed_node(tmp_path, A + B)
    seal = open_seal(config, disk=DISK)
    (config.data / SEALED_NAME).rename(config.data / PENDING_NAME)
    assert new_seal(config, disk=DISK, entropy=ENTROPY) == seal


@pytest.mark.slow
def test_only_a_wrong_secret_is_permanent(tmp_path):
    secret = tmp_path / "secret"
    secret.write_text("0123456789abcdef" * 2)
    config = sealed_node(tmp_path, command_seal("tang", "cat secret"))
    assert secrets_in(config) == SECRETS
    secret.write_text("t" * 32)
    with pytest.raises(SealError, match=r"seal tang: .* printed the wrong secret") as raised:
        secrets_in(config)
    assert raised.type is SealError
    secret.unlink()
    with pytest.raises(SealUnavailable, match="No such file"):
        secrets_in(config)


def test_a_command_whose_output_varies_is_not_enrolled(tmp_path):
    with pytest.raises(SealError, match="two different secrets"):
        sealed_node(tmp_path, command_seal("random", "head -c 32 /dev/urandom"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "after"),
    [(A, A + B), (A + B, B), (A + B, C), (A + B, B + C), (A + B, A + B.replace("b.key", "new.key"))],
    ids=["add", "remove", "replace all", "replace one", "same name"],
)
def test_power_may_fail_at_any_step(before, after):
    """The node still starts. Repeating the call completes the change."""

    def configured():
        return parse_config(disk.read(FILE), folder=FILE.parent)

    def opened(config):
        return open_secrets(open_seal(config, disk=disk), region=REGION, node=NODE, data=config.data, disk=disk)

    for seed, is_started in product(range(3), (False, True)):
        for steps in count():
            with closing(CrashDisk(seed)) as disk:
                disk.put(FILE, (TEXT % before).encode())
                config = configured()
                seal = new_seal(config, disk=disk, entropy=ENTROPY)
                write_secrets(SECRETS, seal, data=config.data, disk=disk, entropy=ENTROPY)
                disk.crash_after(steps)
                with suppress(DiskGone, SealError):
                    assert change(config, after, disk=disk)
                was_cut = disk.is_gone
                disk.crash()
                if is_started:
                    assert opened(configured()) == SECRETS
                change(configured(), after, disk=disk)
                config = configured()
                assert (config.seal, unenrolled(config, disk)) == (parsed(after).seal, [])
                assert disk.list(config.data) == [SEALED_NAME]
                for one in config.seal.each:
                    Unsealer(config.seal, owner_of(config, disk), passphrase=bytes).test(one, SEALED_NAME)
            if not was_cut:
                assert steps >= 3
                break


@pytest.mark.parametrize(
    "message",
    [
        b'{"errors":["permission denied: invalid token"]}',
        b'{"status":503,"request":"0123456789abcdef"}',
        b"<html><body><h1>502</h1></body></html>",
        hashlib.sha256().hexdigest().encode() + b"  -",
        base64.encodebytes(b"Error: permission denied for this token"),
        b"0" * 64,
        b"null\n" * 8,
        b"connect:ECONNREFUSED:127.0.0.1:8200",
        b"CKR_TOKEN_NOT_PRESENT:CKR_DEVICE_REMOVED",
        b"The service is down for maintenance",
        b"ERROR_ACCESS_TOKEN_SCOPE_INSUFFICIENT",
        "Der Schlüssel ist zur Zeit gesperrt".encode("latin-1"),
        "アクセスが拒否されました".encode(),
    ],
)
def test_a_message_is_not_enrolled(tmp_path, message):
    (tmp_path / "output").write_bytes(message)
    with pytest.raises(SealError, match="may be an error message"):
        sealed_node(tmp_path, command_seal("fetched", "cat output"))


def test_random_bytes_are_no_message_in_any_usual_encoding():
    for seed, size in product(range(200), (32, 100)):
        raw = random.Random(seed).randbytes(size)
        pem = b"-----BEGIN PRIVATE KEY-----\n%s-----END PRIVATE KEY-----" % base64.encodebytes(raw)
        forms = (raw, pem, base64.urlsafe_b64encode(raw), raw.hex(" ").encode(), f"{raw.hex()}  -".encode())
        assert not any(map(is_message, forms))


@pytest.mark.slow
def test_a_text_that_an_earlier_release_enrolled_survives_a_change(tmp_path, monkeypatch):
    table = command_seal("words", "echo a secret of many words from an earlier release")
    with monkeypatch.context() as patch:
        patch.setattr("keycluster.node.common.seals.slots.is_message", lambda _: False)
        config = sealed_node(tmp_path, table)
    wanted, file = parse_config((TEXT % (table + A)).encode(), folder=tmp_path), tmp_path / "node.toml"
    assert change_seal(config, wanted.seal, config_file=file, ask_old=bytes, ask_new=bytes, disk=DISK, entropy=ENTROPY)
    assert secrets_in(config) == SECRETS


@pytest.mark.parametrize("tables", [A, A + B])
def test_a_kept_key_file_must_open_its_slot(tmp_path, tables):
    config = sealed_node(tmp_path, A + B + C)
    (tmp_path / "a.key").unlink()
    with pytest.raises(SealError, match="is missing"):
        change(config, tables, file=tmp_path / "node.toml", disk=DISK)
    (tmp_path / "a.key").write_bytes(bytes(32))
    with pytest.raises(SealError, match="wrong key file"):
        change(config, tables, file=tmp_path / "node.toml", disk=DISK)


@pytest.mark.parametrize("new_name", ["b", "key-file"])
@pytest.mark.parametrize("is_simple", [False, True])
def test_a_new_key_file_does_not_take_the_slot_of_the_old_one(tmp_path, is_simple, new_name):
    sealed_node(tmp_path, A if is_simple else A + C)
    tables = B.replace('"b"', f'"{new_name}"') + A.replace('"a"', '"renamed"')
    (file := tmp_path / "node.toml").write_text(TEXT % tables)
    config = load_config(file)
    assert secrets_in(config) == SECRETS
    assert change(config, tables, file=file, disk=DISK)
    (tmp_path / "a.key").unlink()
    assert secrets_in(config) == SECRETS
