"""What `keycluster setup` refuses to delete, ignore or trust. It runs in this process, and starts no node."""

import os
import subprocess
from argparse import Namespace
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest

from keycluster.cli.common.environment_file import read_environment_file
from keycluster.cli.main import main
from keycluster.cli.region.setup import checks, command, plan, service
from keycluster.node.common.settings.seals import SealConfig, SealKind
from keycluster.node.kms.config import load_config
from tests.support.region.setup_host import SetupHost

Run = Callable[..., str]


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SetupHost:
    host = SetupHost(tmp_path / "a")
    for name in os.environ.keys() - host.variables.keys():
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(host.directory))
    monkeypatch.setattr(command, "hardened", lambda: None)
    return host


@pytest.fixture
def run(capfd: pytest.CaptureFixture[str]) -> Run:
    def run(*words: object, status: int = 0) -> str:
        found, errors = main([str(word) for word in words]), capfd.readouterr().err
        assert found == status, errors
        return errors

    return run


def prepare(host: SetupHost) -> tuple[str, ...]:
    return ("setup", *host.options, "--prepare", "on-prem-1", "--az", "a", "--node", "n")


def written(path: Path, text: str) -> Path:
    path.parent.mkdir(exist_ok=True)
    path.write_text(text)
    return path


def test_other_shares_in_the_directory_of_an_interrupted_attempt_are_kept(host: SetupHost) -> None:
    host.use_custodians()
    assert host.is_killed("/shares", *host.create)
    share = written(host.directory / "shares/share-1.age", "share 1 of another region")
    assert "shares exists" in host.run(*host.create, status=1)
    assert share.read_text() == "share 1 of another region"


def test_variables_apply_only_to_the_nodes_user(host: SetupHost, run: Run) -> None:
    run(*prepare(host), "--no-bucket")
    written(host.config.with_name("environment"), "AWS_PROFILE=node\n")
    before = dict(os.environ)
    run(*prepare(host))
    assert os.environ == before
    variables = {"AWS_PROFILE": "node", "OPENSSL_CONF": "/nonexistent", "LD_PRELOAD": "/nonexistent"}
    users = service.Users(service.Identity.current(), service.Identity.current()).with_variables(variables)
    with users.as_node():
        assert os.environ == before | {"AWS_PROFILE": "node"}
        with users.as_operator():
            assert os.environ == before
    assert os.environ == before


def test_system_programs_get_a_fixed_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "/nonexistent")
    assert {line.partition("=")[0] for line in service._run("env").splitlines()} == {"PATH", "LC_ALL"}


def test_an_env_file_applies_without_a_bucket_and_to_a_repetition(host: SetupHost, run: Run) -> None:
    for value in ("first", "second"):
        given = written(host.directory / "given", f"NO_PROXY={value}\n")
        run(*prepare(host), "--no-bucket", "--env-file", given)
        assert read_environment_file(host.config.with_name("environment")) == {"NO_PROXY": value}


def test_stored_variables_are_kept_but_credentials_are_replaced_together(
    host: SetupHost, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checks, "check_with_seals", lambda *_, **__: [])
    stored = written(host.config.with_name("environment"), "AWS_PROFILE=mine\nAWS_SESSION_TOKEN=old\n")
    for key in ("first", "second"):
        given = written(host.directory / "given", f"AWS_ACCESS_KEY_ID={key}\nAWS_SECRET_ACCESS_KEY={key}\n")
        run(*prepare(host), "--bucket", "s3://kms", "--s3-url", "http://127.0.0.1:1", "--env-file", given)
        assert read_environment_file(stored) == {
            "AWS_PROFILE": "mine",
            "AWS_ENDPOINT_URL_S3": "http://127.0.0.1:1",
            **read_environment_file(given),
        }


