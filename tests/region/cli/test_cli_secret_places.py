"""Safety rule 7: no secret lands beside the data that it protects, or in a file that others can read."""

import os
import shutil
import subprocess
import sys
import tempfile
from argparse import Namespace
from contextlib import nullcontext
from pathlib import Path

import pytest

from keycluster.cli.common import files, node_setup
from keycluster.cli.common.output import CommandFailed
from keycluster.cli.common.secret_places import RISKS_VARIABLE, accepted_risks, keep_private
from keycluster.cli.parser import commands_with
from keycluster.cli.tree import build_parser
from keycluster.node.common.system import hardening
from tests.support.cli.catalogue import COMMANDS, command_of, named
from tests.support.ports import free_address
from tests.support.region.cli_shell import CommandLine
from tests.support.region.dev_region import dev_region

SETUP = "setup --no-service --config etc/node.toml --data data --host 127.0.0.1 --node n --az a --no-bucket"
MEMBER = "--config generated.toml --node g --az a --address 127.0.0.1:7400"
NEW_TENANT = "--tenant tenant --passphrase-file passphrase"
ACCEPT_SEAL = "--accept-risk seal-on-data-disk"
ACCEPT_SHARES = "--accept-risk shares-beside-data"
PRINTS = [
    "env",
    "env --profile keycluster",
    "env --json",
    "console --login-link --listen 127.0.0.1:0",
    "data decrypt --in notes.b64",
    "data decrypt-file notes.enc -",
    "data generate-data-key --key alias/app",
    "data random 32",
    "iam access-key create --user alice",
    "iam access-key create --user alice --save-env /dev/stdout",
    "iam assume-role deploy --endpoints alice.json",
    "iam get-session-token",
    "service create objects",
    "access-key create --account 123456789012",
    "node create-token --az b",
    f"hsm init --config hsm.toml {NEW_TENANT} {ACCEPT_SEAL}",
    "hsm service-user set reports {officer}",
    "hsm user create batch {officer}",
    "hsm user reset web {officer}",
]
SAVES = [
    "data decrypt-file notes.enc out",
    "iam access-key create --user alice --save out",
    "iam assume-role deploy --endpoints alice.json --save-env out",
    "iam get-session-token --save out",
    "service create tables --save out",
    "access-key create --account 123456789012 --save out",
    "access-key recover --config old.toml --account 123456789012 --save out",
    "account create acme --save out",
    f"region init --config new.toml --endpoints out {ACCEPT_SEAL}",
    f"recovery-key create --replace --shares 2/3 --shares-to out {ACCEPT_SHARES}",
    f"hsm backup new-key --replace --shares-to out {{officer}} {ACCEPT_SHARES}",
    "hsm user credentials web --out out {officer}",
    "hsm kmip-cert issue db --out out {officer}",
]
ENROLS = [
    f"{SETUP} --new-region r --endpoints out --seal key-file",
    f"{SETUP} --new-region r --endpoints out --seal key-file:elsewhere/seal.key",
    f"{SETUP} --new-region r --endpoints out --seal passphrase --seal file:cat.toml",
    f"{SETUP} --prepare r --seal key-file",
    f"{SETUP} --restore region.backup --endpoints out --seal key-file",
    "region init --config new.toml --endpoints out",
    "region restore region.backup --config new.toml --endpoints out",
    "node join --config new.toml --token-file notes.txt",
    "seal change --config old.toml --key-file other.key",
    "seal change --config old.toml --add cat.toml",
    "seal change --config edited.toml --sync",
    f"hsm init --config hsm.toml {NEW_TENANT}",
    f"hsm init {MEMBER} --seal key-file {NEW_TENANT}",
    "hsm join --config hsm.toml {officer}",
    f"hsm join {MEMBER} --seal key-file {{officer}}",
    "hsm restore hsm.backup --config hsm.toml {officer}",
]
SHARES_BESIDE_DATA = [
    f"{SETUP} --new-region r --endpoints out --seal key-file {ACCEPT_SEAL} --shares-to shares",
    f"region init --config new.toml --endpoints out {ACCEPT_SEAL} --shares-to shares",
    "recovery-key create --replace --shares 2/3 --shares-to shares",
    "hsm backup new-key --replace --shares-to shares {officer}",
    "hsm rotate --backup {other_disk}/out --shares-to shares {officer}",
]
TESTED_ELSEWHERE = {
    "kubernetes init-pod": "tests/kubernetes/test_pod_setup.py",
    "theft lock-out": "tests/region/cli/test_cli_thefts.py",
    "theft replace-roots": "tests/region/cli/test_cli_thefts.py",
}
EXEMPT = {"dev"}
ALWAYS_PRIVATE = {"login": "tests/region/access/test_login.py"}
"""They choose their file themselves, and accept no risk."""
# These output no secret, or only an encrypted one. `endpoints update` keeps its file's secret in that file.
NO_SECRET = named("""
    doctor completion status logout whoami
    key: list describe policy access create enable disable schedule-deletion cancel-deletion put-policy
    key: update-description import delete-material rotate enable-rotation disable-rotation rotations replicate
    key: set-primary promote drop-replica readmit-replica accept-single-copy related check-failover tag untag
    key: list-tags public-key reset-policy take-back disable-material enable-material
    alias: list create update delete
    data: encrypt re-encrypt encrypt-file inspect sign verify mac
    iam user: create list describe update tag untag delete
    iam role: create list describe trust allow-certificates update tag untag delete
    iam group: create list describe update add remove delete
    iam policy: put show delete list
    iam managed-policy: create list describe show update set-default attach detach tag untag delete
    iam access-key: list deactivate activate delete
    iam session: list revoke
    iam issuer: register list deregister
    iam oidc-provider: create list describe add-audience remove-audience tag untag delete
    iam trust-anchor: list describe enable disable delete update
    iam certificate-profile: list describe enable disable delete
    iam crl: import list describe enable disable delete
    iam: whoami simulate
    grant: create list revoke retire
    account: name list describe suspend resume close review quota abandon-key-store export verify-export
    account guardrail: show set remove
    account organisation: add remove list
    operator: bind unbind list revoke reinstate left-behind
    service: list allow remove
    audit: query verify head serve summarise usage
    node: run list-tokens revoke-token remove ready
    region: recover confirm-restore compare transfer-leader check-standby switchover custody confirm-time
    region: former-places confirm-wipe
    region archive: release stop acknowledge
    region quorum: new-key approve set off show collect recover
    region address: set show unset
    region domain-key: rotate status
    region authority: renew status
    region link: offer accept list update confirm remove
    backup: create verify
    recovery-key: status
    access-key: list deactivate
    config: check haproxy prometheus template
    seal: list test
    endpoints: update export
    kubernetes: run-plugin
    hsm: run probe renew remove status enable-applications register log zeroise
    hsm device: test adopt
    hsm service-user: list delete
    hsm cluster-key: list delete
    hsm user: list revoke delete allow disallow keys delete-key change-password
    hsm key: generate import list share unshare delete public-key sign csr certificate
    hsm backup: create enable off status verify
    hsm quorum: new-key approve set off show
    hsm pkcs11: setup serve
    hsm kmip-cert: list revoke
    hsm kmip-key: create pin list
    key-store: create list update describe connect disconnect delete
    test: bench simulate torture
    theft: declare status rotate disable-material enable-material accept
""")
CONFIG = """region = "us-east-1"
node = "{0}"
az = "a"
data = "{0}-data"
peer.listen = "{1}"
native.listen = "{2}"
aws.listen = "{3}"
[[seal]]
kind = "key-file"
path = "{0}.key"
"""


