"""The commands for logins with certificates, and the clients that use their results, against a real region."""

import json
import shlex
from datetime import UTC, datetime, timedelta
from itertools import count
from pathlib import Path

import boto3
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding

from keycluster import SyncKeyClient
from tests.support.certificate_authority import LONG_AGO, new_ca
from tests.support.region.cli_shell import CommandLine
from tests.support.region.dev_region import dev_region
from tests.support.waiting import wait_for

NUMBERS = count()
ALLOW, ANCHOR = "iam role allow-certificates db", "--trust-anchor Example-Root"
WHOAMI = "iam whoami --endpoints machine.json"


@pytest.fixture(scope="module")
def region(tmp_path_factory):
    with dev_region(tmp_path_factory.mktemp("region") / "region", "--nodes", "1") as running:
        yield running


@pytest.fixture
def cli(region, tmp_path, capfd, monkeypatch):
    """A command line in a new account."""
    cli = CommandLine(region, tmp_path, capfd, monkeypatch)
    cli.ok(f"account create team-{next(NUMBERS)} --save team.json")
    monkeypatch.setenv("KEYCLUSTER_ENDPOINTS", str(tmp_path / "team.json"))
    return cli


@pytest.fixture
def root(cli):
    """Its file is as careless as can be: from Windows, and with the private key."""
    authority = new_ca()
    Path("ca.pem").write_text(authority.key_pem + authority.pem, encoding="utf-16", newline="\r\n")
    return authority


def install(holder):
    chain = "".join(one.public_bytes(Encoding.PEM).decode() for one in holder.intermediates)
    Path("tls.pem").write_text(holder.pem + chain)
    Path("tls.key").write_text(holder.key_pem)


def set_up(cli, options):
    """Writes machine.json with the printed command."""
    export = cli.ok(f"{ALLOW} --ca ca.pem {options}").splitlines()[-1].strip().removeprefix("keycluster ")
    cli.ok(export.replace("CERTIFICATE", "tls.pem").replace("KEY", "tls.key"))


def logs_in(cli, holder):
    install(holder)
    status, _, said = cli.run(WHOAMI)
    assert status == 0 or "AccessDenied" in said, said
    return status == 0


def statements(cli):
    return json.loads(cli.json("iam role describe db")["Role"]["AssumeRolePolicyDocument"])["Statement"]


def test_only_the_given_names_are_admitted(cli, root):
    def named(kind, name):
        return root.issue("", x509.SubjectAlternativeName([kind(name)]))

    cli.ok("iam role create db --trusts root")
    set_up(cli, "--subject 'CN = db1, o = Example'")
    for options in (
        "--subject CN=db2,O=Example",
        "--subject subject=CN=db1,O=Other",
        "--subject 'CN=${aws:SourceIdentity},DC=example,DC=org'",
        "--uri 'spiffe://example.org/db?/*'",
        "--dns db.example.org",
    ):
        assert len(cli.json(f"{ALLOW} {ANCHOR} {options}")["Changes"]) == 1
        assert cli.json(f"{ALLOW} --ca ca.pem {options}")["Changes"] == []
    assert (len(statements(cli)), statements(cli)[0]["Action"]) == (6, "sts:AssumeRole")
    admitted = ["CN=db1,O=Example", "CN=db2,OU=Unit,O=Example", "CN=${aws:SourceIdentity},DC=example,DC=org"]
    assert all(logs_in(cli, root.issue(subject)) for subject in admitted)
    assert not any(logs_in(cli, root.issue(subject)) for subject in ("CN=db2,O=Other", "CN=db3,O=Example", "CN=db1"))
    assert logs_in(cli, named(x509.DNSName, "db.example.org"))
    assert logs_in(cli, named(x509.UniformResourceIdentifier, "spiffe://example.org/db?/a"))
    assert not logs_in(cli, named(x509.UniformResourceIdentifier, "spiffe://example.org/db1/a"))
    cli.ok(f"{ALLOW} {ANCHOR} --any-certificate")
    assert logs_in(cli, root.issue("CN=anybody"))


