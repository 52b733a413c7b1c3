"""`keycluster setup` without systemd. tests/integrations/ has it with systemd, and killed at every step."""

import json
import os
import pty
import select
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from keycluster.cli.common.environment_file import read_environment_file
from keycluster.node.kms.config import load_config
from tests.support.node.common.system.s3_server import CREDENTIALS, moto_server, s3_client
from tests.support.region.setup_host import COMMAND_S_MAX, SetupHost
from tests.support.site.page import SHARE, on_screen
from tests.support.waiting import wait_for

SECRET = 'a"$secret\\'


@pytest.fixture
def host(tmp_path: Path) -> SetupHost:
    return SetupHost(tmp_path / "a")


def on_terminal(host: SetupHost, words: tuple[str, ...], *answers) -> tuple[int, str]:
    """Types each answer, or its result for the screen so far, at its prompt. Returns the exit status and the screen."""
    ours, theirs = pty.openpty()
    command = [sys.executable, "-m", "keycluster", *words]
    streams = {"stdin": theirs, "stdout": theirs, "stderr": theirs}
    with subprocess.Popen(command, env=host.variables, start_new_session=True, **streams) as process:
        shown = b""
        try:
            for prompt, answer in answers:
                start = len(shown)
                while prompt.encode() not in shown[start:]:
                    assert select.select([ours], [], [], 30)[0], f"no prompt {prompt!r}"
                    shown += os.read(ours, 65_536)
                os.write(ours, (answer(on_screen(shown)) if callable(answer) else answer).encode())
            process.wait(COMMAND_S_MAX)
        finally:
            process.kill()
            os.close(ours)
            os.close(theirs)
    return process.returncode, on_screen(shown)


def second_share(screen: str) -> str:
    return " ".join(SHARE.findall(screen)[1].split()[1::2]) + "\n"


def test_a_region_is_created_on_a_terminal_and_joined_with_only_a_token(host: SetupHost, tmp_path: Path) -> None:
    """The first attempt ends before the shares are confirmed, so it creates no region."""
    with moto_server("kms") as store:
        words = ("setup", *host.place, "--listen", host.address, "--node", "n")
        status, first_screen = on_terminal(
            host,
            words,
            ("(create/join): ", "new\n"),
            ("type create or join", "create\n"),
            ("reach this one", f"{host.address}\n"),
            ("Name of the region", "On Prem\n"),
            ("not a valid name", "on-prem-1\n"),
            ("AZ", "room-a\n"),
            ("s3://BUCKET: ", "s3://kms/east\n"),
            ("empty for AWS", f"{store}\n"),
            ("PROXY", "192.0.2.1 192.0.2.2\n"),
            ("Seals", "key-file\n"),
            ("for all nodes", "\n"),
            ("access key id: ", "id\n"),
            ("secret access key: ", f"{SECRET}\n"),
            ("written down: ", "\x04"),
        )
        assert status == 1
        assert not host.endpoints.exists()
        status, screen = on_terminal(
            host,
            words,
            ("(create/join): ", "create\n"),
            ("for all nodes", "\n"),
            ("written down: ", "check\n"),
            ("word 1: ", second_share(first_screen)),
            ("WRONG", "check\n"),
            ("word 1: ", second_share),
            ("a correct copy of share 2", "yes\n"),
        )
        assert (status, len(SHARE.findall(screen))) == (0, 5)
        assert "are void" in screen
        assert SECRET not in first_screen
        variables = read_environment_file(host.config.with_name("environment"))
        assert variables == {"AWS_ENDPOINT_URL_S3": store, "AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": SECRET}

        other = SetupHost(tmp_path / "b")
        other.variables |= {"AWS_ACCESS_KEY_ID": "other", "AWS_SECRET_ACCESS_KEY": "secret"}
        other.config.parent.mkdir()
        other.config.with_name("environment").write_text("NO_PROXY=example.net\nAWS_SESSION_TOKEN=expired\n")
        with host.serving(variables):
            token = host.token("room-b")
            answers = ("join token: ", token), ("names are never reused", "")
            status, screen = on_terminal(other, (*other.join, "--node", "n"), *answers)
            assert (status, token.strip() in screen) == (1, False)
            assert "is the node at" in other.run(*other.join, "--host", host.address, given=token, status=1)
            assert other.is_killed("/unfinished", *other.join, given=token)
            assert json.loads(other.run(*other.join, "--json", given=token))["IsNew"]
    first, second = load_config(host.config), load_config(other.config)
    assert (second.region, second.az, second.role) == ("on-prem-1", "room-b", "learner")
    assert (second.audit, second.archive, second.balancing) == (first.audit, first.archive, first.balancing)
    assert (str(second.archive.objects), second.balancing.proxies) == (
        "s3://kms/east/archive",
        ("192.0.2.1", "192.0.2.2"),
    )
    credentials = {"AWS_ACCESS_KEY_ID": "other", "AWS_SECRET_ACCESS_KEY": "secret"}
    expected = {"NO_PROXY": "example.net", "AWS_ENDPOINT_URL_S3": store, **credentials}
    assert read_environment_file(other.config.with_name("environment")) == expected


