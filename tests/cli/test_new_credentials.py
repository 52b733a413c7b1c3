"""A file for a new access key is complete, private, and created before the key."""

import json
from argparse import Namespace
from pathlib import Path
from typing import Any

import pytest

from keycluster.cli.common.new_credentials import NewCredentials, hand_over
from keycluster.cli.common.output import CommandFailed, Output

MADE = NewCredentials(
    {}, "ASIA234567ABCDEFGHIJ", "secret/+", session_token="token/+=", expires=2e9, account="210987654321"
)


@pytest.fixture
def region(tmp_path: Path) -> Path:
    return write_region(tmp_path, aws="https://a.example.net:7803")


def write_region(folder: Path, **addresses: str) -> Path:
    """Writes an operator's endpoints file, with content that must not be copied to others."""
    node = {"id": "a1", "az": "a", "native": "a.example.net:7802", **addresses}
    (folder / "ca.pem").write_text("certificate")
    content = {
        "regions": {"on-prem-1": {"nodes": [node]}},
        "account": "123456789012",
        "access_key_id": "AKIAOPERATOR00000000",
        "secret_access_key": "operators",
        "ca_file": "ca.pem",
        "hsm": {"officer_password_file": "/etc/keycluster/officer"},
    }
    (folder / "region.json").write_text(json.dumps(content))
    return folder / "region.json"


def options(region: Path, **files: Path) -> Namespace:
    return Namespace(**{"endpoints": region, "dir": None, "region": None, "save": None, "save_env": None, **files})


def test_endpoints_file_has_the_new_key_and_nothing_of_the_old(region: Path, tmp_path: Path) -> None:
    """The certificate's path is relative if the file is beside it, and absolute otherwise."""
    (tmp_path / "elsewhere").mkdir()
    for file, ca_file in (
        (tmp_path / "new.json", "ca.pem"),
        (tmp_path / "elsewhere/new.json", str(tmp_path / "ca.pem")),
    ):
        hand_over(options(region, save=file), Output(json=False), lambda: MADE)
        assert file.stat().st_mode & 0o777 == 0o600
        assert json.loads(file.read_text()) == {
            "regions": json.loads(region.read_text())["regions"],
            "account": "210987654321",
            "access_key_id": MADE.access_key_id,
            "secret_access_key": "secret/+",
            "session_token": "token/+=",
            "expires": 2e9,
            "ca_file": ca_file,
        }


def test_variables_are_those_of_awss_tools(region: Path, tmp_path: Path) -> None:
    """They include the region's certificate if TLS needs it, and omit values that are absent."""
    file = tmp_path / "new.env"
    hand_over(options(region, save_env=file), Output(json=False), lambda: NewCredentials({}, "AKIA", "secret/+"))
    assert file.read_text().splitlines() == [
        "AWS_ACCESS_KEY_ID=AKIA",
        "AWS_SECRET_ACCESS_KEY=secret/+",
        "AWS_REGION=on-prem-1",
        "AWS_DEFAULT_REGION=on-prem-1",
        "AWS_ENDPOINT_URL=https://a.example.net:7803",
        f"AWS_CA_BUNDLE={tmp_path / 'ca.pem'}",
    ]


def test_no_key_is_made_that_could_not_be_saved(region: Path, tmp_path: Path) -> None:
    """Covers an existing file, a missing directory, and a region without an address for AWS's tools."""

    def make() -> Any:
        pytest.fail("nobody would know its secret")

    there = tmp_path / "there"
    there.write_text("another key")
    for given in (options(region, save=there), options(region, save=tmp_path / "no/folder")):
        with pytest.raises((CommandFailed, OSError)):
            hand_over(given, Output(json=False), make)
    assert there.read_text() == "another key"
    without = write_region(tmp_path)
    with pytest.raises(CommandFailed, match="no AWS API address"):
        hand_over(options(without, save_env=tmp_path / "new"), Output(json=False), make)


def test_nothing_is_left_if_the_region_refuses(region: Path, tmp_path: Path) -> None:
    def refuse() -> Any:
        raise CommandFailed("no")

    with pytest.raises(CommandFailed):
        hand_over(options(region, save=tmp_path / "new"), Output(json=False), refuse)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["ca.pem", "region.json"]