def test_a_mistake_changes_nothing(cli, root):
    Path("leaf.pem").write_text(root.issue().pem)
    Path("text").write_text("text")
    for options, message in (
        ("--ca ca.pem --subject 'CN=*'", "--any-certificate"),
        ("--ca ca.pem --uri ''", "--any-certificate"),
        ("--ca ca.pem --subject ''", "is not a subject"),
        ("--ca ca.pem --subject /O=Example/CN=db1", "is not a subject"),
        ("--ca ca.pem --subject COLOUR=red", "is not a subject"),
        ("--subject CN=db1", "give --ca"),
        ("--trust-anchor none --subject CN=db1", "no trust anchor none"),
        ("--ca text --subject CN=db1", "no readable certificate"),
        ("--ca none --subject CN=db1", "No such file"),
        ("--ca leaf.pem --subject CN=db1", "isn't that of a CA"),
    ):
        assert message in cli.fails(f"{ALLOW} {options}")
    assert (cli.json("iam trust-anchor list"), cli.json("iam role list")) == ({"TrustAnchors": []}, {"Roles": []})


def test_a_repetition_evades_no_revocation(cli, root):
    line = f"{ALLOW} --ca ca.pem --subject CN=db1"
    cli.ok(line)
    for group, name in (("trust-anchor", "Example-Root"), ("certificate-profile", "db")):
        cli.ok(f"iam {group} disable {name}")
        assert "disabled" in cli.ok(f"iam {group} describe {name}")
        cli.ok(cli.fails(line).partition("hint: keycluster ")[2])
    Path("next.pem").write_text((successor := new_ca("CN=Next")).pem)
    Path("both.pem").write_text(root.pem + successor.pem)
    assert "lacks a CA" in cli.fails(f"{ALLOW} --ca next.pem {ANCHOR} --subject CN=db1")
    assert "lacks the CA CN=Example Root" in cli.ok("iam trust-anchor update Example-Root --ca next.pem --dry-run")
    for file in ("both.pem", "next.pem"):
        cli.ok(f"iam trust-anchor update Example-Root --ca {file}")
        assert "--trust-anchor NAME" in cli.fails(line)
    assert len(cli.json("iam trust-anchor list")["TrustAnchors"]) == 1


def test_names_needn_t_be_unique_and_stay_text(cli):
    hostile = new_ca("CN=\x1b[2J$(touch ran)")
    with SyncKeyClient.from_endpoints("team.json") as client:
        made = [client.rolesanywhere.create_trust_anchor(name="twin", source=hostile.source) for _ in range(2)]
    first, second = (one.trust_anchor for one in made)
    assert second.trust_anchor_id in cli.fails("iam trust-anchor delete twin")
    assert "\x1b" not in cli.ok("iam trust-anchor list") + cli.ok(f"iam trust-anchor describe {first.trust_anchor_id}")
    cli.ok(f"iam trust-anchor delete {first.trust_anchor_arn}")
    cli.ok("iam trust-anchor delete twin")
    assert "no trust anchor twin" in cli.fails("iam trust-anchor describe twin")


def test_a_job_keeps_one_crl_for_each_issuer(cli, root):
    def imported(data, options=""):
        Path("ca.crl").write_bytes(data)
        return cli.json(f"iam crl import ca.crl {ANCHOR} {options}")["Outcome"]

    def refusal(data):
        Path("ca.crl").write_bytes(data)
        return cli.fails(f"iam crl import ca.crl {ANCHOR}")

    issuing = root.issue("CN=Issuing", is_ca=True)
    machine, later = issuing.issue(), issuing.crl(issued=LONG_AGO + timedelta(days=1))
    Path("issuing.der").write_bytes(issuing.certificate.public_bytes(Encoding.DER))
    set_up(cli, "--subject CN=db1")
    assert "--intermediates" in refusal(issuing.crl(machine))
    assert imported(issuing.crl(machine), "--intermediates issuing.der") == "imported"
    assert not logs_in(cli, machine)
    assert [imported(later + issuing.pem.encode()) for _ in range(2)] == ["updated", "unchanged"]
    assert logs_in(cli, machine)
    assert "older" in refusal(issuing.crl(machine) + issuing.pem.encode())
    assert "several CRLs" in refusal(root.crl() + later)
    assert "no readable CRL" in refusal(b"<html>Not found</html>")
    assert imported(x509.load_pem_x509_crl(root.crl(issuing)).public_bytes(Encoding.DER)) == "imported"
    cli.ok("iam crl disable Example-Root")
    assert "revokes nothing" in refusal(root.crl(issuing))
    cli.ok("iam crl enable Example-Root")
    point = x509.IssuingDistributionPoint([x509.DNSName("part2")], None, False, False, None, False, False)
    part = x509.CertificateRevocationListBuilder(root.certificate.subject, LONG_AGO, LONG_AGO).add_extension(
        point, True
    )
    assert imported(part.sign(root.key, SHA256()).public_bytes(Encoding.PEM)) == "imported"
    assert not logs_in(cli, machine)