def test_shares_of_a_killed_attempt_are_replaced_but_never_those_of_a_region(host: SetupHost) -> None:
    host.use_custodians()
    assert host.is_killed("share-3.age", *host.create)
    assert host.is_killed("region.ca.pem", *host.create)
    assert not json.loads(host.run(*host.create, "--json"))["IsNew"]
    with host.serving():
        host.check_region(host.shares())
    assert "differs from --az and --seal" in host.run(*host.create, "--az", "b", "--seal", "passphrase", status=1)
    (host.directory / "data").rename(host.directory / "lost")
    host.config.with_name("node.created").unlink()
    assert "region.json or its CA certificate exists" in host.run(*host.create, status=1)
    elsewhere = ("--endpoints", str(host.directory / "other.json"))
    assert "shares exists" in host.run(*host.create, *elsewhere, status=1)


def test_mistakes_change_nothing(host: SetupHost) -> None:
    create = ("setup", *host.options, "--new-region", "on-prem-1", "--az", "a")
    assert "--bucket or --no-bucket is needed" in host.run(*create, status=2)
    assert "needs --custodian" in host.run(*host.create, "--shares-to", f"{host.directory}/shares", status=1)
    assert "--shares needs --shares-to" in host.run(*host.create, "--shares", "2/3", status=2)
    with socket.create_server((host.address, 7802)):
        assert "native.listen" in host.run(*host.create, status=1)
    assert host.files() == {"etc"}


def test_a_script_leaves_the_recovery_key_to_a_workstation(host: SetupHost, tmp_path: Path) -> None:
    """No key encrypts meanwhile, because the archive couldn't keep it."""
    [step] = json.loads(host.run(*host.create, "--json"))["Steps"]
    assert "`keycluster recovery-key create`" in step
    assert not any("share" in name for name in host.files())
    host.config.write_text(f'{host.config.read_text()}[archive]\nobjects = "{tmp_path}/archive"\n')
    with host.serving():
        wait_for(lambda: "archive: " in host.run("recovery-key", "status"))
        encrypt = ("data", "encrypt", "--key", host.run("key", "create").strip())
        assert "needs a recovery key" in host.run(*encrypt, "--timeout", "5", given="x", status=1)
        host.run("recovery-key", "create", "--shares-to", str(tmp_path / "desk"), "--accept-risk=shares-beside-data")
        host.run(*encrypt, given="x")


def test_a_passphrase_is_typed_once_and_then_comes_from_a_pipe(host: SetupHost) -> None:
    host.run(*host.create, "--seal", "passphrase", given="correct horse battery\n")
    assert host.config.with_name("passphrase").is_fifo()
    assert "not enrolled" not in host.run("seal", "list", "--config", str(host.config))


