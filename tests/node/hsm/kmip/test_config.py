"""The table `[kmip]` of an HSM node's configuration."""

from pathlib import Path

import pytest

from keycluster.node.common.settings.toml_file import ConfigError
from keycluster.node.hsm.config import parse_hsm_config, write_hsm_config

REST = """
node = "hsm-a"
az = "a"
data = "hsm-a"
[seal]
kind = "key-file"
path = "hsm-a.key"
[token]
kind = "software"
[link]
listen = "127.0.0.1:7400"
[kmip]
"""


def test_kmip_has_its_own_port(tmp_path: Path) -> None:
    """The one that IANA has registered, unless another is given."""
    text = REST + 'advertised = "hsm-a.example.com:5696"\nactive_keys_of = ["vcenter"]'
    config = parse_hsm_config(text.encode(), folder=tmp_path)
    assert config.kmip is not None
    assert (config.kmip.listen, config.kmip.advertised) == ("0.0.0.0:5696", "hsm-a.example.com:5696")
    assert config.active_keys_of == ("vcenter",)
    assert parse_hsm_config(write_hsm_config(config).encode(), folder=tmp_path) == config


def test_clients_need_an_address(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="must be an address at which others can reach this node"):
        parse_hsm_config(REST.encode(), folder=tmp_path)