@pytest.fixture(scope="module")
def region(tmp_path_factory):
    with dev_region(tmp_path_factory.mktemp("region") / "region", "--nodes", "1", "--hsm", "2") as running:
        yield running


@pytest.fixture
def other_disk():
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory:
        yield Path(directory)


@pytest.fixture
def cli(region, tmp_path, other_disk, capfd, monkeypatch):
    """A command line in a copy of an operator's directory. It accepts no risk, and fills in the placeholders."""
    monkeypatch.delenv(RISKS_VARIABLE)
    officer = f"--tenant {region.folder}/hsm/tenant --passphrase-file {region.folder}/hsm/officer-password"

    class WithPlaceholders(CommandLine):
        def run(self, line):
            monkeypatch.setattr(node_setup, "harden", lambda: hardening.Hardening(swap_excluded=False))
            return super().run(line.format(officer=officer, other_disk=other_disk))

    original = region.folder.with_name("files")
    if not original.exists():
        original.mkdir()
        create_files(WithPlaceholders(region, original, capfd, monkeypatch))
    shutil.copytree(original, tmp_path, dirs_exist_ok=True)
    return WithPlaceholders(region, tmp_path, capfd, monkeypatch)


def create_files(cli):
    old, new = (CONFIG.format(name, *(free_address() for _ in range(3))) for name in ("old", "new"))
    cat = f'[[seal]]\nkind = "command"\ncommand = ["cat", "{Path("secret").absolute()}"]\n'
    for name, text in {
        "old.toml": old,
        "edited.toml": old + cat,
        "new.toml": new,
        "cat.toml": cat,
        "hsm.toml": 'node = "h"\naz = "a"\ndata = "h"\nseal = {kind = "key-file", path = "h.key"}\n'
        f'token.kind = "software"\nlink.listen = "{free_address()}"\n',
        "secret": os.urandom(32).hex(),
        "passphrase": "a long passphrase\n",
        "notes.txt": "notes\n",
    }.items():
        Path(name).write_text(text)
    for line in (
        f"region init --config old.toml --endpoints old.json {ACCEPT_SEAL}",
        f"recovery-key create --shares-to first-shares {ACCEPT_SHARES}",
        "backup create region.backup",
        "key create --alias alias/app",
        "data encrypt-file --key alias/app notes.txt notes.enc",
        "iam user create alice",
        "iam policy put assume --user alice --allow sts:AssumeRole --on '*'",
        "iam access-key create --user alice --save alice.json",
        "iam role create deploy --trusts user/alice",
        f"hsm backup new-key --replace --shares-to hsm-shares {{officer}} {ACCEPT_SHARES}",
        "hsm enable-applications {officer}",
        "hsm user create web {officer}",
    ):
        cli.ok(line)
    Path("notes.b64").write_text(cli.ok("data encrypt --key alias/app --in notes.txt"))


