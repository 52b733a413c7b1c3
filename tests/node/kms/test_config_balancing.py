"""The `[aws]` settings for load balancing."""

from pathlib import Path

import pytest

from keycluster.node.common.settings.listeners import CertificatePaths
from keycluster.node.common.settings.toml_file import ConfigError
from keycluster.node.kms.config import BalancingConfig, NodeConfig, node_hosts, parse_config, write_config

FILE = """
region = "r"
node = "n"
az = "a"
data = "data"
seal = {kind = "passphrase"}
peer = {listen = "127.0.0.1:1"}
native = {listen = "127.0.0.1:2"}
[aws]
listen = "127.0.0.1:3"
"""


def parse(text: str) -> NodeConfig:
    return parse_config(text.encode(), folder=Path("/etc"))


def test_the_settings_are_read_and_written() -> None:
    config = parse(
        FILE + 'tls = true\ncertificate = "c.pem"\nprivate_key = "/k.pem"\nnames = ["*.kms.test", "fd00::1"]\n'
        'proxies = ["10.0.0.1", "fd00::/64"]\ndrain_seconds = 60'
    )
    paths = CertificatePaths(Path("/etc/c.pem"), Path("/k.pem"))
    assert config.balancing == BalancingConfig(paths, ("*.kms.test", "fd00::1"), ("10.0.0.1", "fd00::/64"), 60)
    assert node_hosts(config)[1][-2:] == ("*.kms.test", "fd00::1")
    assert parse(write_config(config)) == config


@pytest.mark.parametrize(
    ("lines", "error"),
    [
        ('tls = true\ncertificate = "c.pem"', "must be set together"),
        ('certificate = "c.pem"\nprivate_key = "k.pem"', "needs tls = true"),
        *((f'names = ["{name}"]', "aws.names") for name in ("", "kms.test:443", "a.*.test", "é.test", "10.0.0.256")),
        ('names = "kms.test"', "Expected `array`"),
        ("names = [" + 65 * '"a",' + "]", "at most 64"),
        *((f'proxies = ["{proxy}"]', "not an IP address") for proxy in ("lb.test", "10.0.0.1/24", "10.0.0.1:80")),
        *((f'proxies = ["{proxy}"]', "any client") for proxy in ("0.0.0.0/0", "::/0")),
        ("proxies = [" + 257 * '"::1",' + "]", "at most 256"),
        *((f"drain_seconds = {seconds}", "must be 0 to 60") for seconds in (-1, 61)),
    ],
)
def test_a_wrong_setting_is_named(lines: str, error: str) -> None:
    with pytest.raises(ConfigError, match=error):
        parse(FILE + lines)
