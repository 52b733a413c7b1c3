"""`hsm init` generates a member's files, and never replaces a configuration."""

import pytest

from keycluster.cli.main import main
from keycluster.node.hsm.config import load_hsm_config

pytestmark = pytest.mark.slow
MEMBER = "--node hsm-a --az a --address 127.0.0.1:7400 --seal key-file"


@pytest.fixture
def init(tmp_path, monkeypatch):
    monkeypatch.setattr("keycluster.cli.hsm.hsm_commands.hardened", lambda: None)
    monkeypatch.delenv("AWS_ACCESS_KEY_ID", raising=False)
    monkeypatch.chdir(tmp_path)
    return lambda options: main(f"hsm init --config hsm.toml --tenant tenant --passphrase-file pass {options}".split())


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--az a", "also give --node, --address, --seal"),
        (f"{MEMBER} --address localhost", "write host:port"),
        (f"{MEMBER} --node ../a", "node:"),
        (f"{MEMBER} --seal wax", "is not a seal"),
        (f"{MEMBER} --seal passphrase", "seal change"),
        (f"{MEMBER} --s3-url http://127.0.0.1:1", "credentials are needed"),
    ],
)
def test_bad_options_write_nothing(init, tmp_path, capsys, options, message):
    assert init(options) == 2
    assert message in capsys.readouterr().err
    assert not list(tmp_path.iterdir())


def test_a_failed_init_resumes_only_with_the_same_options(init, tmp_path, capsys):
    (tmp_path / "keys").write_text("AWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=b\n")
    options = f"{MEMBER} --kmip-address hsm-a.example.net:5696 --env-file keys"
    assert init(options) == 1  # The passphrase file is missing.
    (tmp_path / "pass").write_text("a long passphrase\n")
    assert init(f"{options} --az b") == 1
    assert "with other settings" in capsys.readouterr().err
    assert init(options) == 0
    config = load_hsm_config(tmp_path / "hsm.toml")
    assert (config.az, config.link.listen, config.kmip.listen) == ("a", "127.0.0.1:7400", "0.0.0.0:5696")
    assert (tmp_path / "environment").stat().st_mode & 0o077 == 0