def contents():
    return {path: path.read_bytes() for path in Path().rglob("*") if path.is_file()}


def refuses(cli, line, risk):
    """The command names the risk, prints nothing, and changes no file."""
    before = contents()
    status, printed, said = cli.run(line)
    assert (status, printed, f"--accept-risk {risk}" in said) == (1, "", True), said
    assert contents().keys() == before.keys()
    assert [path for path, content in contents().items() if content != before[path]] == []


@pytest.mark.smoke
def test_every_command_has_answered_the_rule():
    """Give a new command with a secret the trait `has_secret` and a line in a table above. List any other."""
    exercised = {command_of(line) for line in (*PRINTS, *SAVES, *ENROLS, *SHARES_BESIDE_DATA)}
    assert exercised | TESTED_ELSEWHERE.keys() == commands_with(build_parser(), "has_secret").keys()
    assert sorted([*exercised, *TESTED_ELSEWHERE, *EXEMPT, *ALWAYS_PRIVATE, *NO_SECRET]) == sorted(COMMANDS)
    for name in NO_SECRET:
        assert {"--save", "--save-env", "--shares-to", "--seal"}.isdisjoint(COMMANDS[name]._option_string_actions)


@pytest.mark.parametrize("line", PRINTS)
def test_no_secret_is_appended_to_a_file_that_others_can_read(cli, line):
    """pytest captures standard output in a regular file."""

    def run(words):
        print("earlier", flush=True)
        os.fchmod(1, 0o640)
        try:
            return cli.run(words)
        finally:
            os.fchmod(1, 0o600)

    before = cli.ok("access-key list"), cli.ok("node list-tokens")
    status, printed, said = run(line)
    assert (status, printed == "earlier\n", "others can read" in said) == (1, True, True), said
    assert [len(cli.ok(each)) for each in ("access-key list", "node list-tokens")] == [*map(len, before)]
    if not line.startswith("console"):
        status, printed, said = run(f"{line} --accept-risk readable-file")
        assert (status, printed == "earlier\n") == (0, False), said
    for key in cli.json("iam access-key list --user alice")["AccessKeyMetadata"]:  # A user has at most two.
        if key["AccessKeyId"] not in Path("alice.json").read_text():
            cli.ok(f"iam access-key delete {key['AccessKeyId']} --user alice")


