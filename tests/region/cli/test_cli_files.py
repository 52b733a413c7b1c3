"""Every argument that names a file: no output destroys another file, and all text is read as people save it."""

import ast
import base64
import json
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

import keycluster.cli
from keycluster.cli.common.arguments import PATH_TYPES
from keycluster.cli.common.file_kinds import IRREPLACEABLE, FileKind, kind_of
from keycluster.cli.tree import build_parser
from tests.support.cli.arguments import arguments
from tests.support.region.cli_shell import CommandLine
from tests.support.region.dev_region import DevRegion, dev_region
from tests.support.token_issuer import URL, TokenIssuer, key_set

OUTPUTS = {
    "region init --endpoints": ("region init --config new.toml --endpoints {}", FileKind.EMPTY),
    "region restore --endpoints": (
        "region restore region.backup --config new.toml --endpoints {} {shares}",
        FileKind.EMPTY,
    ),
    "region init --shares-to": ("region init --config new.toml --endpoints new.json --shares-to {}", FileKind.EMPTY),
    "recovery-key create --shares-to": ("recovery-key create --replace --shares 3/5 --shares-to {}", FileKind.EMPTY),
    "account create --save": ("account create acme --save {}", FileKind.EMPTY),
    "access-key create --save": ("access-key create --account 123456789012 --save {}", FileKind.EMPTY),
    "access-key create --save-env": ("access-key create --account 123456789012 --save-env {}", FileKind.EMPTY),
    "access-key recover --save": ("access-key recover --config old.toml --save {}", FileKind.EMPTY),
    "iam access-key create --save": ("iam access-key create --user alice --save {}", FileKind.EMPTY),
    "iam access-key create --save-env": ("iam access-key create --user alice --save-env {}", FileKind.EMPTY),
    "iam assume-role --save": ("iam assume-role deploy --save {}", FileKind.EMPTY),
    "iam assume-role --save-env": ("iam assume-role deploy --save-env {}", FileKind.EMPTY),
    "iam get-session-token --save": ("iam get-session-token --save {}", FileKind.EMPTY),
    "iam get-session-token --save-env": ("iam get-session-token --save-env {}", FileKind.EMPTY),
    "service create --save": ("service create objects --save {}", FileKind.EMPTY),
    "service create --save-env": ("service create objects --save-env {}", FileKind.EMPTY),
    "data sign --out": ("data sign --key alias/p256 --in notes.txt --out {}", FileKind.EMPTY),
    "key public-key --out": ("key public-key --key alias/p256 --out {}", FileKind.EMPTY),
    "endpoints export FILE": ("endpoints export {}", FileKind.EMPTY),
    "backup create FILE": ("backup create {}", FileKind.BACKUP),
    "data encrypt-file TO": ("data encrypt-file --key alias/aes policy.json {}", FileKind.ENCRYPTED),
    "data decrypt-file TO": ("data decrypt-file policy.enc {}", FileKind.OTHER),
}
"""Maps each output path argument to a command line, and the kind of file that it may replace."""
WITH_FORCE = (
    "data sign --out",
    "key public-key --out",
    "backup create FILE",
    "data encrypt-file TO",
    "data decrypt-file TO",
)
OUTPUT_DIRECTORIES = {
    "dev --dir": ("dev --dir {}", "endpoints.json"),
    "hsm init --tenant": ("hsm init --config hsm.toml --passphrase-file passphrase --tenant {}", "ca.pem"),
    "hsm kmip-cert issue --out": ("hsm kmip-cert issue app {officer} --out {}", "client.key"),
}
"""Maps each output directory argument to a command line, and the name of a file that it creates there."""
TEXTS = {
    "--endpoints": ("key list --endpoints {}", "alice.json"),
    "config check FILE": ("config check {}", "new.toml"),
    "--shares-file": ("backup verify region.backup --decrypt --shares-file {} {second}", "shares/share-1.txt"),
    "key create --policy": ("key create --policy {}", "policy.json"),
    "key put-policy FILE": ("key put-policy alias/aes {}", "policy.json"),
    "key import FILE": (
        "key import alias/external {} --encoding hex --wrapping-key-spec RSA_2048 --expires never",
        "material.hex",
    ),
    "data decrypt --in": ("data decrypt --in {}", "notes.b64"),
    "data re-encrypt --in": ("data re-encrypt --key alias/aes --in {}", "notes.b64"),
    "data verify --signature": ("data verify --key alias/p256 --in notes.txt --signature {}", "notes.sig"),
    "data mac --check": ("data mac --key alias/hmac --in notes.txt --check {}", "notes.mac"),
    "iam role create --trust-policy": ("iam role create {0} --trust-policy {0}", "trust.json"),
    "account create --trust-policy": ("account create {0} --trust-policy {0}", "trust.json"),
    "iam role trust --trust-policy": ("iam role trust deploy --trust-policy {}", "trust.json"),
    "iam policy put --document": ("iam policy put p --user alice --document {}", "identity.json"),
    "iam managed-policy create --document": ("iam managed-policy create {0} --document {0}", "identity.json"),
    "iam managed-policy update --document": ("iam managed-policy update p --document {}", "identity.json"),
    "iam issuer register --jwks": (f"iam issuer register {URL} --jwks {{}}", "jwks.json"),
    "--passphrase-file": ("hsm status --tenant {tenant} --passphrase-file {}", "passphrase"),
}
"""Maps each text file argument to a command line that succeeds, and the file."""
OTHERS = {
    "read like --endpoints (tests/region/multi_region/test_failover.py)": {
        "--failover-endpoints",
        "region compare FILE",
    },
    "read like --endpoints (tests/region/multi_region/test_multi_region_clients.py)": {"--fallback-endpoints"},
    "the user's bytes, which are read unchanged": {
        "data encrypt --in", "data encrypt-file FROM", "data decrypt-file FROM", "data sign --in",
        "data verify --in", "data mac --in",
    },
    "ciphertexts in any encoding (tests/cli/test_data_inspect.py)": {"data inspect FILE"},
    "Keycluster's own binary files and directories, which are only read": {
        "--dir", "region restore BACKUP", "hsm log --data", "audit query PLACE", "audit verify PLACE",
        "audit serve PLACE", "key take-back BACKUP", "region compare --trail",
        "audit usage PLACE", "region confirm-restore --trail", "test simulate --before", "backup verify FILE",
    },
    "a trail, to which files are only added (tests/trail/test_summarising.py)": {"audit summarise PLACE"},
    "a seal, which is used if it exists (tests/cli/test_seal_command.py)": {
        "seal change --key-file", "seal change --pipe",
    },
    "files of a crypto user's commands (tests/node/hsm/applications/test_key_commands.py)": {
        "--credentials", "hsm user credentials --out", "hsm user change-password --new-password-file",
        "hsm key import --in", "hsm key import --key-passphrase-file", "hsm key sign --in", "hsm key sign --out",
        "hsm key csr --out", "hsm key certificate --in",
    },
    "files of HSM backups and approvals (tests/node/hsm/custody/test_custody_commands.py)": {
        "--approvals", "hsm backup new-key --shares-to", "hsm backup create FILE", "hsm backup verify FILE",
        "hsm restore FILE", "hsm quorum new-key FILE", "hsm quorum set --officer", "hsm quorum approve REQUEST",
        "hsm quorum approve --key-file", "hsm quorum approve --out", "hsm rotate --backup", "hsm rotate --shares-to",
        "hsm rotate --new-passphrase-file", "hsm rotate --for-survivors", "hsm backup enable PLACE",
    },
    "the same functions read and write the files of `hsm quorum`": {
        "region quorum new-key FILE", "region quorum set --officer", "region quorum recover --officer",
        "region quorum approve REQUEST", "region quorum approve --key-file", "region quorum approve --out",
    },
    "custodians' public keys (tests/cli/test_custodians.py)": {
        "region init --custodian", "recovery-key create --custodian", "hsm backup new-key --custodian",
        "hsm rotate --custodian",
    },
    "PEM files that OpenSSL reads (tests/console/test_command.py)": {
        "console --tls-certificate", "console --tls-key", "console --oidc-ca",
    },
    "certificates and CRLs (tests/region/access/test_certificate_commands.py)": {
        "iam role allow-certificates --ca", "iam trust-anchor update --ca", "iam crl import FILE",
        "iam crl import --intermediates",
    },
    "the provider's CA (tests/region/access/test_login.py)": {"endpoints export --oidc-ca"},
    "a directory of PEM files that OpenSSL reads (tests/node/hsm/kmip/test_key_commands.py)": {
        "hsm kmip-key create --client", "hsm kmip-key pin --client", "hsm kmip-key list --client",
    },
    "read like `key put-policy FILE` (tests/region/cli/test_cli_accounts.py)": {"account guardrail set FILE"},
    "new files after a theft (tests/region/cli/test_cli_thefts.py)": {
        "theft lock-out --save", "theft replace-roots --save-to",
    },
    "an account's export (tests/cli/test_account_export.py)": {
        "account export DIRECTORY", "account export --trail", "account verify-export DIRECTORY",
    },
    "paths that are only printed": {"config haproxy --ca-path", "config prometheus --ca-path"},
    "files of setup (tests/region/installation/test_setup_guards.py, test_root_trust.py)": {
        "setup --ca-file", "setup --certificate", "setup --custodian", "setup --data",
        "setup --private-key", "setup --shares-to", "setup --token-file", "--env-file",
    },
    "a benchmark's report (tests/region/cli/test_bench_load.py)": {"test bench --report"},
    "a library, which a worker process loads (tests/node/hsm/token/test_probe.py)": {
        "hsm probe --module", "hsm pkcs11 setup --client-library",
    },
    "a directory in which Keycluster names the files": {
        "--tenant", "dev --objects", "backup create --to", "test simulate --out", "test torture --dir",
        "hsm pkcs11 setup --modules",
    },
    "text that goes through the same functions as some of `TEXTS`": {
        "kubernetes init-pod --settings",
        "--config", "node join --token-file", "--password-file",
        "seal change --add", "key-store create --trust-anchor", "--public-key",
        "audit verify --head", "audit usage --prices", "test simulate --rerun", "hsm kmip-cert issue --csr",
        "--so-pin-file", "--user-pin-file", "dev --seed-file", "iam assume-role --policy", "iam simulate --policy",
        "iam issuer register --issuer-ca", "iam issuer register --bearer-token-file", "region link accept --offer",
        "key replicate --policy", "--fallback-endpoints", "region address set --ca-file",
    },
}  # fmt: skip
SHARED = {
    "--config",
    "--dir",
    "--endpoints",
    "--failover-endpoints",
    "--fallback-endpoints",
    "--passphrase-file",
    "--password-file",
    "--public-key",
    "--shares-file",
}
SHARED |= {"--approvals", "--credentials", "--env-file", "--so-pin-file", "--tenant", "--user-pin-file"}
"""Options that many commands read with the same code."""

