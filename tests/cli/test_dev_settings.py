"""The settings that `keycluster dev` saves in its directory, and the options that it rejects up front."""

from pathlib import Path

import pytest

from keycluster.cli.common.output import CommandFailed, Output
from keycluster.cli.dev.runner import Dev
from keycluster.cli.dev.settings import FILE_NAME, DevSettings, settle
from keycluster.cli.tree import build_parser
from keycluster.node.common.pkcs11 import softhsm
from keycluster.node.common.system.hardening import Hardening
from keycluster.node.hsm.token.interface import TokenKind
from keycluster.simulations.benchmarks.processes import prefer_softhsm


def settled(folder: Path, *options: str) -> DevSettings:
    """Returns the settings that `dev` would use with these options."""
    return settle(build_parser().parse_args(["dev", "--dir", str(folder), *options]), folder)


def test_defaults_are_three_voters_in_three_azs(tmp_path: Path) -> None:
    """Ports are below the ephemeral range, and the account and credentials look like AWS's."""
    settings = settled(tmp_path)
    assert list(settings.regions) == ["us-east-1"]
    nodes = settings.regions["us-east-1"]
    assert [(node.id, node.az, node.role) for node in nodes] == [
        ("n1", "us-east-1a", "voter"),
        ("n2", "us-east-1b", "voter"),
        ("n3", "us-east-1c", "voter"),
    ]
    assert len(set(settings.ports)) == 9
    assert all(1024 < port < 32_768 for port in settings.ports)
    assert settings.account == "123456789012"
    assert settings.access_key_id.startswith("AKIA")
    assert (tmp_path / FILE_NAME).stat().st_mode & 0o777 == 0o600


@pytest.mark.slow
def test_the_folder_is_remembered(tmp_path: Path) -> None:
    """A second run with the same options or none has the same settings, and permitted additions are saved."""
    options = ("--nodes", "2", "--account", "000000000007", "--port-base", "18000")
    first = settled(tmp_path, *options)
    assert first.ports == [18000, 18001, 18002, 18003, 18004, 18005]
    assert settled(tmp_path) == settled(tmp_path, *options) == first
    more = settled(tmp_path, "--nodes", "3", "--regions", "us-east-1,eu-west-1", "--learners", "1")
    assert more.regions["us-east-1"][:2] == first.regions["us-east-1"]
    assert [node.role for node in more.regions["us-east-1"]] == ["voter", "voter", "learner"]
    assert len(more.regions["eu-west-1"]) == 3
    assert len(set(more.ports)) == 18
    assert (more.account, more.access_key_id) == (first.account, first.access_key_id)