def test_one_command_restores_a_region_with_its_settings(host: SetupHost, tmp_path: Path) -> None:
    other = SetupHost(tmp_path / "b")
    host.use_custodians()
    with moto_server("kms") as store:
        variables = CREDENTIALS | {"AWS_ENDPOINT_URL_S3": store}
        host.variables |= variables
        other.variables |= variables
        create = [word for word in host.create if word != "--no-bucket"]
        host.run(*create, "--bucket", "s3://kms", "--proxy", "192.0.2.1")
        text = host.config.read_text()
        host.config.write_text(text.replace("days = 14", "days = 90"))
        with host.serving(variables):
            wait_for(lambda: "recording the shared settings" in host.directory.with_suffix(".log").read_text())
            key = host.run("key", "create").strip()
            ciphertext = host.run("data", "encrypt", "--key", key, given="kept")  # This waits for the archive.
        (shares := other.directory / "shares.txt").write_text("\n".join(host.shares()))
        restore = ("setup", *other.options, "--restore", "s3://kms", "--az", "a", f"--shares-file={shares}")
        assert other.is_killed("node.sealed", *restore)
        text = other.config.read_text()
        other.config.write_text(text.replace("[aws]\n", '[aws]\ncertificate = "absent"\nprivate_key = "absent"\n'))
        assert "confirm-restore --trail s3://kms --env-file" in other.run(*restore)
        other.config.write_text(text)
        with other.serving(variables):
            other.check_region(host.shares())
            assert other.run("data", "decrypt", given=ciphertext) == "kept"
    lost, restored = load_config(host.config), load_config(other.config)
    assert restored.archive.keep_days == 90
    assert (restored.audit, restored.archive, restored.balancing) == (lost.audit, lost.archive, lost.balancing)


def test_a_wrong_host_is_corrected_in_the_file(host: SetupHost, tmp_path: Path) -> None:
    host.run(*host.create)
    other, wrong = SetupHost(tmp_path / "b"), SetupHost(tmp_path / "c").address
    with host.serving():
        other.run(*other.join, "--host", wrong, given=host.token())
        other.config.write_text(other.config.read_text().replace(wrong, other.address))
        with other.serving():
            [status] = json.loads(host.run("status", "--json"))["regions"].values()
            assert wrong in json.dumps(status.pop("custody"))  # The admission is a custody change.
            assert wrong not in json.dumps(status)


def test_a_bucket_that_the_regions_own_key_encrypts_is_refused(host: SetupHost, tmp_path: Path) -> None:
    host.use_custodians()
    host.run(*host.create)
    other = SetupHost(tmp_path / "b")
    with moto_server("kms") as store, host.serving():
        host.variables |= CREDENTIALS | {"AWS_ENDPOINT_URL_S3": store}
        other.variables |= CREDENTIALS | {"AWS_ENDPOINT_URL_S3": store}
        default = {"SSEAlgorithm": "aws:kms", "KMSMasterKeyID": host.run("key", "create").strip()}
        rules = {"Rules": [{"ApplyServerSideEncryptionByDefault": default}]}
        s3_client(store).put_bucket_encryption(Bucket="kms", ServerSideEncryptionConfiguration=rules)
        assert "own key" in host.run("backup", "create", "--to", "s3://kms", status=1)
        assert "last verified backup: none" in host.run("recovery-key", "status")
        assert "own key" in other.run(*other.join, "--archive", "s3://kms", given=host.token(), status=1)


def test_a_recovery_key_is_replaced_only_once_its_shares_are_written_down(host: SetupHost) -> None:
    host.use_custodians()
    host.run(*host.create)
    words = ("recovery-key", "create", "--replace", "--shares", "3/5", "--endpoints", str(host.endpoints))
    with host.serving():
        status, abandoned = on_terminal(host, words, ("written down: ", "\x04"), ("open nothing", ""))
        assert status == 1
        host.check_region(host.shares())
        answers = ("written down: ", "check\n"), ("word 1: ", second_share(abandoned)), ("WRONG", "check\n")
        answers += ("word 1: ", second_share), ("a correct copy of share 2", "yes\n"), ("from now on", "")
        assert on_terminal(host, words, *answers)[0] == 0
