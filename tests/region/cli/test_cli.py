"""The CLI against a real region: everyday commands, their output and their errors."""

import base64
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from keycluster.cli.main import main
from tests.support.region.dev_region import DevRegion, dev_region
from tests.support.region.shell import Shell

MESSAGE = b"4111 1111 1111 1111"


@pytest.fixture(scope="module")
def region(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DevRegion]:
    """One node in one process is enough here."""
    with dev_region(tmp_path_factory.mktemp("region") / "region", "--nodes", "1") as running:
        yield running


@pytest.fixture
def shell(region: DevRegion, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Shell:
    """A shell in which KEYCLUSTER_ENDPOINTS points to the region."""
    monkeypatch.setenv("KEYCLUSTER_ENDPOINTS", str(region.endpoints_file))
    return Shell(capfd)


@pytest.mark.smoke
def test_a_keys_everyday_life(shell: Shell) -> None:
    """Create, describe, list, alias, tag, rotate, disable and delete each report their effect."""
    key = shell.says("key", "create", "--description", "orders", "--tag", "team=shop", "--alias", "alias/orders")
    described = shell.says("key", "describe", "alias/orders")
    assert key in described
    assert "orders" in described
    assert key in shell.says("key", "list")
    assert shell.says("alias", "list").splitlines()[1:] == [f"alias/orders  {key}"]
    shell.says("alias", "create", "alias/more", key)
    shell.says("alias", "update", "alias/more", key)
    shell.says("alias", "delete", "alias/more")
    shell.says("key", "tag", key, "stage=test")
    shell.says("key", "untag", key, "team")
    assert shell.says("key", "list-tags", key).splitlines()[1:] == ["stage  test"]
    shell.says("key", "update-description", key, "paid orders")
    shell.says("key", "enable-rotation", key, "--days", "90")
    shell.says("key", "rotate", key)
    assert "every 90 days" in shell.says("key", "rotations", key)
    shell.says("key", "disable-rotation", key)
    assert "automatic rotation: off" in shell.says("key", "rotations", key)
    assert "kms:*" in shell.says("key", "policy", key)
    assert "is disabled" in shell.says("key", "disable", key)
    shell.says("key", "enable", key)
    assert "unless that is cancelled" in shell.says("key", "schedule-deletion", key, "--days", "7")
    assert "PendingDeletion" in shell.says("key", "describe", key)
    shell.says("key", "cancel-deletion", key)
    assert "Disabled" in shell.says("key", "describe", key)


def test_a_refused_alias_leaves_no_key_behind(shell: Shell) -> None:
    """An alias that lacks its prefix, is reserved or is taken is rejected before the key is created."""
    shell.says("key", "create", "--alias", "alias/taken")
    before = shell.says("key", "list")
    assert "alias/" in shell.fails("key", "create", "--alias", "app")
    assert "reserved" in shell.fails("key", "create", "--alias", "alias/aws/app")
    assert "alias/taken names a key already" in shell.fails("key", "create", "--alias", "alias/taken")
    assert shell.says("key", "list") == before
    shell.says("alias", "delete", "alias/taken")


def test_awss_empty_errors_get_a_word(shell: Shell, tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    """AWS's errors sometimes have no message or a terse one, so the CLI adds an explanation."""
    (tmp_path / "plain").write_bytes(MESSAGE)
    key = shell.says("key", "create", "--alias", "alias/word")
    for words, hint in (
        (("data", "encrypt", "--key", "word", "--in", str(tmp_path / "plain")), "begins with alias/"),
        (("alias", "create", "word", key), "as in alias/app"),
    ):
        assert main(list(words)) == 1
        assert hint in capfd.readouterr().err.splitlines()[1]


def test_a_list_that_is_cut_says_so(shell: Shell, capfd: pytest.CaptureFixture[str]) -> None:
    for _ in range(2):
        shell.says("key", "create")
    assert main(["key", "list", "--limit", "1"]) == 0
    assert "more than 1 keys" in capfd.readouterr().err


def test_all_aliases_are_listed(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    """The listing follows every page."""
    monkeypatch.setattr("keycluster.cli.common.key_names.ALIASES_PER_PAGE", 2)
    monkeypatch.setattr("keycluster.client.aliases.ALIASES_PER_PAGE", 2)
    names = [f"alias/page-{number}" for number in range(5)]
    key = shell.says("key", "create", "--alias", names[0])
    for name in names[1:]:
        shell.says("alias", "create", name, key)
    assert set(names) <= {alias["AliasName"] for alias in json.loads(shell.says("alias", "list", "--json"))["Aliases"]}
    for name in names:
        shell.says("alias", "delete", name)


def test_small_data_goes_through_pipes(region: DevRegion) -> None:
    """`encrypt | decrypt` round-trips any bytes. A different context gives an error and no output."""

    def run(*words: str, given: bytes) -> subprocess.CompletedProcess[bytes]:
        command = [sys.executable, "-m", "keycluster", *words, "--endpoints", str(region.endpoints_file)]
        return subprocess.run(command, input=given, capture_output=True, timeout=60, check=False)

    key = run("key", "create", given=b"").stdout.decode().strip()
    content = bytes(range(256))
    sealed = run("data", "encrypt", "--key", key, "--context", "a=1", "--context", "b=2", given=content)
    assert base64.b64decode(sealed.stdout)
    opened = run("data", "decrypt", "--context", "b=2", "--context", "a=1", given=sealed.stdout)
    assert (opened.returncode, opened.stdout, opened.stderr) == (0, content, b"")
    refused = run("data", "decrypt", "--context", "a=1", given=sealed.stdout)
    assert (refused.returncode, refused.stdout) == (1, b"")
    assert b"--context" in refused.stderr
    assert len(refused.stderr.splitlines()) == 1


def test_ciphertext_is_read_as_people_save_it(shell: Shell, tmp_path: Path) -> None:
    """Accepts a byte order mark, PowerShell's UTF-16, wrapped lines, and the JSON from --json or AWS's tools."""
    key, plain = shell.says("key", "create"), tmp_path / "plain"
    plain.write_bytes(MESSAGE)
    text = shell.says("data", "encrypt", "--key", key, "--in", plain)
    answer = shell.says("data", "encrypt", "--key", key, "--in", plain, "--json")
    sealed = tmp_path / "sealed"
    for content in (
        f"{text}\r\n".encode("utf-8-sig"),
        f"{text}\r\n".encode("utf-16"),
        f"{text[:76]}\n{text[76:]}\n".encode(),
        answer.encode(),
        answer.encode("utf-16"),
    ):
        sealed.write_bytes(content)
        assert shell.says("data", "decrypt", "--in", sealed) == MESSAGE.decode()
    for content, cause in (
        (b"", "it is empty"),
        (base64.b64decode(text), "Base64"),
        (b'{"Plaintext": "eA=="}', "CiphertextBlob"),
    ):
        sealed.write_bytes(content)
        assert cause in shell.fails("data", "decrypt", "--in", sealed)


def test_data_commands(shell: Shell, tmp_path: Path) -> None:
    """Re-encryption, data keys and random bytes."""
    first, second = (shell.says("key", "create") for _ in range(2))
    plain, sealed = tmp_path / "plain", tmp_path / "sealed"
    plain.write_bytes(MESSAGE)
    sealed.write_text(shell.says("data", "encrypt", "--key", first, "--in", plain))
    sealed.write_text(shell.says("data", "re-encrypt", "--key", second, "--in", sealed))
    assert shell.says("data", "decrypt", "--key", second, "--in", sealed) == MESSAGE.decode()
    assert "IncorrectKeyException" in shell.fails("data", "decrypt", "--key", first, "--in", sealed)
    key, encrypted = map(base64.b64decode, shell.says("data", "generate-data-key", "--key", first).splitlines())
    sealed.write_bytes(base64.b64encode(encrypted))
    opened = json.loads(shell.says("data", "decrypt", "--in", sealed, "--json"))
    assert base64.b64decode(opened["Plaintext"]) == key
    assert len(shell.says("data", "generate-data-key", "--key", first, "--without-plaintext").splitlines()) == 1
    assert len(base64.b64decode(shell.says("data", "random", "7"))) == 7


@pytest.mark.parametrize("suite", ["signed", "unsigned"])
@pytest.mark.parametrize("size", [0, 1, 300_000])
def test_files_come_back(shell: Shell, tmp_path: Path, suite: str, size: int) -> None:
    """Files round-trip with both suites. The output is private, and no other file is left in the directory."""
    key = shell.says("key", "create")
    plain, sealed, opened = tmp_path / "plain", tmp_path / "sealed", tmp_path / "opened"
    plain.write_bytes(os.urandom(size))
    shell.says("data", "encrypt-file", plain, sealed, "--key", key, "--suite", suite, "--context", "a=1")
    opened.write_text("what was there before")
    told = json.loads(shell.says("data", "decrypt-file", sealed, opened, "--context", "a=1", "--json"))
    assert opened.read_bytes() == plain.read_bytes()
    assert told["KeyId"].endswith(key)
    assert opened.stat().st_mode & 0o777 == 0o600
    assert sorted(path.name for path in tmp_path.iterdir()) == ["opened", "plain", "sealed"]


@pytest.mark.parametrize("place", [0, 200, 150_000, -1])
def test_a_tampered_file_leaves_no_output(shell: Shell, tmp_path: Path, place: int) -> None:
    """Tampering with the header, its end, a frame or the signature gives an error and keeps any existing output."""
    key = shell.says("key", "create")
    plain, sealed, opened = tmp_path / "plain", tmp_path / "sealed", tmp_path / "opened"
    plain.write_bytes(os.urandom(300_000))
    shell.says("data", "encrypt-file", plain, sealed, "--key", key)
    content = bytearray(sealed.read_bytes())
    content[place] ^= 1
    sealed.write_bytes(content)
    shell.fails("data", "decrypt-file", sealed, opened)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["plain", "sealed"]
    opened.write_text("what was there before")
    shell.fails("data", "decrypt-file", sealed, opened)
    assert opened.read_text() == "what was there before"


def test_a_truncated_file_leaves_no_output(shell: Shell, tmp_path: Path) -> None:
    """A file cut at a frame boundary or before the signature is rejected as incomplete."""
    key = shell.says("key", "create")
    plain, sealed, opened = tmp_path / "plain", tmp_path / "sealed", tmp_path / "opened"
    plain.write_bytes(os.urandom(20_000))
    shell.says("data", "encrypt-file", plain, sealed, "--key", key)
    content = sealed.read_bytes()
    for length in (0, 1, 300, 10_000, len(content) - 1):
        sealed.write_bytes(content[:length])
        shell.fails("data", "decrypt-file", sealed, opened)
        assert not opened.exists()


def test_a_file_that_another_key_encrypted_is_refused(shell: Shell, tmp_path: Path) -> None:
    """This needs `--key`. Without it, any key of the account is accepted, including one that an attacker chose."""
    key, another = shell.says("key", "create"), shell.says("key", "create")
    plain, sealed, opened = tmp_path / "plain", tmp_path / "sealed", tmp_path / "opened"
    plain.write_bytes(MESSAGE)
    shell.says("data", "encrypt-file", plain, sealed, "--key", key)
    shell.fails("data", "decrypt-file", sealed, opened, "--key", another)
    assert not opened.exists()
    shell.says("data", "decrypt-file", sealed, opened, "--key", key)
    assert opened.read_bytes() == MESSAGE


def test_files_that_cannot_be_are_named(shell: Shell, tmp_path: Path) -> None:
    """A missing source, a directory, or an output in a missing directory or on a device each gives a one-line error."""
    key = shell.says("key", "create")
    plain = tmp_path / "plain"
    plain.write_text("x")
    assert "No such file" in shell.fails("data", "encrypt-file", tmp_path / "none", tmp_path / "out", "--key", key)
    assert "Is a directory" in shell.fails("data", "encrypt-file", tmp_path, tmp_path / "out", "--key", key)
    assert "No such file" in shell.fails("data", "encrypt-file", plain, tmp_path / "none" / "out", "--key", key)
    assert "Is a directory" in shell.fails("data", "encrypt-file", plain, tmp_path, "--key", key)
    assert "/dev/full: No space left" in shell.fails("data", "encrypt-file", plain, "/dev/full", "--key", key)
    assert shell.says("data", "encrypt-file", plain, "/dev/null", "--key", key)
    assert Path("/dev/null").is_char_device()


def test_only_an_encrypted_file_is_replaced_unasked(shell: Shell, tmp_path: Path) -> None:
    """If `encrypt-file --key K *.txt` matches two files, it must not overwrite the second."""
    key = shell.says("key", "create")
    first, second = tmp_path / "a.txt", tmp_path / "b.txt"
    first.write_bytes(MESSAGE)
    second.write_text("another")
    assert "isn't an encrypted file" in shell.fails("data", "encrypt-file", "--key", key, first, second)
    assert second.read_text() == "another"
    assert shell.says("data", "encrypt-file", "--key", key, "--force", first, second)
    assert shell.says("data", "encrypt-file", "--key", key, first, second)  # An older encrypted file.
    second.write_bytes(b"")  # An empty file, as `mktemp` creates.
    assert shell.says("data", "encrypt-file", "--key", key, first, second)
    assert shell.says("data", "decrypt-file", second, second)
    assert second.read_bytes() == MESSAGE


def test_a_file_goes_through_pipes(region: DevRegion, tmp_path: Path) -> None:
    """The summary shows the true size, and isn't written to the same file as the content."""
    notes = tmp_path / "notes"
    notes.touch(0o600)  # No plaintext is appended to a file that others can read.
    notes.write_bytes(b"notes, ")
    script = (
        'set -e; key=$("$0" -m keycluster key create)\n'
        'head -c 100000 /dev/zero | "$0" -m keycluster data encrypt-file --key $key /dev/stdin sealed\n'
        'cat sealed | "$0" -m keycluster data decrypt-file /dev/stdin /dev/stdout >> notes'
    )
    done = subprocess.run(
        ["sh", "-c", script, sys.executable],
        cwd=tmp_path,
        env={**os.environ, "KEYCLUSTER_ENDPOINTS": str(region.endpoints_file)},
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )
    assert "/dev/stdin → sealed, 100,000 bytes read" in done.stdout
    assert "bytes read" in done.stderr
    assert notes.read_bytes() == b"notes, " + bytes(100_000)


def test_refusals_are_one_line(shell: Shell, tmp_path: Path) -> None:
    """Prints AWS's code and message. With --json they are an object on stderr."""
    assert shell.fails("key", "describe", "alias/nobody").startswith("keycluster: NotFoundException: ")
    assert shell.fails("key", "schedule-deletion", "x", "--days", "1").startswith("keycluster: ValidationException")
    error = json.loads(shell.fails("key", "describe", "alias/nobody", "--json"))
    assert error["code"] == "NotFoundException"
    assert error["error"]
    (tmp_path / "long").write_bytes(b"x" * 4097)
    assert "more than 4096 bytes" in shell.fails("data", "encrypt", "--key", "x", "--in", tmp_path / "long")
    assert "not Base64" in shell.fails("data", "decrypt", "--in", tmp_path / "long", "--context", "a=1")
    assert "is not KEY=VALUE" in shell.fails("key", "create", "--tag", "novalue")
    assert shell.fails("data", "random", "9" * 30)
    assert shell.fails("key", "describe", "bad\udcffbytes")


def test_a_region_that_cannot_be_reached_is_one_line(
    shell: Shell, region: DevRegion, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Covers a wrong secret, access key, CA or region, a stopped region, and a missing or invalid endpoints file."""
    good = region.read()
    file = tmp_path / "endpoints.json"
    monkeypatch.setenv("KEYCLUSTER_ENDPOINTS", str(file))

    def asked(content: object, *words: str) -> str:
        file.write_text(json.dumps(content))
        return shell.fails(*(words or ("key", "list")), "--timeout", "2")

    node = good["regions"]["us-east-1"]["nodes"][0]
    down = {"regions": {"us-east-1": {"nodes": [{**node, "native": "127.0.0.1:1"}]}}}
    assert "InvalidSignatureException" in asked({**good, "secret_access_key": "x" * 40})
    assert "UnrecognizedClientException" in asked({**good, "access_key_id": "AKIAIOSFODNN7EXAMPLE"})
    assert "no node of us-east-1 could be reached" in asked({**good, **down})
    assert "ca.pem" in asked({**good, "ca_file": str(tmp_path / "ca.pem")})
    (tmp_path / "ca.pem").write_text("no certificate")
    assert "contains no certificate" in asked({**good, "ca_file": str(tmp_path / "ca.pem")})
    assert "no region eu-west-1" in asked(good, "key", "list", "--region", "eu-west-1")
    assert "endpoints.json" in asked({"regions": {}})
    file.write_text("{")
    assert "endpoints.json" in shell.fails("key", "list")
    file.unlink()
    assert "does not exist" in shell.fails("key", "list")
    monkeypatch.delenv("KEYCLUSTER_ENDPOINTS")
    assert "no region is specified" in shell.fails("key", "list")
    assert "does not exist" in shell.fails("key", "list", "--dir", tmp_path)


def test_status_tells_of_the_region(shell: Shell, region: DevRegion) -> None:
    """Shows the leader, the term, and each node's AZ, role, applied index and lease."""
    told = json.loads(shell.says("status", "--dir", region.folder, "--json"))
    (node,) = told["regions"]["us-east-1"]["nodes"]
    assert told["regions"]["us-east-1"]["leader"] == node["id"] == "n1"
    assert told["regions"]["us-east-1"]["term"] >= 1
    assert (node["az"], node["role"], node["lease"]) == ("us-east-1a", "voter", True)
    assert node["applied_index"] > 0
    lines = shell.says("status").splitlines()
    assert lines[0] == "us-east-1 serves; n1 leads"
    header, row = lines[1:3]
    assert header.startswith("REGION")
    assert "n1 (leader)" in row


def test_status_asks_the_region_who_its_members_are(shell: Shell, region: DevRegion, tmp_path: Path) -> None:
    """The endpoints file alone may be out of date."""
    content = region.read()
    [node] = content["regions"]["us-east-1"]["nodes"]
    gone = {**node, "id": "gone", "native": "127.0.0.1:1"}
    content["regions"]["us-east-1"]["nodes"] = [gone, node]
    file = tmp_path / "endpoints.json"
    file.write_text(json.dumps(content))
    told = json.loads(shell.says("status", "--endpoints", file, "--json"))["regions"]["us-east-1"]
    assert {node["id"]: node["member"] for node in told["nodes"]} == {"gone": False, "n1": True}
    assert told["writes"] is True


def test_status_of_a_dead_region_fails(region: DevRegion, tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    """It shows that no node responds, gives the reason, and exits with status 1."""
    content = region.read()
    content["secret_access_key"] = "x" * 40
    file = tmp_path / "endpoints.json"
    file.write_text(json.dumps(content))
    assert main(["status", "--endpoints", str(file), "--json"]) == 1
    printed, complaints = capfd.readouterr()
    told = json.loads(printed)["regions"]["us-east-1"]
    assert (told["leader"], told["nodes"][0]["lease"]) == (None, False)
    assert "InvalidSignatureException" in json.loads(complaints)["error"]


def test_access_keys_come_and_go(
    shell: Shell, region: DevRegion, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    """A new account's access key sees no other account's keys, isn't an operator's, and is revoked immediately."""
    shell.says("key", "create")
    made = json.loads(shell.says("access-key", "create", "--account", "000000000009", "--json"))
    file = tmp_path / "endpoints.json"
    file.write_text(
        json.dumps(
            {
                **region.read(),
                "access_key_id": made["AccessKeyId"],
                "secret_access_key": made["SecretAccessKey"],
            }
        )
    )
    assert json.loads(shell.says("key", "list", "--json", "--endpoints", file)) == {"Keys": []}
    assert "AccessDeniedException" in shell.fails("node", "create-token", "--az", "x", "--endpoints", file)
    other = tmp_path / "other.json"
    shell.says("access-key", "create", "--account", "000000000010", "--save", other)
    assert other.stat().st_mode & 0o777 == 0o600
    assert json.loads(shell.says("key", "list", "--json", "--endpoints", other)) == {"Keys": []}
    before = json.loads(shell.says("access-key", "list", "--json"))["AccessKeys"]
    assert "exists" in shell.fails("access-key", "create", "--account", "000000000010", "--save", other)
    assert len(json.loads(shell.says("access-key", "list", "--json"))["AccessKeys"]) == len(before)
    assert {key["Account"]: key["Operator"] for key in before} == {
        "123456789012": True,
        "000000000009": False,
        "000000000010": False,
    }
    shell.says("access-key", "deactivate", made["AccessKeyId"])
    assert "withdrawn" in shell.says("access-key", "list")
    assert "UnrecognizedClientException" in shell.fails("key", "list", "--endpoints", file)
    assert main(["status", "--endpoints", str(file)]) == 1
    assert capfd.readouterr().out.startswith(f"us-east-1: access key {made['AccessKeyId']} is refused: ")


def test_a_closed_pipe_is_no_traceback(region: DevRegion) -> None:
    """`keycluster key list | head -0`."""
    reader, writer = os.pipe()
    os.close(reader)
    command = [sys.executable, "-m", "keycluster", "key", "list", "--endpoints", str(region.endpoints_file)]
    done = subprocess.run(command, stdout=writer, stderr=subprocess.PIPE, timeout=60, check=False)
    os.close(writer)
    assert (done.returncode, done.stderr) == (1, b"")


def test_ctrl_c_is_no_traceback(region: DevRegion, tmp_path: Path) -> None:
    """Ctrl-C while waiting for an unresponsive node exits silently with status 130."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        node = {"id": "n1", "az": "a", "native": f"127.0.0.1:{silent.getsockname()[1]}"}
        file = tmp_path / "endpoints.json"
        file.write_text(json.dumps({**region.read(), "regions": {"us-east-1": {"nodes": [node]}}}))
        command = subprocess.Popen(
            [sys.executable, "-m", "keycluster", "key", "list", "--endpoints", str(file)],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        connection, _ = silent.accept()
        command.send_signal(signal.SIGINT)
        assert command.communicate(timeout=60) == (b"", b"")
        connection.close()
    assert command.returncode == 130


def test_a_full_disk_is_one_line(region: DevRegion) -> None:
    """A failure to write the output is an error, reported once."""
    command = [sys.executable, "-m", "keycluster", "key", "list", "--endpoints", str(region.endpoints_file)]
    with Path("/dev/full").open("w") as full:
        done = subprocess.run(command, stdout=full, stderr=subprocess.PIPE, text=True, timeout=60, check=False)
    assert done.returncode == 1
    assert len(done.stderr.splitlines()) == 1
    assert "No space left" in done.stderr


def test_long_lines_stay_whole(region: DevRegion, shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    """An ARN is never wrapped, and a tag's content can't inject terminal control sequences."""
    monkeypatch.setenv("COLUMNS", "20")
    key = shell.says("key", "create", "--tag", "t=a\x1b[31mb")
    assert f"arn:aws:kms:us-east-1:123456789012:key/{key}" in shell.says("key", "list")
    assert shell.says("key", "list-tags", key).splitlines()[1] == "t    a\\x1b[31mb"


def test_an_operator_sees_and_changes_quotas(shell: Shell) -> None:
    """The region counts its keys automatically, soon after all nodes support that."""
    key = shell.says("key", "create")
    made = json.loads(shell.says("account", "quota", "123456789012", "--json"))
    assert (made["KeysMax"], made["AliasesMax"], made["BytesMax"]) == (100_000, 50, 1 << 30)
    assert json.loads(shell.says("account", "quota", "123456789012", "--aliases", "0", "--json"))["AliasesMax"] == 0
    assert "LimitExceededException" in shell.fails("alias", "create", "alias/none", key)
    assert "100,000" in shell.says("account", "quota", "123456789012", "--aliases", "50")