def test_a_new_file_from_the_shell_becomes_private_unless_somebody_has_opened_it(cli):
    def redirect():
        script = 'umask 022; "$0" -m keycluster env --profile keycluster >> config'
        done = subprocess.run(["sh", "-c", script, sys.executable], capture_output=True, timeout=60, check=False)
        return done.returncode, config.stat().st_mode & 0o777, "aws_secret_access_key" in config.read_text()

    (config := Path("config")).touch(0o644)
    with config.open():
        assert redirect() == (1, 0o644, False)
    config.unlink()
    assert redirect() == (0, 0o600, True)


@pytest.mark.parametrize(
    ("umask", "mode", "expected"), [(0o022, 0o640, 0o640), (0o027, 0o640, 0o600), (0o022, 0o664, 0o600)]
)
def test_only_the_umasks_readers_are_removed_whoever_owns_the_file(tmp_path, monkeypatch, umask, mode, expected):
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)  # As under sudo.
    before = os.umask(umask)
    try:
        with (tmp_path / "token").open("w") as file, accepted_risks(Namespace()):
            os.fchmod(file.fileno(), mode)
            os.umask(0o077)  # As after hardening.
            with pytest.raises(CommandFailed) if expected == mode else nullcontext():
                keep_private(file.fileno(), "token")
    finally:
        os.umask(before)
    assert (tmp_path / "token").stat().st_mode & 0o777 == expected


@pytest.mark.parametrize("line", SAVES)
def test_a_saved_secret_is_private_or_refused(cli, line):
    with pytest.MonkeyPatch.context() as fat:  # Like FAT, which a test can't mount: it ignores the requested mode.
        fat.setattr(files, "FILE_MODE", 0o644)
        fat.setattr(os, "fchmod", lambda *_: None)
        assert "--accept-risk readable-file" in cli.fails(line)
    assert not Path("out").exists()
    cli.ok(line)
    saved = [Path("out"), *Path("out").glob("*")]
    assert [path for path in saved if path.stat().st_mode & 0o077] == []


@pytest.mark.parametrize("line", ENROLS)
def test_no_seal_is_enrolled_on_the_data_disk(cli, line):
    refuses(cli, line, "seal-on-data-disk")


def test_a_seal_is_accepted_by_name_or_on_another_disk(cli, other_disk, monkeypatch):
    """An accepted seal that the node keeps needs no second acceptance."""
    Path("apart.toml").write_text(Path("new.toml").read_text().replace('"new-data"', f'"{other_disk}/data"'))
    cli.ok("region init --config apart.toml --endpoints apart.json")
    refuses(cli, "seal change --config old.toml --add cat.toml --accept-risk readable-file", "seal-on-data-disk")
    cli.ok(f"seal change --config old.toml --add cat.toml {ACCEPT_SEAL}")
    for words in ("change --sync", "change --remove command", "change --key-file old.key", "test"):
        cli.ok(f"seal {words} --config old.toml")
    monkeypatch.setenv(RISKS_VARIABLE, "readable-file,seal-on-data-disk")
    cli.ok("seal change --config old.toml --key-file other.key")


@pytest.mark.parametrize("line", SHARES_BESIDE_DATA)
def test_no_clear_shares_are_written_unless_that_is_accepted(cli, line):
    refuses(cli, line, "shares-beside-data")
