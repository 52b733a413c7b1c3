"""Safety rule 3: repeating a command with fewer options keeps what is stored, or is refused."""

import json
import os
import re
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from pathlib import Path

import pytest

from tests.support.certificate_authority import new_ca
from tests.support.cli.catalogue import COMMANDS, command_of, named
from tests.support.issuer_server import issuer_server
from tests.support.officers import officer_options, run_approved
from tests.support.ports import free_address
from tests.support.processes import start_node
from tests.support.region.cli_shell import CommandLine
from tests.support.region.dev_region import dev_region
from tests.support.region.hosts import Hosts
from tests.support.token_issuer import TokenIssuer, key_set

NUMBERS = count()
USUAL_OPTIONS = {"--help", "--json", "--dir", "--endpoints", "--region", "--timeout", "--approvals", "--dry-run"}
USUAL_OPTIONS |= {"--tenant", "--passphrase-file", "--accept-risk"}


@dataclass(frozen=True)
class Case:
    """`line` runs with all `options`, and then with fewer. The lines of `shows` that match `stored` must not change."""

    line: str
    options: tuple[str, ...]
    shows: str
    """A command, or the name of a file."""
    stored: str
    before: tuple[str, ...] = ()


def case(line, options, shows, stored, *before):
    return Case(line, tuple(options.split(" | ")), shows, stored, before)


def import_case(name, material, *more):
    create = f"key create --origin external --alias alias/{name}"
    line = f"key import alias/{name} {material} --wrapping-key-spec RSA_2048"
    options = "--expires 2d | --description ceremony"
    return case(line, options, f"key rotations alias/{name} --json", r'ValidTo": \d{4}|ceremony', create, *more)


