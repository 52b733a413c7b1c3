"""Root and systemd trust no file that the node's user can replace."""

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from keycluster.cli.common import seal_options
from keycluster.cli.common.installation import TEMPLATES, template, unit_word
from keycluster.cli.common.output import CommandFailed
from keycluster.cli.common.questions import Dialogue
from keycluster.cli.main import main
from keycluster.cli.region.setup import command, service, steps
from keycluster.node.common.system.environment import real_environment
from keycluster.node.kms.startup import units
from tests.support.region.setup_host import SetupHost

NODE, OTHER = 12345, 12346
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs a second user")


@pytest.fixture
def host(monkeypatch: pytest.MonkeyPatch) -> Iterator[SetupHost]:
    """Its directory is outside pytest's, which other users can't enter."""
    monkeypatch.setattr(command, "hardened", lambda: None)
    with tempfile.TemporaryDirectory() as directory:
        made = SetupHost(Path(directory) / "a")
        for path in (made.directory.parent, made.directory):
            path.chmod(0o755)
        monkeypatch.setenv("HOME", str(made.directory))
        yield made


@pytest.fixture
def prepare(host: SetupHost, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Arguments for a `setup` that writes units into the machine's directory, and calls no system program."""
    me = service.Identity.current()
    (directory := host.directory / "units").mkdir()
    monkeypatch.setattr(command, "CONFIG", host.config)
    monkeypatch.setattr(service, "CONFIG", host.config)
    monkeypatch.setattr(service, "UNITS", directory)
    monkeypatch.setattr(service, "prepare_machine", lambda: service.Users(me, me))
    monkeypatch.setattr(service, "_run", lambda *_: "")
    monkeypatch.setattr(steps, "check_plan", lambda *_, **__: {})
    return ["setup", "--host", host.address, "--prepare", "r-1", "--az", "a", "--node", "n", "--no-bucket"]


def drop_in() -> str:
    path = service.UNITS / "keycluster.service.d/setup.conf"
    return path.read_text() if path.exists() else ""


def hand_over(directory: Path, user: int = NODE) -> None:
    for path in (directory, *directory.rglob("*")):
        os.lchown(path, user, user)


@pytest.mark.parametrize("character", "\r\n\0\x1b\u2028")
def test_a_unit_takes_only_printable_paths(character: str) -> None:
    with pytest.raises(CommandFailed):
        unit_word(f"/mnt/x{character}[Service]")


def test_a_path_from_an_existing_file_enters_the_unit_only_if_confirmed(
    host: SetupHost, prepare: list[str], monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    assert main([*prepare, "--seal", "key-file", "--data", "/nonexistent/given"]) == main(prepare) == 0
    assert "warning" not in capfd.readouterr().err
    host.config.write_text(host.config.read_text().replace("/given", "/edited"))
    assert main(prepare) == 0
    assert "ReadWritePaths=/nonexistent/edited" in capfd.readouterr().err
    assert "nonexistent" not in drop_in()  # Neither the new path, nor the one that it has replaced.
    monkeypatch.setattr(sys.stdin, "isatty", lambda: True)
    for answer in ("no", "yes"):
        monkeypatch.setattr(Dialogue, "ask", lambda *_, answer=answer, **__: answer)
        assert main(prepare) == 0
        assert ("ReadWritePaths=/nonexistent/edited" in drop_in()) == (answer == "yes")


def test_a_new_configuration_replaces_the_drop_in(host: SetupHost, prepare: list[str]) -> None:
    for data in ("/nonexistent/old", "/nonexistent/new", "/var/lib/keycluster/nonexistent"):
        assert main([*prepare, "--seal", "key-file", "--data", data]) == 0
        written = [line for line in drop_in().splitlines() if line.startswith("ReadWritePaths=")]
        assert written == [f"ReadWritePaths={data}"] * data.startswith("/nonexistent")
        host.config.unlink()


def test_systemd_reads_nothing_from_a_nodes_directories() -> None:
    for name in TEMPLATES:
        for line in template(name).splitlines():
            if any(f"/keycluster{kind}/" in line for kind in ("", "-hsm")):
                assert line.startswith(("#", "ExecStart=", "Environment=", "data =", "path =")), line


@pytest.mark.parametrize("noun", ["node", "hsm"])
@pytest.mark.parametrize(
    ("content", "shown"),
    [("SSLKEYLOGFILE=/nonexistent\n", "SSLKEYLOGFILE is set"), ("set A=hidden\n", "line 1"), (None, "absent.toml")],
)
def test_a_node_reads_its_environment_file(host: SetupHost, noun: str, content: str | None, shown: str) -> None:
    """A file that it can't use doesn't stop it, because a drop-in may give systemd the same file."""
    host.variables["KEYCLUSTER_ENVIRONMENT_FILE"] = str(path := host.directory / "environment")
    if content is not None:
        path.write_text(content)
    config = host.directory / "absent.toml"
    if (noun, "SSLKEYLOGFILE" in shown) == ("node", True):  # A node's start-up checks need its configuration.
        host.run("setup", *host.options, "--prepare", "r-1", "--az", "a", "--node", "n", "--no-bucket")
        config = host.config
    errors = host.run(noun, "run", "--config", str(config), status=1)
    assert shown in errors
    assert ("absent.toml" in errors) == ("SSLKEYLOGFILE" not in shown)
    assert "hidden" not in errors


def test_clevis_gets_nothing_from_its_caller(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    script = f"#!/usr/bin/env -S '{sys.executable}'\nimport os\nprint(os.getsid(0) == os.getpid(), *os.environ)\n"
    (tmp_path / "clevis").write_text(script)
    (tmp_path / "clevis").chmod(0o755)
    monkeypatch.setattr(seal_options, "SYSTEM_PATH", str(tmp_path), raising=False)
    monkeypatch.setenv("PATH", "/nonexistent")
    shown = seal_options.TangServer("http://127.0.0.1:1", "").new_secret(real_environment().entropy)
    assert set(shown.split()) - {b"LC_CTYPE"} == {b"True", b"PATH"}


def test_the_nodes_user_gets_none_of_roots_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "hidden")
    monkeypatch.setattr(service.Identity, "_become", lambda _: None)
    with service.Users(service.Identity.current(), service.Identity(NODE, NODE, ())).as_node():
        assert "AWS_SECRET_ACCESS_KEY" not in os.environ


def as_root(host: SetupHost, *words: object) -> subprocess.CompletedProcess:
    """Runs a command in a process of its own, in which `setup` has NODE as the node's user and starts no service."""
    script = f"""
import sys, tomllib
tomllib.loads("a = 1")  # It imports lazily, and this Python may be in root's home directory.
from keycluster.node.common.daemon import users
from keycluster.cli.main import main
from keycluster.cli.region.setup import command, service, steps
users.service_user_ids = lambda: {{{NODE}}}
command.CONFIG = command.Path({str(host.config)!r})
service.UNITS = command.Path({str(host.directory)!r})
service.prepare_machine = lambda: service.Users(service.Identity.current(), service.Identity({NODE}, {NODE}, ()))
service._run = lambda *_: ""
steps.check_plan = lambda *_, **__: {{}}
sys.exit(main(sys.argv[1:]))
"""
    words = (sys.executable, "-c", script, *map(str, words))
    return subprocess.run(words, env=host.variables, capture_output=True, text=True, timeout=60, check=False)


@pytest.mark.needs_host
@needs_root
def test_setup_reads_the_operators_files_as_root_unless_the_node_can_replace_them(host: SetupHost) -> None:
    host.config.parent.mkdir()
    hand_over(host.config.parent)
    (tables := host.directory / "seal.toml").write_text('[[seal]]\nkind = "key-file"\npath = "/nonexistent/key"\n')
    (secret := host.directory / "secret").write_text("SECRET=hidden\n")
    for path in (tables, secret):
        path.chmod(0o600)
    words = ("setup", "--host", host.address, "--prepare", "r-1", "--az", "a", "--node", "n", "--no-bucket")
    words += ("--data", host.config.with_name("data"), "--seal", f"file:{tables}")
    for _ in range(2):
        done = as_root(host, *words)
        assert done.returncode == 0, done.stderr
    (link := host.config.with_name("link")).symlink_to(secret)
    for option in ("--env-file", "--endpoints", "--shares-to"):
        assert "can replace" in as_root(host, *words, option, link).stderr
    assert not host.config.with_name("environment").exists()


@pytest.mark.needs_host
@needs_root
@pytest.mark.parametrize("owner", [0, OTHER])
def test_root_runs_seals_only_as_the_user_who_can_edit_them(host: SetupHost, owner: int) -> None:
    """That user also chooses `data`, so its owner proves nothing."""
    (trace := host.directory / "trace").mkdir()
    trace.chmod(0o777)
    script = f"touch {trace}/$(id -u); echo {os.urandom(32).hex()}"
    (tables := host.directory / "seal.toml").write_text(f'[seal]\nkind="command"\ncommand=["sh","-c","{script}"]\n')
    host.run(*(f"file:{tables}" if word == "key-file" else word for word in host.create))
    (trace / "0").unlink()
    hand_over(host.config.parent)
    host.config.parent.chmod(0o755)
    host.config.chmod(0o644)
    hand_over(host.directory / "data", owner)
    as_root(host, "config", "check", host.config)
    as_root(host, "seal", "test", "--config", host.config)
    assert {path.name for path in trace.iterdir()} <= {str(NODE)}


@pytest.mark.needs_host
@needs_root
@pytest.mark.parametrize(
    "words",
    ["region init", "node join", "node run", "node ready", "region recover", "region restore x", "hsm run", "hsm init"],
)
@pytest.mark.parametrize("owner", [NODE, OTHER])
def test_root_reads_a_service_users_configuration_as_that_user(host: SetupHost, words: str, owner: int) -> None:
    """Root goes on using another user's file, such as one that is mounted into a container."""
    host.config.parent.mkdir()
    (secret := host.directory / "secret").write_text("hidden = 1\n")
    secret.chmod(0o600)
    host.config.symlink_to(secret)
    hand_over(host.config.parent, owner)
    more = {
        "region init": ("--endpoints", "x"),
        "hsm init": ("--tenant", "x"),
        "region restore x": ("--endpoints", "x"),
    }
    errors = as_root(host, *words.split(), "--config", host.config, *more.get(words, ())).stderr
    assert ("runs as that user, who can't read it" in errors) == (owner == NODE), errors
    assert ("hidden" in errors) == (owner == OTHER)


@pytest.mark.needs_host
@needs_root
def test_config_check_warns_of_a_drop_in_that_systemd_would_follow_as_root(
    host: SetupHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    host.config.parent.mkdir()
    hand_over(host.config.parent)
    (drop_ins := host.directory / "keycluster.service.d").mkdir()
    (drop_ins / "override.conf").write_text(
        f"[Service]\nEnvironmentFile = -{host.config.parent}/environment\nEnvironmentFile=/etc/hostname\n"
        f"# EnvironmentFile={host.config}\nLoadCredentialEncrypted=seal.cred:{host.config.parent}/seal.cred\n"
        f"StandardError=append:{host.config.parent}/log\nEnvironmentFile=\\\n# a comment\n  {host.config}\n"
        "EnvironmentFile=%E/keycluster/more\n"
    )
    (drop_ins / "unreadable.conf").mkdir()
    monkeypatch.setattr(units, "service_user_ids", lambda: {NODE})
    first, second, log, continued, specifier, unreadable = (
        finding.text for finding in units.check_units(host.directory)
    )
    assert f"override.conf: systemd opens {host.config.parent}/environment as root" in first
    assert "seal.cred as root" in second
    assert "/log as root" in log
    assert f"{host.config} as root" in continued
    assert "%E/keycluster/more" in specifier
    assert "unreadable.conf names: Is a directory" in unreadable


@pytest.mark.needs_host
@needs_root
def test_root_is_told_that_it_has_become_the_nodes_user(host: SetupHost) -> None:
    host.run(*host.create)
    hand_over(host.config.parent)
    (token := host.directory / "token").touch(0o600)
    errors = as_root(host, "node", "join", "--config", host.config, "--token-file", token).stderr
    assert f"the command runs as user {NODE}" in errors, errors


@pytest.mark.needs_host
@needs_root
def test_config_check_follows_no_link_of_the_nodes_user_as_root(host: SetupHost) -> None:
    host.config.parent.mkdir()
    (secret := host.directory / "secret").write_text('SECRET="hidden"\n')
    secret.chmod(0o600)
    host.config.symlink_to(secret)
    hand_over(host.config.parent)
    assert "runs as that user, who can't read it" in as_root(host, "config", "check", host.config).stderr
    refusal = as_root(host, "config", "check", secret, "--env-file", host.config).stderr
    assert f"{host.config}: Permission denied" in refusal


def test_the_last_step_of_a_founding_has_the_services_variables(host: SetupHost) -> None:
    (program := host.directory / "unseal").write_text(f"#!/bin/sh\necho {os.urandom(32).hex()}\n")
    program.chmod(0o755)
    (variables := host.directory / "variables").write_text(f"PATH={host.directory}\n")
    (tables := host.directory / "seal.toml").write_text('[[seal]]\nkind = "command"\ncommand = ["unseal"]\n')
    words = [f"file:{tables}" if word == "key-file" else word for word in host.create]
    host.run(*words, "--env-file", str(variables))
    (certificate := host.directory / "region.ca.pem").unlink()
    host.run(*words)
    assert certificate.exists()


def test_a_key_files_device_may_be_missing():
    lines = service.path_settings([], [Path("/mnt/usb-1/spare.key")])
    assert lines == [f"{name}={unit}.mount" for name in ("Wants", "After") for unit in (r"mnt-usb\x2d1", "mnt")]
