"""An HSM node's configuration is read strictly."""

from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keycluster.node.common.settings.listeners import ListenerConfig
from keycluster.node.common.settings.seals import SealConfig, SealKind
from keycluster.node.common.settings.toml_file import ConfigError
from keycluster.node.hsm.config import HsmConfig, TokenConfig, load_hsm_config, parse_hsm_config, write_hsm_config
from keycluster.node.hsm.token.interface import TokenKind

FOLDER = Path("/etc/keycluster")
GOOD = """
node = "hsm-a"
az = "a"
data = "hsm-a"
[seal]
kind = "key-file"
path = "hsm-a.key"
[token]
kind = "pkcs11"
module = "softhsm.so"
variables = {SOFTHSM2_CONF = "/etc/softhsm2.conf"}
[link]
listen = "0.0.0.0:7400"
advertised = "hsm-a.example.com:7400"
[limits]
uses_per_second = 500
"""


def parse(text: str) -> HsmConfig:
    return parse_hsm_config(text.encode(), folder=FOLDER)


def test_a_file_says_what_the_node_is() -> None:
    config = parse(GOOD)
    assert config == HsmConfig(
        node="hsm-a",  # type: ignore[arg-type]
        az="a",
        data=FOLDER / "hsm-a",
        seal=SealConfig(SealKind.KEY_FILE, FOLDER / "hsm-a.key"),
        token=TokenConfig(TokenKind.PKCS11, "hsm-a", FOLDER / "softhsm.so", (("SOFTHSM2_CONF", "/etc/softhsm2.conf"),)),
        link=ListenerConfig("0.0.0.0:7400", "hsm-a.example.com:7400", tls=True, connections_max=1_024),
        uses_per_second=500,
    )
    assert parse(write_hsm_config(config)) == config
    software = replace(
        config,
        token=TokenConfig(TokenKind.SOFTWARE, "a"),
        kmip=config.link,
        cut_off_seconds=60,
        log_days=7,
        log_bytes=1 << 30,
    )
    assert parse(write_hsm_config(software)) == software


def test_the_log_limit_that_earlier_releases_wrote_by_themselves_limits_nothing() -> None:
    assert parse(f"{GOOD}log_bytes = 4294967296").log_bytes is None
    assert "log_" not in write_hsm_config(parse(GOOD))


@pytest.mark.parametrize(
    ("old", "new", "refusal"),
    [
        ('node = "hsm-a"', 'node = "officer"', "reserved for the officer"),
        ('node = "hsm-a"', 'node = "a b"', "is not a valid name"),
        ('az = "a"', 'zone = "a"', "unknown name 'zone'"),
        ('kind = "pkcs11"', 'kind = "software"', "has no module"),
        ('kind = "pkcs11"', 'kind = "usb"', 'is not "pkcs11" or "software"'),
        ('module = "softhsm.so"', "", "library is needed"),
        ("SOFTHSM2_CONF", '"A=B"', "isn't a valid environment variable"),
        ('path = "hsm-a.key"', 'path = "hsm-a/key"', "inside the data directory"),
        ('advertised = "hsm-a.example.com:7400"', "", "an address at which others can reach"),
        ("uses_per_second = 500", "uses_per_second = 0", "1 to 10000000"),
        ("uses_per_second = 500", "log_bytes = 5", "1048576 to"),
        ("uses_per_second = 500", "log_days = 0", "log_days: must be 1 to"),
        ("uses_per_second = 500", "cut_off_seconds = 5", "must be 0, or 10 to"),
        ('kind = "pkcs11"', f'kind = "pkcs11"\nlabel = "{"x" * 33}"', "1 to 32 bytes"),
    ],
)
def test_what_cannot_work_is_refused_with_its_place(old: str, new: str, refusal: str) -> None:
    assert old in GOOD
    with pytest.raises(ConfigError, match=refusal):
        parse(GOOD.replace(old, new))


WITH_DEVICE = GOOD.replace('kind = "pkcs11"', 'kind = "software"\n[device]\ntoken = "t"\npin_file = "pin"')


def test_a_device_is_written_as_it_was_read() -> None:
    config = parse(
        WITH_DEVICE.replace("[device]", "[device]\npart_bytes = 16\nallow_extractable = true\nretired_keys = ['k']")
    )
    assert config.device.retired_keys == ("k",)
    assert (config.device.pin_file, config.device.allow_extractable) == (FOLDER / "pin", True)
    assert parse(write_hsm_config(config)) == config


@pytest.mark.parametrize(
    ("old", "new", "refusal"),
    [
        ('"software"', '"pkcs11"\nmodule = "m.so"', "device: only a member with"),
        ('"pin"', '"hsm-a/pin"', "device.pin_file: it is inside the data directory"),
        ('"t"', f'"{"t" * 33}"', "device.token: .* 1 to 32 bytes"),
        ("[device]", "[device]\ntimeout_seconds = 61", "must be 1 to 60"),
        ("[device]", "[device]\npart_bytes = 1000", "a multiple of 16"),
        ("[device]", "[device]\npart_bytes = 16400", "up to 16384"),
        ("SOFTHSM2_CONF", '"A=B"', "device.variables"),
    ],
)
def test_an_unusable_device_is_refused(old: str, new: str, refusal: str) -> None:
    with pytest.raises(ConfigError, match=refusal):
        parse(WITH_DEVICE.replace(old, new))


def test_a_missing_file_is_named(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"none\.toml: No such file"):
        load_hsm_config(tmp_path / "none.toml")


@given(content=st.binary(max_size=100) | st.text(max_size=100).map(str.encode))
@settings(max_examples=50)
def test_no_garbage_is_taken(content: bytes) -> None:
    with pytest.raises(ConfigError):
        parse_hsm_config(content, folder=FOLDER)