BOUNDARY = "--boundary arn:aws:iam::123456789012:policy/limit"
NODE = "setup --no-service --config etc/node.toml --data data --new-region r --az a --no-bucket --endpoints r.json"
MEMBER = "--config hsm.toml --node m --az c --address {address} --seal key-file"
CREDENTIALS = "--credentials web.toml --password-file password"
CRYPTO_USER = (
    "hsm user create user-{case} --password-file password {officer}",
    "hsm user credentials user-{case} --out web.toml {officer}",
)
CASES = [
    import_case("imported", "first.bin"),
    case(
        "key enable-rotation alias/rotated",
        "--days 90",
        "key rotations alias/rotated",
        "every .* days",
        "key create --alias alias/rotated",
    ),
    case(
        "grant create alias/granted root --allow Decrypt --name app",
        "--context a=1 | --context b=2 | --exact-context",
        "grant list alias/granted --json",
        "GrantId.*",
        "key create --alias alias/granted",
    ),
    case(
        "key create --alias alias/made",
        "--tag team=a | --description d",
        "key describe alias/made --json",
        'TagValue.*|"Description.*',
    ),
    case(
        "key schedule-deletion alias/doomed",
        "--days 7",
        "key describe alias/doomed --json",
        "DeletionDate.*",
        "key create --alias alias/doomed",
    ),
    case(
        "key replicate alias/shared eu-west-1",
        "--tag team=a | --description d",
        "key describe {replica} --region eu-west-1 --json",
        'TagValue.*|"Description.*',
        "key create --multi-region --alias alias/shared",
    ),
    case("iam user create made", f"{BOUNDARY} | --path /a/", "iam user describe made --json", "Boundary.*|Path.*"),
    case(
        "iam user update edited --name edited",
        f"{BOUNDARY} | --path /a/",
        "iam user describe edited --json",
        "Boundary.*|Path.*",
        "iam user create edited",
    ),
    case(
        "iam role create made --trusts root",
        f"{BOUNDARY} | --hours 2",
        "iam role describe made --json",
        "Boundary.*|MaxSession.*",
    ),
    case(
        "iam role update edited --description d",
        f"{BOUNDARY} | --hours 2",
        "iam role describe edited --json",
        "Boundary.*|MaxSession.*",
        "iam role create edited --trusts root",
    ),
    case(
        "iam role trust pods",
        "--issuer {issuer} | --subject web",
        "iam role describe pods --json",
        "AssumeRolePolicyDocument.*",
        "iam role create pods --trusts root",
    ),
    case(
        "iam role allow-certificates machines",
        "--ca machines.pem | --subject CN=db1 | --trust-anchor ours | --certificate-profile ours",
        "iam role describe machines --json",
        "AssumeRolePolicyDocument.*",
    ),
    case("iam group create made", "--path /a/", "iam group describe made --json", "Path.*"),
    case(
        "iam group update edited --name edited",
        "--path /a/",
        "iam group describe edited --json",
        "Path.*",
        "iam group create edited",
    ),
    case(
        "iam policy put own --user holder",
        "--allow kms:Sign | --on arn:aws:kms:*:*:key/1*",
        "iam policy show own --user holder",
        ".+",
        "iam user create holder",
    ),
    case(
        "iam managed-policy create made",
        "--allow kms:Sign | --on arn:aws:kms:*:*:key/1*",
        "iam managed-policy show made",
        ".+",
    ),
    case(
        "iam managed-policy update limit",
        "--allow kms:Sign | --on arn:aws:kms:*:*:key/1*",
        "iam managed-policy show limit",
        ".+",
    ),
    case(
        "iam issuer register {issuer}/fixed",
        "--jwks keys.json | --audience a",
        "iam issuer list",
        "https://.*/fixed.*",
    ),
    case(
        "iam issuer register {issuer}",
        "--issuer-ca issuer.pem | --discovery-url {issuer}/elsewhere | --audience a",
        "iam issuer list --json",
        r'DocumentUrl.*|CaFingerprints": \[\s+"\w+|"a"',
    ),
    case(
        "iam oidc-provider create https://idp.example.net",
        "--audience a | --tag team=a",
        "iam oidc-provider describe https://idp.example.net --json",
        '"a"',
        "iam issuer register https://idp.example.net --jwks keys.json",
    ),
    case(
        "account create acme --trust-policy trust.json",
        "--id 210987654321 | --role-name boss",
        "account list",
        ".*acme",
    ),
    case(
        "account close leaving",
        "--days 7",
        "account describe leaving --json",
        "ClosesAt.*",
        "account create leaving --save leaving.json",
    ),
    case(
        "account quota 123456789012",
        "--keys 500 | --aliases 9 | --bytes 99000000 | --calls-per-second 9000",
        "account quota 123456789012 --json",
        "Max.*|CallsPerSecond.*",
    ),
    case(
        "account organisation add o-a1b2c3d4e5 123456789012",
        "--path r-ab12",
        "account organisation list --json",
        "Path.*",
    ),
    case(
        "operator bind on-call --group on-call --scope read",
        "--issuer https://login.example.net | --audience b | --account 210987654322",
        "operator list --json",
        r'(?s)"Bindings".*?"People"',
        "iam issuer register https://login.example.net --audience a --jwks keys.json",
        "account create operators --id 210987654322 --save operators.json",
    ),
    case("service create objects", "--account 123456789012", "service list", "objects.*"),
    case(
        "region address set https://kms.example.net",
        "--ca-file issuer.pem",
        "region address show --json",
        "Trust.*|CaCertificates.*",
    ),
    case("region link offer far-away", "--account 123456789012", "region link list", "accounts: .*"),
    case(
        "region link accept eu-west-1 --offer offer --fingerprint {fingerprint}",
        "--address {peer}",
        "region link list",
        "fixed addresses.*",
    ),
    case(
        "region link update eu-west-1 --add-account 123456789012",
        "--address {peer}",
        "region link list",
        "fixed addresses.*",
    ),
    case(
        "recovery-key create --replace --shares-to shares-{n}",
        "--shares 4/6",
        "shares-*/share-1.txt",
        r"of \d of|any \d",
    ),
    case(
        "endpoints export clients.json",
        "--assume-role arn:aws:iam::123456789012:role/a | --botocore",
        "clients.json",
        "role_arn.*|credential_source.*",
    ),
    case(
        f"{NODE} --node n --host {{host}} --seal key-file", "--listen {host} | --proxy 127.0.0.9", "etc/node.toml", ".+"
    ),
    case("seal change --config n/node.toml --passphrase", "--pipe pipe", "n/node.toml", "path = .*pipe.*"),
    case(
        f"hsm init {MEMBER} --tenant tenant --passphrase-file password",
        "--kmip-address 127.0.0.1:5696",
        "hsm.toml",
        ".+",
    ),
    case(
        "hsm backup new-key --replace --shares-to shares-{n} {officer}",
        "--shares 4/6",
        "hsm backup status {officer}",
        r"\d of \d shares",
    ),
    case(
        "hsm backup enable {directory}/backups {officer}",
        "--keep-days 365",
        "hsm backup status {officer} --json",
        "KeepDays.*",
        "hsm backup new-key --replace --shares-to shares {officer}",
    ),
    case(
        "hsm kmip-cert issue ceph/gateway --out out-{n} {officer}",
        "--operations locate,get",
        "hsm kmip-cert list {officer}",
        r"(?m)^kmip/ceph/gateway .* (\S+)$",
    ),
    case(
        "hsm user reset user-{case} {officer}",
        "--password-file password",
        "hsm user list {officer} --json",
        "all-aes-modes",
        CRYPTO_USER[0],
        "hsm user allow user-{case} all-aes-modes {officer}",
    ),
    case(
        f"hsm key generate signer --type p-256 {CREDENTIALS}",
        "--mechanism CKM_ECDSA",
        f"hsm key list {CREDENTIALS} --json",
        ".+",
        *CRYPTO_USER,
    ),
    case(
        f"hsm key import data --in first.bin --aes {CREDENTIALS}",
        "--usage decrypt",
        f"hsm key list {CREDENTIALS} --json",
        ".+",
        *CRYPTO_USER,
    ),
    case(
        "hsm pkcs11 setup --credentials web.toml --modules modules",
        "--aes-mode cbc",
        "modules/*",
        "--aes-mode.*",
        *CRYPTO_USER,
    ),
    case(
        "key-store update {store} --name renamed",
        "--cluster {cluster}",
        "key-store list",
        ".+",
        "key-store disconnect {store}",
    ),
]
IN_OWN_TESTS = named("""
    login
    hsm: rotate join restore
    hsm quorum: set
    region quorum: set recover
""")
# Their options choose a target, an input or the output, confirm something, or describe something new, such as an access
# key. None of them is a setting that a repetition overwrites.
NO_STORED_OPTION = named("""
    dev doctor console env
    key: list describe access put-policy delete-material set-primary promote drop-replica
    key: cancel-deletion readmit-replica accept-single-copy related check-failover public-key take-back
    data: encrypt decrypt re-encrypt generate-data-key encrypt-file decrypt-file inspect sign verify mac
    iam user: delete
    iam role: delete
    iam group: delete
    iam policy: show delete list
    iam managed-policy: list show attach detach delete
    iam access-key: create list deactivate activate delete
    iam session: list revoke
    iam crl: import
    iam: assume-role get-session-token simulate
    grant: list revoke
    account: suspend review export
    operator: revoke reinstate left-behind
    audit: query verify head serve summarise usage
    node: run join create-token remove ready
    region: init recover restore confirm-restore compare
    region quorum: approve
    region authority: renew
    region link: confirm
    backup: create verify
    access-key: create recover
    config: check haproxy prometheus
    kubernetes: run-plugin
    hsm: run probe renew remove register log
    hsm device: adopt
    hsm service-user: set delete
    hsm user: create delete delete-key change-password
    hsm key: list share unshare delete public-key sign csr certificate
    hsm backup: verify
    hsm quorum: approve
    hsm pkcs11: serve
    hsm kmip-cert: revoke
    hsm kmip-key: create
    key-store: create
    test: bench simulate torture
    theft: status lock-out replace-roots rotate disable-material enable-material accept
""")
# They have no option to omit.
NO_OPTION = named("""
    completion status logout whoami
    key: policy enable disable update-description rotate disable-rotation rotations tag untag
    key: list-tags reset-policy disable-material enable-material
    alias: list create update delete
    data: random
    iam user: list describe tag untag
    iam role: list describe tag untag
    iam group: list describe add remove
    iam managed-policy: describe set-default tag untag
    iam issuer: list deregister
    iam oidc-provider: list describe add-audience remove-audience tag untag delete
    iam trust-anchor: list describe enable disable delete update
    iam certificate-profile: list describe enable disable delete
    iam crl: list describe enable disable delete
    iam: whoami
    grant: retire
    account: name list describe resume abandon-key-store verify-export
    account guardrail: show set remove
    account organisation: remove list
    operator: unbind list
    service: list allow remove
    node: list-tokens revoke-token
    region archive: release stop acknowledge
    region: transfer-leader check-standby switchover custody confirm-time former-places confirm-wipe
    region quorum: new-key off show collect
    region address: show unset
    region domain-key: rotate status
    region authority: status
    region link: list remove
    recovery-key: status
    access-key: list deactivate
    config: template
    seal: list test
    endpoints: update
    kubernetes: init-pod
    theft: declare
    hsm: status enable-applications zeroise
    hsm device: test
    hsm service-user: list
    hsm cluster-key: list delete
    hsm user: list credentials revoke allow disallow keys
    hsm backup: create off status
    hsm quorum: new-key off show
    hsm kmip-cert: list
    hsm kmip-key: pin list
    key-store: list describe connect disconnect delete
""")


