"""`pkcs11` seals with SoftHSM2, and `kms` seals with boto3 and moto's KMS on loopback."""

import json
import os
import socket
from contextlib import suppress
from dataclasses import replace

import boto3
import pytest
import trio
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from keycluster.cluster.wire.pkcs11 import CKR
from keycluster.node.common.seals import devices, programs
from keycluster.node.common.seals.devices import aws_variables, refuse_cycle
from keycluster.node.common.seals.programs import HelperResponse
from keycluster.node.common.seals.sealing import SealError, SealUnavailable
from keycluster.node.common.seals.source import owner_of
from keycluster.node.common.settings.seals import SealConfig, SealKind
from keycluster.node.hsm.token.interface import TokenKind
from keycluster.node.hsm.token.pkcs11.token import TokenSecrets
from keycluster.node.kms.config import load_config
from tests.support.node.common.seals import DISK, REGION, SECRETS, sealed_node, secrets_in, slow_name_server
from tests.support.node.common.system.s3_server import moto_server, without_proxies
from tests.support.node.hsm.token import tokens
from tests.support.node.hsm.token.devices import PIN, key_value, softhsm_device
from tests.support.node.hsm.token.faults import TokenFaults, build


@pytest.mark.slow
def test_a_token_opens_the_node_and_gets_each_wrong_pin_once(tmp_path, monkeypatch):
    folder, pin_file = tmp_path / "token", tmp_path / "pin"
    module = tokens.settings(folder)

    async def initialise():
        async with tokens.opened(await tokens.new_token(TokenKind.PKCS11, folder)):
            pass

    trio.run(initialise)
    pin = TokenSecrets.derive(tokens.SECRET).user_pin
    pin_file.write_bytes(pin + b"\n")
    config = sealed_node(
        tmp_path,
        f'[seal]\nkind = "pkcs11"\nmodule = "{module.path}"\ntoken = "{module.label}"\nkey = "seal"\n'
        f'pin_file = "pin"\nvariables.SOFTHSM2_CONF = "{module.variables["SOFTHSM2_CONF"]}"\n',
    )
    with pytest.raises(SealUnavailable, match="has no AES key labelled 'other'"):
        secrets_in(replace(config, seal=replace(config.seal, key="other")))

    logins, call_helper = [], programs.call_helper
    monkeypatch.setattr(devices, "call_helper", lambda *call: (logins.append(call), call_helper(*call))[1])
    pin_file.write_text("wrong-pin\n")
    for _ in range(3):
        with pytest.raises(SealUnavailable, match="rejected the PIN") as raised:
            secrets_in(load_config(tmp_path / "node.toml"))
        assert "wrong-pin" not in str(raised.value)
    assert len(logins) == 1
    pin_file.write_bytes(pin)
    assert secrets_in(config) == SECRETS

    def too_slow(*call):
        with suppress(programs.PinRejected):
            call_helper(*call)
        call_helper(replace(call[0], timeout_seconds=0), call[1])

    monkeypatch.setattr(devices, "call_helper", too_slow)
    pin_file.write_text("another-wrong-pin")
    owner = owner_of(config, DISK)
    for reason in ("didn't finish", "counts a wrong PIN"):
        with pytest.raises(SealUnavailable, match=reason):
            devices.decrypt_secret(config.seal, owner, b"")

    usage, access = tokens.shown_keys(module, pin)["seal"]
    assert usage == "encrypt, decrypt"
    assert "never extractable" in access


@pytest.mark.slow
def test_the_encoding_of_a_pin_file_costs_no_attempt(tmp_path):
    faults = TokenFaults(build(tmp_path), tmp_path / "faults")
    device = faults.around(softhsm_device(tmp_path, "seal"))
    settings = {name: getattr(device, name) for name in ("module", "token", "pin_file", "variables")}
    seal, owner = SealConfig(SealKind.PKCS11, key="seal", **settings), devices.SealOwner("", "a", tmp_path, DISK)
    for content, reason in ((b"", "first line"), (b"caf\xe9\n", "save the file as UTF-8"), (b"\nx", "first line")):
        device.pin_file.write_bytes(content)
        with pytest.raises(SealUnavailable, match=reason):
            devices.encrypt_secret(seal, owner, bytes(32))
    for encoding in ("utf-8-sig", "utf-16"):
        device.pin_file.write_bytes(f"{PIN}\r\n".encode(encoding))
        assert devices.encrypt_secret(seal, owner, bytes(32)).content
    assert faults.calls("C_Login") == 2


