"""The settings of seals are validated strictly, and written back unchanged."""

from pathlib import Path

import pytest

from keycluster.node.common.settings.seals import sealing_regions
from keycluster.node.common.settings.toml_file import ConfigError
from keycluster.node.hsm.config import parse_hsm_config
from keycluster.node.kms.config import parse_config, write_config
from tests.support.node.common.seals import TEXT, key_file_seal

COMMAND = '[[seal]]\nkind = "command"\ncommand = ["cat", "x"]\n'
TOKEN = '[[seal]]\nkind = "pkcs11"\nmodule = "m.so"\ntoken = "t"\nkey = "k"\npin_file = "pin"\n'
REGION = '[[seal]]\nkind = "kms"\nkey = "alias/k"\nregion = "root"\nendpoints = "root.json"\n'
AWS = '[[seal]]\nname = "aws"\nkind = "kms"\nkey = "arn:aws:kms:eu-west-1:111122223333:key/k"\n'
PASSPHRASE = '[[seal]]\nkind = "passphrase"\n'


def parsed(tables):
    return parse_config((TEXT % tables).encode(), folder=Path("/etc"))


def test_every_kind_is_written_as_it_was_read():
    config = parsed(COMMAND + 'variables = {A = "b"}\ntimeout_seconds = 5\n' + TOKEN + REGION + AWS + PASSPHRASE)
    assert [seal.name for seal in config.seal.each] == ["command", "pkcs11", "kms", "aws", "passphrase"]
    assert config.seal.spares[0].pin_file == Path("/etc/pin")
    assert parse_config(write_config(config).encode(), folder=Path("/")) == config


@pytest.mark.parametrize(
    ("tables", "complaint"),
    [
        ("seal = []", "1 to 8 seals, not 0"),
        ("".join(key_file_seal(f"k{number}") for number in range(9)), "1 to 8 seals, not 9"),
        (COMMAND + COMMAND, "two seals are named 'command'"),
        (PASSPHRASE + PASSPHRASE + 'name = "other"', "only one passphrase"),
        (COMMAND + TOKEN + 'pinfile = "x"', "unknown name 'pinfile' in .seal.; did you mean 'pin_file'"),
        (COMMAND + 'name = "../x"', "not a valid name"),
        (COMMAND + 'key = "k"', "seal.key: not a setting of a command seal"),
        (COMMAND + "timeout_seconds = 0", "must be 1 to 600"),
        (COMMAND + 'variables = {"A=" = "b"}', "isn't a valid environment variable"),
        (COMMAND.replace('["cat", "x"]', "[]"), "a program and its arguments"),
        (COMMAND.replace('["cat", "x"]', '"cat x"'), "Expected `array`"),
        (TOKEN.replace('key = "k"\n', ""), "seal.key: required for a pkcs11 seal"),
        (TOKEN.replace('"pin"', '"data/pin"'), "PIN file is inside the data directory"),
        (TOKEN.replace('"t"', f'"{"t" * 33}"'), "at most 32 bytes"),
        (REGION.replace("root.json", "data/root.json"), "endpoints file is inside the data directory"),
        (REGION.replace('region = "root"\n', ""), "required unless the key is an ARN"),
        (REGION + 'url = "https://kms.example"', "are for AWS KMS"),
        (AWS + 'url = "http://kms.example"', "must be https"),
        (AWS + 'url = "https://["', "must be https"),
        (AWS + 'variables = {AWS_SECRET_ACCESS_KEY = "x"}', "is a secret"),
    ],
)
def test_a_mistake_is_named(tables, complaint):
    with pytest.raises(ConfigError, match=complaint):
        parsed(tables)


def test_a_node_depends_on_other_regions_only_if_it_has_no_other_seal():
    assert sealing_regions(parsed(REGION).seal) == ("root",)
    assert sealing_regions(parsed(REGION + AWS).seal) == ()
    assert sealing_regions(parsed(AWS + 'url = "https://kms-fips.eu-west-1.amazonaws.com"').seal) == ()


def test_an_hsm_node_is_not_sealed_by_its_own_token():
    text = f'node = "h"\naz = "a"\ndata = "d"\n{TOKEN}[link]\nlisten = "127.0.0.1:1"\n'
    text += '[token]\nkind = "pkcs11"\nmodule = "m.so"\nlabel = "%s"\n'
    assert parse_hsm_config((text % "other").encode(), folder=Path("/etc")).seal.token == "t"
    with pytest.raises(ConfigError, match="can erase its own token"):
        parse_hsm_config((text % "t").encode(), folder=Path("/etc"))