def test_a_joining_node_keeps_the_regions_archive(host: SetupHost, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    settings = '{"audit": {"objects": "s3://kms/trail"}, "archive": {"objects": "s3://other"}}'
    role = SimpleNamespace(value="voter")
    preview = Namespace(region="r-1", node="n", az="a", role=role, settings=settings, variables=(), peer_addresses=())
    monkeypatch.setattr(plan, "_token", lambda _: object())
    monkeypatch.setattr(plan, "_preview", lambda *_: preview)
    monkeypatch.setattr(checks, "check_with_seals", lambda *_, **__: [])
    monkeypatch.setattr("keycluster.cli.region.setup.steps.join_region", no_join)
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(name, "unused")
    assert "s3://other" in run(*host.join, "--no-bucket", status=2)
    assert "differs from the region's archive" in run(*host.join, "--archive", "s3://near", status=2)
    for _ in range(2):
        run(*host.join, "--bucket", "s3://near")
    config = load_config(host.config)
    assert (str(config.audit.objects), str(config.archive.objects)) == ("s3://near/trail", "s3://other")


async def no_join(*_: object, **__: object) -> None:
    pass


def test_a_finished_node_names_the_options_that_it_does_not_follow(host: SetupHost, run: Run) -> None:
    run(*host.create)
    given = written(host.directory / "given", "NO_PROXY=other\n")
    others = ("--s3-url", "http://127.0.0.1:1", "--env-file", given)
    assert "differs from --s3-url and --env-file" in run(*host.create, *others, status=1)
    assert "--private-key" in run(*host.create, "--certificate", "a", "--private-key", "b", status=1)
    assert "--account has no effect" in run(*host.create, "--account", "999999999999")
    assert "--token-file has no effect" in run(*host.join, "--token-file", given)


def test_a_missing_data_directory_does_not_lead_to_a_second_region(host: SetupHost, run: Run) -> None:
    run(*host.create)
    for name in ("data", "region.json", "region.ca.pem"):
        (host.directory / name).rename(host.directory / f"{name}.away")
    assert "mount its disk" in run(*host.create, status=1)
    run(*prepare(host))
    host.config.with_name("node.created").unlink()
    run(*host.create)


def test_seals_from_a_file_are_unambiguous_and_without_secrets(host: SetupHost, run: Run) -> None:
    seals = written(host.directory / "seals.toml", '[[seal]]\nname = "usb"\nkind = "key-file"\npath = "usb.key"\n')
    words = (*prepare(host), "--no-bucket", "--seal", f"file:{seals}")
    assert "absolute path" in run(*words, status=2)
    secret = written(host.directory / "secret", os.urandom(32).hex())
    written(seals, f'[[seal]]\nkind = "command"\ncommand = ["cat", "{secret}"]\nvariables.VAULT_TOKEN = "hidden"\n')
    shown = run(*words)
    assert "VAULT_TOKEN" in shown
    assert "hidden" not in shown
    assert "has no secret" not in host.config.read_text()


@pytest.mark.parametrize(
    ("words", "cause"),
    [
        (("/home/ops/unseal",), "can't see"),
        (("sh", "-c", "cat /home/ops/secret | head"), "can't see"),
        (("sh", "-c", 'cat "$CREDENTIALS_DIRECTORY/seal.cred"'), "--prepare"),
        (("sh", "-c", "clevis decrypt < tang.jwe 2> /tmp/nonexistent.log"), ""),
    ],
)
def test_a_command_seal_must_work_in_the_service(words: tuple[str, ...], cause: str) -> None:
    config = Namespace(
        seal=SealConfig(SealKind.COMMAND, command=words),
        data=Path("/var/lib/keycluster/data"),
        audit=Namespace(objects=None),
        balancing=Namespace(certificate=None),
    )
    new = plan.Plan(plan.Goal.CREATE, config)
    found = [finding.text for finding in (*checks._check_sandbox(new), *checks._check_seal_settings(new))]
    assert [cause in text for text in found] == [True] * bool(cause)


@pytest.mark.parametrize(("name", "is_warned"), [("other.example.net", True), ("*.example.net", False)])
def test_a_certificate_is_checked_against_the_public_address(
    host: SetupHost, run: Run, name: str, is_warned: bool
) -> None:
    new = (
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key -out pem -subj /CN=x -addext"
    )
    subprocess.run([*new.split(), f"subjectAltName=DNS:{name}"], cwd=host.directory, check=True, capture_output=True)
    pem, key = host.directory / "pem", host.directory / "key"
    words = (*host.create, "--certificate", pem, "--private-key", key)
    assert "only the CA's certificates" in run(*words, "--ca-file", key, status=2)
    assert ("isn't valid for kms.example.net" in run(*words, "--ca-file", pem)) == is_warned


@pytest.mark.parametrize(("base", "is_refused"), [("/usr/local", False), ("/home/ops/.pyenv/versions/3.15.1", True)])
def test_a_python_that_the_service_cannot_see_is_refused(
    monkeypatch: pytest.MonkeyPatch, base: str, is_refused: bool
) -> None:
    python = SimpleNamespace(prefix="/opt/keycluster", executable="/opt/keycluster/bin/python", base_prefix=base)
    monkeypatch.setattr(checks, "sys", python)
    assert [finding.text.partition(":")[0] for finding in checks._check_python()] == [base] * is_refused