def test_hsm_nodes_are_remembered_with_their_kind_of_token(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """They are in different AZs of the first region. More can be added. An installed SoftHSM2 is ignored."""
    monkeypatch.setattr(softhsm, "library", lambda: Path("libsofthsm2.so"))
    first = settled(tmp_path, "--regions", "us-east-1,eu-west-1", "--nodes", "1", "--hsm", "2").hsm
    assert first is not None
    assert [(node.id, node.az) for node in first.nodes] == [("hsm1", "us-east-1a"), ("hsm2", "us-east-1b")]
    assert settled(tmp_path).hsm == first
    more = settled(tmp_path, "--hsm", "3")
    assert more.hsm is not None
    assert (more.hsm.token, more.hsm.nodes[:2]) == (TokenKind.SOFTWARE, first.nodes)
    assert len(set(more.ports)) == 2 * 3 + 3 * 2
    with pytest.raises(CommandFailed, match="--hsm: 3 to 9, not 2"):
        settled(tmp_path, "--hsm", "2")


def test_a_directory_with_softhsm_tokens_keeps_them(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(softhsm, "library", lambda: Path("libsofthsm2.so"))
    prefer_softhsm(tmp_path)
    settings = settled(tmp_path, "--hsm", "2")
    assert (settings.hsm.token, len(settings.hsm.nodes)) == (TokenKind.PKCS11, 2)
    assert list(settings.regions) == [settings.hsm.region]


def test_one_hsm_node_is_refused(tmp_path: Path) -> None:
    """No key could be created, because each must be stored in two AZs."""
    with pytest.raises(CommandFailed, match="--hsm: 2 to 9, not 1"):
        settled(tmp_path, "--hsm", "1")
    assert not (tmp_path / FILE_NAME).exists()


@pytest.mark.slow
def test_place_of_audit_records_is_remembered(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a start without the option would split the trail. A relative path is resolved when it is given."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "dev").mkdir()
    assert settled(tmp_path / "dev").objects == ""
    assert settled(tmp_path / "dev", "--objects", "s3://trail/kms/").objects == "s3://trail/kms"
    assert settled(tmp_path / "dev").objects == "s3://trail/kms"
    assert settled(tmp_path / "dev", "--objects", "trail").objects == str(tmp_path / "trail")
    with pytest.raises(CommandFailed, match="--objects: 'ftp://trail' is neither a path nor s3://"):
        settled(tmp_path / "dev", "--objects", "ftp://trail")


def test_bucket_that_cannot_be_used_is_refused_at_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A missing package or missing credentials are reported before any node is created."""
    monkeypatch.delenv("AWS_ACCESS_KEY_ID", raising=False)
    settings = settled(tmp_path, "--objects", "s3://trail")
    dev = Dev(tmp_path, settings, Output(json=False), Hardening(swap_excluded=True))
    with pytest.raises(CommandFailed, match=r"^s3://trail needs "):
        dev.check_place()


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        (["--nodes", "1"], "--nodes: 2 to 9, not 1"),
        (["--regions", "eu-west-1"], "has the regions us-east-1: --regions must include all of them"),
        (["--account", "000000000008"], "has account 123456789012"),
        (["--access-key-id", "AKIAKEYCLUSTERTESTS2"], "has access key AKIA"),
        (["--secret-access-key", "y" * 40], "has a secret access key of its own"),
    ],
)
def test_what_a_folder_has_is_not_changed(tmp_path: Path, options: list[str], reason: str) -> None:
    """Nodes are removed with `keycluster node remove`. The other settings are fixed in certificates and state."""
    settled(tmp_path, "--nodes", "2")
    before = (tmp_path / FILE_NAME).read_bytes()
    with pytest.raises(CommandFailed, match=reason):
        settled(tmp_path, *options)
    assert (tmp_path / FILE_NAME).read_bytes() == before


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        (["--nodes", "0"], "--nodes: 1 to 9, not 0"),
        (["--nodes", "10"], "--nodes: 1 to 9, not 10"),
        (["--learners", "3"], "--learners: 0 to 2, not 3"),
        (["--learners", "-1"], "--learners: 0 to 2, not -1"),
        (["--regions", "../up"], "is not a region's name"),
        (["--regions", ""], "is not a region's name"),
        (["--regions", "a,a"], "names one twice"),
        (["--account", "12"], "twelve decimal digits"),
        (["--access-key-id", "AKIAKEYCLUSTERTESTS1"], "go together"),
        (["--access-key-id", "short", "--secret-access-key", "x" * 40], "16 to 128"),
        (["--port-base", "65535", "--nodes", "1"], "there is no port 65536"),
        (["--port-base", "-1"], "there is no port -1"),
    ],
)
def test_wrong_options_write_nothing(tmp_path: Path, options: list[str], reason: str) -> None:
    """The directory never records invalid settings."""
    with pytest.raises(CommandFailed, match=reason):
        settled(tmp_path, *options)
    assert not (tmp_path / FILE_NAME).exists()


@pytest.mark.slow
def test_secrets_are_not_in_the_repr(tmp_path: Path) -> None:
    """A failed assertion wouldn't print them either."""
    settings = settled(tmp_path)
    assert settings.secret_access_key not in repr(settings) + repr(settings.access_key)