@pytest.mark.slow
def test_a_token_seals_with_cbc_only_if_its_gcm_is_unusable(tmp_path):
    faults = TokenFaults(build(tmp_path), tmp_path / "faults")
    device = faults.around(softhsm_device(tmp_path, "seal", "other"))
    settings = {name: getattr(device, name) for name in ("module", "token", "pin_file", "variables")}
    seal, owner = SealConfig(SealKind.PKCS11, key="seal", **settings), devices.SealOwner("", "a", tmp_path, DISK)
    secret = os.urandom(32)

    released = devices.encrypt_secret(seal, owner, secret).content
    assert AESGCM(key_value("seal")).decrypt(released[:12], released[12:], b"keycluster/seal/pkcs11/1") == secret
    faults.order("gcm", str(CKR.DEVICE_ERROR.value))
    with pytest.raises(SealUnavailable, match="CKR_DEVICE_ERROR"):
        devices.encrypt_secret(seal, owner, secret)

    for function, code in (("gcm", CKR.MECHANISM_INVALID), ("C_Encrypt", CKR.BUFFER_TOO_SMALL)):
        faults.order(function, str(code.value))
        sealed = devices.encrypt_secret(seal, owner, secret).content
        cbc = Cipher(algorithms.AES(key_value("seal")), modes.CBC(sealed[16:32])).decryptor()
        assert sealed[:16] == b"keycluster/cbc/1"
        assert AESGCM(cbc.update(sealed[32:64])).decrypt(bytes(12), sealed[64:], sealed[:64]) == secret
    assert devices.decrypt_secret(seal, owner, sealed) == secret
    with pytest.raises(SealUnavailable, match="isn't the one that sealed this node"):
        devices.decrypt_secret(replace(seal, key="other"), owner, sealed)


@pytest.fixture
def aws_seal(tmp_path, monkeypatch):
    """Returns a function that writes a seal's table for a key at a loopback URL."""
    without_proxies(monkeypatch)
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "AKIAEXAMPLE")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "hush")
    return lambda key, url: f'[seal]\nkind = "kms"\nkey = {json.dumps(key)}\nurl = "{url}"\n'


@pytest.mark.nightly
def test_a_key_in_aws_opens_only_its_own_node(tmp_path, aws_seal):
    with moto_server() as url:
        kms = boto3.Session().client("kms", endpoint_url=url, region_name="eu-west-1")
        config = sealed_node(tmp_path, aws_seal(kms.create_key()["KeyMetadata"]["Arn"], url))
        assert secrets_in(config) == SECRETS
        with pytest.raises(SealError, match="InvalidCiphertextException") as raised:
            secrets_in(replace(config, node="other"))
        assert raised.type is SealError

        old, new = (kms.create_key()["KeyMetadata"]["KeyId"] for _ in range(2))
        kms.create_alias(AliasName="alias/seal", TargetKeyId=old)
        config = sealed_node(tmp_path, aws_seal("alias/seal", url) + 'region = "eu-west-1"\n')
        kms.update_alias(AliasName="alias/seal", TargetKeyId=new)
        assert secrets_in(config) == SECRETS


@pytest.mark.slow
def test_a_key_service_that_hangs_is_unavailable(tmp_path, aws_seal):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        table = aws_seal("arn:aws:kms:eu-west-1:111122223333:key/k", f"http://127.0.0.1:{silent.getsockname()[1]}")
        with pytest.raises(SealUnavailable, match=r"Read timeout|didn't finish within 2 s"):
            sealed_node(tmp_path, table + "timeout_seconds = 2\n")


def test_a_region_is_not_sealed_by_its_own_key(tmp_path):
    with pytest.raises(SealError, match="can't be sealed by its own key"):
        sealed_node(tmp_path, f'[seal]\nkind = "kms"\nkey = "alias/k"\nregion = "{REGION}"\nendpoints = "e.json"\n')


def test_regions_seal_each_other_only_with_a_spare(tmp_path):
    seal = SealConfig(SealKind.KMS, key="alias/k", region="b", endpoints=tmp_path)
    dependent = HelperResponse(sealed_by=((), ("a",)))
    with pytest.raises(SealError, match="regions a and b would seal each other"):
        refuse_cycle(seal, "a", [dependent])
    refuse_cycle(seal, "a", [dependent, None])
    refuse_cycle(seal, "a", [HelperResponse(sealed_by=(("a", "c"), ("c",)))])


def test_boto3_gets_neither_the_endpoint_of_the_bucket_nor_unrelated_variables():
    environment = {"AWS_ROLE_ARN": "role", "AWS_ENDPOINT_URL": "bucket", "TOKEN": "hush", "HOME": "/home"}
    assert aws_variables(SealConfig(SealKind.KMS), environment) == {"AWS_ROLE_ARN": "role", "HOME": "/home"}
    own = SealConfig(SealKind.KMS, variables=(("AWS_PROFILE", "seal"),))
    assert aws_variables(own, environment) == {"AWS_PROFILE": "seal", "HOME": "/home"}


@pytest.mark.slow
def test_boto3_falls_back_to_known_addresses(tmp_path, aws_seal, monkeypatch):
    with moto_server() as url:
        key = boto3.Session().client("kms", endpoint_url=url, region_name="eu-west-1").create_key()["KeyMetadata"]
        config = sealed_node(tmp_path, aws_seal(key["Arn"], url.replace("127.0.0.1", "localhost")))
        slow_name_server(tmp_path, monkeypatch, seconds=0, address=None)
        assert secrets_in(config) == SECRETS