@pytest.fixture(scope="module")
def region(tmp_path_factory):
    options = "--nodes", "1", "--hsm", "2", "--regions", "us-east-1,eu-west-1"
    with dev_region(tmp_path_factory.mktemp("region") / "region", *options) as running:
        yield running


@pytest.fixture(scope="module")
def issuer():
    with issuer_server(TokenIssuer()) as server:
        server.responses["/elsewhere"] = server.responses["/.well-known/openid-configuration"]
        yield server


@pytest.fixture
def cli(region, tmp_path, capfd, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    cli = CommandLine(region, tmp_path, capfd, monkeypatch)
    for name in ("first.bin", "second.bin"):
        Path(name).write_bytes(b"\xff" + os.urandom(31))
    return cli


def officer_of(region):
    return f"--tenant {region.folder}/hsm/tenant --passphrase-file {region.folder}/hsm/officer-password"


def can_omit(name):
    optional = (one for one in COMMANDS[name]._actions if one.option_strings and not one.required)
    return any(USUAL_OPTIONS.isdisjoint(one.option_strings) for one in optional)


@pytest.mark.smoke
def test_every_command_has_answered_the_rule():
    """A new command whose omitted option could overwrite a setting calls `kept`, and gets a case. List any other."""
    exercised = {command_of(one.line) for one in CASES} | IN_OWN_TESTS
    assert sorted([*exercised, *NO_STORED_OPTION, *NO_OPTION]) == sorted(COMMANDS)
    assert [name for name in NO_OPTION if can_omit(name)] == []


def placeholders(cli, region, issuer, text):
    """Prepares the files and values that the cases name."""
    Path("keys.json").write_bytes(key_set(TokenIssuer()))
    Path("issuer.pem").write_text(issuer.ca_pem)
    Path("machines.pem").write_text(new_ca().pem)
    Path("password").write_text("a long password\n")
    trust = {"Effect": "Allow", "Principal": {"AWS": "arn:aws:iam::123456789012:root"}, "Action": "sts:AssumeRole"}
    Path("trust.json").write_text(json.dumps({"Version": "2012-10-17", "Statement": [trust]}))
    hsm, number = region.read()["hsm"], next(NUMBERS)
    values = {"officer": officer_of(region), "issuer": issuer.url, "directory": Path.cwd(), "case": number}
    values |= {"address": free_address(), "host": f"127.77.{os.getpid() % 250}.{number % 250 + 1}"}
    values |= {"store": hsm["custom_key_store_id"], "cluster": hsm["cluster_id"]}
    values["peer"] = region.nodes("eu-west-1")[0].native
    if "limit" in text:
        cli.run("iam managed-policy create limit --allow kms:Encrypt --on *")
    if "hsm user" in text:
        cli.ok(f"hsm enable-applications {values['officer']}")
    if "{fingerprint}" in text:
        offer = cli.json("region link offer us-east-1 --region eu-west-1")
        Path("offer").write_text(offer["Offer"])
        values["fingerprint"] = offer["Fingerprint"]
    if "seal change" in text:
        Hosts(Path()).configure("n", az="a")
        cli.ok("region init --config n/node.toml --endpoints n.json")
        os.mkfifo("pipe", 0o600)
    return values


@pytest.mark.parametrize("one", CASES, ids=lambda one: command_of(one.line))
def test_a_repetition_with_fewer_options_keeps_what_is_stored(one, cli, region, issuer, monkeypatch):
    values = placeholders(cli, region, issuer, repr(one))
    passphrases = (f"passphrase number {number}".encode() for number in (1, 1, 2))
    for module in ("cli.region.seal_command", "node.common.seals.source"):
        monkeypatch.setattr(f"keycluster.{module}.ask_passphrase", lambda *_, **__: next(passphrases))

    def filled(*parts):
        return " ".join(parts).format(n=next(NUMBERS), **values)

    def stored():
        if "{replica}" in one.shows:
            values["replica"] = cli.json("key describe alias/shared")["KeyMetadata"]["KeyId"]
        texts = [cli.ok(filled(one.shows))] if " " in one.shows else map(Path.read_text, Path().glob(one.shows))
        return {found for text in texts for found in re.findall(one.stored, text)}

    for line in one.before:
        cli.ok(filled(line))
    cli.ok(filled(one.line, *one.options))
    assert (before := stored())
    for omitted in dict.fromkeys([*((each,) for each in one.options), one.options]):
        with suppress(SystemExit):  # argparse's refusal.
            cli.run(filled(one.line, *(each for each in one.options if each not in omitted)))
        assert stored() == before, f"without {omitted}"


def test_a_setting_can_still_be_loosened_on_purpose(cli, region, issuer):
    values = placeholders(cli, region, issuer, "")
    for strict, loose, shown in (
        (
            "hsm kmip-cert issue db --out a --operations get {officer}",
            "hsm kmip-cert issue db --out b --operations all {officer} --json",
            '"Operations": null',
        ),
        (
            "region address set https://a.example.net --ca-file issuer.pem",
            "region address set https://a.example.net --no-ca-file",
            "the region's CA",
        ),
        (
            "account organisation add o-a1b2c3d4e5 123456789012 --path r-ab12",
            "account organisation add o-a1b2c3d4e5 123456789012 --path / --json",
            '"Path": ""',
        ),
    ):
        cli.ok(strict.format(**values))
        assert shown in cli.ok(loose.format(**values))
    assert "permit different operations" in cli.fails(f"hsm kmip-cert issue db --out c {values['officer']}")
    cli.ok(f"iam issuer register {issuer.url} --issuer-ca issuer.pem")
    assert "give --jwks, --issuer-ca or --system-cas" in cli.fails(f"iam issuer register {issuer.url}")
    cli.ok(f"iam issuer register {issuer.url}/static --jwks keys.json")
    assert "has fixed keys" in cli.fails(f"iam issuer register {issuer.url}/static")
    assert "can't fetch" in cli.fails(f"iam issuer register {issuer.url} --system-cas")


def test_material_that_is_gone_or_new_needs_a_choice_of_expiry(cli):
    key = cli.ok("key create --origin external")
    bring = f"key import {key} --wrapping-key-spec RSA_2048"
    cli.ok(f"{bring} first.bin --expires 90d")
    assert "--expires never" in cli.fails(f"{bring} second.bin --new")
    cli.ok(f"key delete-material {key}")
    assert "--expires never" in cli.fails(f"{bring} first.bin")


def test_a_revoked_certificates_limit_outlasts_it(cli, region):
    officer = officer_of(region)
    serial = cli.json(f"hsm kmip-cert issue stolen --out a --operations get {officer}")["Serial"]
    cli.ok(f"hsm kmip-cert revoke {serial} {officer}")
    assert cli.json(f"hsm kmip-cert issue stolen --out b {officer}")["Operations"] == ["get"]


def test_a_regions_quorum_keeps_its_validity(tmp_path, request):
    hosts = Hosts(tmp_path)
    request.addfinalizer(hosts.end)
    hosts.configure("n", az="a")
    hosts.init("n")
    hosts.run("region", "quorum", "recover", *hosts.config("n"), *officer_options(tmp_path), "--valid-for=300")
    hosts.run("region", "quorum", "recover", *hosts.config("n"), *officer_options(tmp_path, "abd"))
    hosts.start("n")
    hosts.until_serves("n", "voter")
    words = "region", "quorum", "set", *officer_options(tmp_path, "ab"), "--endpoints", hosts.endpoints, "--json"
    assert json.loads(run_approved(tmp_path, *words)[0])["ValidForSeconds"] == 300


def test_an_hsm_cluster_keeps_its_settings(tmp_path, capfd, monkeypatch):
    """The retention also outlasts `off` and a restore. These commands would disturb the other tests' cluster."""
    with dev_region(tmp_path / "region", "--nodes", "1", "--hsm", "2") as region:
        cli, officer = CommandLine(region, tmp_path, capfd, monkeypatch), officer_of(region)
        cli.ok(f"hsm backup new-key --replace --shares 4/6 --shares-to first {officer}")
        cli.ok(f"hsm backup enable {tmp_path}/backups --keep-days 365 {officer}")
        cli.ok(f"hsm backup off {officer}")
        assert "for 365 days" in cli.ok(f"hsm backup enable {tmp_path}/backups {officer}")

        rotate = f"hsm rotate --backup rotated.backup --shares-to second {officer}"
        cli.ok(f"{rotate} {re.search(r'--confirm \w+', cli.fails(rotate))[0]}")
        assert "4 of 6 shares" in cli.ok(f"hsm backup status {officer}")

        for number, validity in enumerate((["--valid-for=300"], [])):
            (directory := tmp_path / str(number)).mkdir()
            words = "hsm", "quorum", "set", *officer_options(directory), *validity, *officer.split()
            run_approved(directory, *words)
            assert cli.json(f"hsm quorum show {officer}")["ValidForSeconds"] == 300

        member = f"hsm join {MEMBER.format(address=free_address())} {officer}"
        cli.run(f"{member} --kmip-address 127.0.0.1:5696")  # It writes the configuration, and then lacks approval.
        assert "exists, with other settings" in cli.fails(member)

    assert "no member responds" in cli.fails(f"hsm kmip-cert issue db --out db {officer}")
    shares = " ".join(f"--shares-file second/share-{number}.txt" for number in range(1, 5))
    member = MEMBER.format(address=free_address()).replace("hsm.toml", "restored.toml")
    cli.ok(f"hsm restore rotated.backup {member} {shares} --without-quorum {officer}")
    with start_node(tmp_path / "restored.toml", is_hsm=True, log=tmp_path / "restored.log") as node:
        node.wait_until(lambda: " serves " in cli.run(f"hsm status {officer}")[1])
        assert "for 365 days" in cli.ok(f"hsm backup enable {tmp_path}/backups {officer}")