def test_a_job_keeps_one_crl_for_each_key_of_a_ca(cli, root):
    """OpenSSL's CRLs don't name their key by default."""
    successor = new_ca()
    set_up(cli, "--subject CN=db1")
    Path("both.pem").write_text(root.pem + successor.pem)
    cli.ok("iam trust-anchor update Example-Root --ca both.pem")
    machines = [root.issue(), successor.issue()]
    for outcome, revoked in (("imported", []), ("updated", machines)):
        for authority in (root, successor):
            Path("ca.crl").write_bytes(authority.crl(*revoked))
            assert cli.json(f"iam crl import ca.crl {ANCHOR}")["Outcome"] == outcome
    assert not any(logs_in(cli, one) for one in machines)


def test_a_running_client_uses_its_renewed_certificate(cli, root):
    old, new = root.issue(), root.issue()
    set_up(cli, "--subject CN=db1")
    install(old)
    with SyncKeyClient.from_endpoints("machine.json") as client:
        install(new)
        Path("ca.crl").write_bytes(root.crl(old))
        cli.ok(f"iam crl import ca.crl {ANCHOR}")
        assert int(client.sts.get_caller_identity().arn.rpartition("/")[2], 16) == new.certificate.serial_number


def test_an_export_keeps_its_certificate_and_has_no_other_credentials(cli, root):
    set_up(cli, "--subject CN=db1")
    before = json.loads(Path("machine.json").read_text())
    for options in ("", f"{ANCHOR} --certificate-profile db"):
        cli.ok(f"endpoints export machine.json {options}")
        assert json.loads(Path("machine.json").read_text()) == before
    for options in ("--botocore", "--oidc-issuer https://idp.example.net --oidc-client-id a"):
        assert "either a certificate" in cli.fails(f"endpoints export machine.json {options}")
    assert "--assume-role, --trust-anchor" in cli.fails("endpoints export other.json --certificate tls.pem")


def test_a_profile_from_env_serves_boto3(cli, root, monkeypatch):
    set_up(cli, "--subject CN=db1")
    install(root.issue())
    Path("config").write_text(profile := cli.ok("env --endpoints machine.json --profile db"))
    assert "secret" not in profile
    monkeypatch.setenv("AWS_CONFIG_FILE", str(Path("config").absolute()))
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    [url] = (line.split()[-1] for line in profile.splitlines() if line.startswith("endpoint_url"))
    caller = boto3.Session(profile_name="db").client("sts", endpoint_url=url).get_caller_identity()
    assert ":assumed-role/db/" in caller["Arn"]
    assert "AWS_SESSION_TOKEN" in cli.json("env --endpoints machine.json")
    assert shlex.split(cli.json(f"{ALLOW} {ANCHOR} --subject CN=db1")["CredentialProcess"])[-1] == url


def test_doctor_names_an_anchor_until_its_ca_is_renewed(cli, region):
    def warning():
        checks = json.loads(cli.run(f"doctor --json --endpoints {region.endpoints_file}")[1])["checks"]
        return next(json.dumps(one) for one in checks if one["name"] == "access")

    expiring = new_ca(end=datetime.now(UTC) + timedelta(days=20))
    Path("ca.pem").write_text(expiring.pem)
    arn = cli.json(f"{ALLOW} --ca ca.pem --subject CN=db1")["TrustAnchorArn"]
    wait_for(lambda: f"{arn} expires on" in warning())
    Path("ca.pem").write_text(expiring.pem + new_ca(key=expiring.key).pem)
    cli.ok(f"iam trust-anchor update {arn} --ca ca.pem")
    wait_for(lambda: arn not in warning())