VICTIMS = {
    "old.json": FileKind.ENDPOINTS,
    "alice.env": FileKind.VARIABLES,
    "old.ca.pem": FileKind.AUTHORITY,
    "old.toml": FileKind.CONFIG,
    "old.key": FileKind.SEAL_KEY,
    "old-data/node.sealed": FileKind.NODE_DATA,
    "old-data/lock": FileKind.NODE_DATA,
    "shares/share-1.txt": FileKind.SHARE,
    "region.backup": FileKind.BACKUP,
    "notes.enc": FileKind.ENCRYPTED,
    "letter.txt": FileKind.OTHER,
}
ENCODINGS = ("utf-8-sig", "utf-16", "utf-16-be")
CONFIG = """region = "us-east-1"
node = "{0}"
az = "a"
data = "{0}-data"
[seal]
kind = "key-file"
path = "{0}.key"
[peer]
listen = "127.0.0.1:7710"
[native]
listen = "127.0.0.1:7720"
[aws]
listen = "127.0.0.1:7730"
"""


@pytest.fixture(scope="module")
def region(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DevRegion]:
    with dev_region(tmp_path_factory.mktemp("region") / "region", "--nodes", "1", "--hsm", "2") as running:
        yield running


@pytest.fixture
def cli(
    region: DevRegion, tmp_path: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> CommandLine:
    """A command line that runs in a copy of an operator's directory."""
    original = region.folder.with_name("files")
    if not original.exists():
        original.mkdir()
        create_files(CommandLine(region, original, capfd, monkeypatch), region)
    shutil.copytree(original, tmp_path, dirs_exist_ok=True)
    return CommandLine(region, tmp_path, capfd, monkeypatch)


def create_files(cli: CommandLine, region: DevRegion) -> None:
    def policy(**statement: object) -> str:
        return json.dumps({"Version": "2012-10-17", "Statement": [{"Effect": "Allow", **statement}]}, indent=2)

    for name, text in {
        "old.toml": CONFIG.format("old"),
        "new.toml": CONFIG.format("new"),
        "hsm.toml": 'node = "h"\naz = "a"\ndata = "hsm-data"\n[seal]\nkind = "key-file"\npath = "hsm.key"\n'
        '[token]\nkind = "software"\n[link]\nlisten = "127.0.0.1:7740"\n',
        "notes.txt": "notes\n",
        "letter.txt": "Dear Bob,\n",
        "material.hex": "0123456789abcdef\n" * 4,
        "jwks.json": key_set(TokenIssuer("ES256")).decode(),
        "trust.json": policy(Principal={"AWS": "arn:aws:iam::123456789012:root"}, Action="sts:AssumeRole"),
        "identity.json": policy(Action="kms:*", Resource="*"),
        "passphrase": Path(region.read()["hsm"]["officer_password_file"]).read_text(),
    }.items():
        Path(name).write_text(text)
    for line in (
        "region init --config old.toml --endpoints old.json",
        "recovery-key create --shares 2/2 --shares-to shares",
        "backup create region.backup",
        "key create --alias alias/aes",
        "key create --alias alias/p256 --spec p256",
        "key create --alias alias/hmac --spec HMAC_256",
        "key create --alias alias/external --origin external",
        "key policy alias/aes > policy.json",
        "data encrypt --key alias/aes --in notes.txt > notes.b64",
        "data sign --key alias/p256 --in notes.txt > notes.sig",
        "data mac --key alias/hmac --in notes.txt > notes.mac",
        "data encrypt-file --key alias/aes notes.txt notes.enc",
        "data encrypt-file --key alias/aes policy.json policy.enc",
        "iam role create deploy --trust-policy trust.json",
        "iam user create alice",
        "iam policy put p --user alice --document identity.json",
        "iam managed-policy create p --document identity.json",
        "iam access-key create --user alice --save alice.json",
        "iam access-key create --user alice --save-env alice.env",
    ):
        command, _, file = line.partition(" > ")
        printed = cli.ok(command)
        if file:
            Path(file).write_text(printed + "\n")


def filled(template: str, path: str, region: DevRegion) -> str:
    tenant = Path(region.read()["hsm"]["trust_anchor_file"]).parent
    second = "--shares-file shares/share-2.txt"
    officer = f"--tenant {tenant} --passphrase-file passphrase"
    shares = f"--shares-file shares/share-1.txt {second}"
    return template.format(path, tenant=tenant, officer=officer, second=second, shares=shares)


def test_every_argument_that_names_a_file_is_listed() -> None:
    """A new one has to be added to a table above, so that the tests below try it."""
    found = set()
    for name, action in arguments(build_parser()):
        if action.type in PATH_TYPES or re.search("FILE|DIR|PLACE|BACKUP", str(action.metavar)):
            option = name.rpartition(" ")[2]
            # Where these two only name a region to connect to, they are optional.
            is_own = name in OUTPUT_DIRECTORIES or (option in ("--endpoints", "--dir") and action.required)
            found.add(option if option in SHARED and not is_own else name)
    assert found == {*OUTPUTS, *OUTPUT_DIRECTORIES, *TEXTS}.union(*OTHERS.values())


def test_no_command_writes_a_file_past_the_writer() -> None:
    """The exceptions append to logs or fill a temporary directory, or one whose files only `setup` names."""
    found = set()
    cli_directory = Path(keycluster.cli.__file__).parent
    for module in cli_directory.rglob("*.py"):
        for call in ast.walk(ast.parse(module.read_text())):
            if isinstance(call, ast.Call):
                source = ast.unparse(call)
                if re.match(
                    r"[^'\"]*(\.write_(text|bytes)\(|disk\.(create|replace)\()|.*\bopen\((.*, )?'[wax]", source
                ):
                    found.add(module.relative_to(cli_directory).as_posix())
    assert found == {
        "demo.py",  # A temporary directory.
        "accounts/export.py",  # A temporary directory, which it renames once it is whole.
        "backup/destinations.py",  # A download into a temporary directory.
        "common/custodians.py",  # A public key in a temporary directory.
        "dev/runner.py",  # Its log.
        "dev/processes.py",  # The nodes' logs.
        "common/secret_delivery.py",  # /dev/null.
        "hsm/member_files.py",  # The configuration's directory. It refuses to change an existing configuration.
        "region/setup/checks.py",  # A temporary directory.
        "region/setup/restoring.py",  # A copy of the backup in a temporary directory.
        "region/setup/service.py",  # The unit and its drop-in.
        "region/setup/steps.py",  # The configuration's directory.
    }


@pytest.mark.parametrize("argument", OUTPUTS)
def test_an_output_replaces_only_its_own_kind(cli: CommandLine, region: DevRegion, argument: str) -> None:
    template, own = OUTPUTS[argument]
    for name in VICTIMS if argument in WITH_FORCE else ("old.json", "letter.txt"):  # The others replace no kind.
        kind = VICTIMS[name]
        before, line = Path(name).read_bytes(), filled(template, name, region)
        if kind is own:
            cli.ok(line)
            assert Path(name).read_bytes() != before
            continue
        assert f"{name} exists" in cli.fails(line)
        if argument in WITH_FORCE and kind in IRREPLACEABLE:
            assert "--force" not in cli.fails(f"{line} --force")
        assert Path(name).read_bytes() == before
    if argument in WITH_FORCE:
        cli.ok(filled(template, "old.toml", region) + " --force")
        assert kind_of(Path("old.toml")) is not FileKind.CONFIG


@pytest.mark.parametrize("argument", OUTPUT_DIRECTORIES)
def test_a_file_in_an_output_directory_stays(cli: CommandLine, region: DevRegion, argument: str) -> None:
    template, name = OUTPUT_DIRECTORIES[argument]
    Path("out").mkdir()
    Path("out", name).write_text("mine")
    assert "out" in cli.fails(filled(template, "out", region))
    assert {path.name: path.read_text() for path in Path("out").iterdir()} == {name: "mine"}


def test_kinds_are_recognised_also_as_windows_saves_them(cli: CommandLine) -> None:
    assert {name: kind_of(Path(name)) for name in VICTIMS} == VICTIMS
    for name in ("old.json", "old.toml", "alice.env", "old.ca.pem", "shares/share-1.txt"):
        Path(name).write_text(Path(name).read_text(), encoding="utf-16", newline="\r\n")
    assert {name: kind_of(Path(name)) for name in VICTIMS} == VICTIMS


def test_scripts_may_overwrite_their_own_output(cli: CommandLine) -> None:
    """That holds even when they decrypt a Keycluster file, into a file from `mktemp`, or in place."""
    for name in ("old.json", "old.toml", "old.key", "region.backup"):
        before = Path(name).read_bytes()
        Path("temporary").write_bytes(b"")
        cli.ok(f"data encrypt-file --key alias/aes {name} temporary")
        cli.ok(f"data decrypt-file temporary {name}")
        cli.ok(f"data encrypt-file --key alias/aes {name} {name} --force")
        cli.ok(f"data decrypt-file {name} {name}")
        assert Path(name).read_bytes() == before


def test_a_link_does_not_hide_its_target(cli: CommandLine) -> None:
    Path("latest.backup").symlink_to("old.json")
    assert "is an endpoints file" in cli.fails("backup create latest.backup")


@pytest.mark.parametrize("argument", TEXTS)
def test_text_is_read_as_windows_saves_it(cli: CommandLine, region: DevRegion, argument: str) -> None:
    template, name = TEXTS[argument]
    for encoding in ENCODINGS:
        mark = "\ufeff" if encoding.endswith("-be") else ""
        Path(encoding).write_text(mark + Path(name).read_text(), encoding=encoding, newline="\r\n")
        cli.ok(filled(template, encoding, region))


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_the_ca_certificate_is_read_as_windows_saves_it(cli: CommandLine, encoding: str) -> None:
    endpoints = json.loads(Path("alice.json").read_text())
    Path("ca.pem").write_text(Path(endpoints["ca_file"]).read_text(), encoding=encoding, newline="\r\n")
    Path("alice.json").write_text(json.dumps(endpoints | {"ca_file": "ca.pem"}))
    cli.ok("endpoints update --endpoints alice.json")


def test_plaintext_is_never_taken_for_text(cli: CommandLine) -> None:
    content = "a\r\nb".encode("utf-16")
    Path("plain").write_bytes(content)
    Path("sealed").write_text(cli.ok("data encrypt --key alias/aes --in plain"))
    assert cli.json("data decrypt --in sealed")["Plaintext"] == base64.b64encode(content).decode()
