"""Logins with certificates, through AWS's signing helper, the client from PyPI, OpenTofu, and Vault's CA."""

import json
import shlex
import sys

import pytest
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from keycluster.node.common.pkcs11 import softhsm
from keycluster.simulations.benchmarks.vault import vault_cluster
from tests.support.certificate_authority import certificate_trust_policy, new_ca
from tests.support.integrations.recipes import REGION, workstation
from tests.support.integrations.terraform import Workspace
from tests.support.policy_region import allow, policy
from tests.support.programs import prefix_of, program

pytestmark = pytest.mark.timeout(900)
CA = new_ca()
ISSUING = CA.issue("CN=Issuing", is_ca=True)
FILES = "--certificate machine.pem --private-key machine.key --intermediates chain.pem"
BOTO3 = "import boto3; print(boto3.client('kms').generate_random(NumberOfBytes=4)['Plaintext'].hex())"


@pytest.fixture
def shell(tmp_path):
    with workstation(tmp_path, "aws", "tofu", "softhsm2-util") as made:
        yield made


def admit(shell, pem, **tags):
    """Returns the ARNs of a new anchor, role and profile."""
    api, iam = shell.boto3("rolesanywhere"), shell.boto3("iam")
    source = {"sourceType": "CERTIFICATE_BUNDLE", "sourceData": {"x509CertificateData": pem}}
    anchor = api.create_trust_anchor(name="ca", source=source, enabled=True)["trustAnchor"]["trustAnchorArn"]
    role = iam.create_role(RoleName="db", AssumeRolePolicyDocument=certificate_trust_policy(anchor, **tags))["Role"]
    iam.put_role_policy(RoleName="db", PolicyName="p", PolicyDocument=policy(allow("kms:*")))
    profile = api.create_profile(name="db", roleArns=[role["Arn"]], enabled=True)["profile"]["profileArn"]
    return {"trust_anchor_arn": anchor, "profile_arn": profile, "role_arn": role["Arn"]}


def save(shell, machine):
    key = machine.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()
    shell.save({"machine.pem": machine.pem, "machine.key": key, "chain.pem": ISSUING.pem})


def as_machine(shell, arns, options, script, *, status=0):
    """Runs a script whose only credentials come from the helper."""
    endpoint, ca_file = shell.region.nodes(REGION)[0].aws, shell.region.read()["ca_file"]
    named = " ".join(f"--{name.replace('_', '-')} {arn}" for name, arn in arns.items())
    helper = f"{prefix_of('helper')}/aws_signing_helper credential-process --endpoint {endpoint} {named} {options}"
    settings = {"region": REGION, "endpoint_url": endpoint, "ca_bundle": ca_file, "credential_process": helper}
    shell.save({"aws-config": "[default]\n" + "".join(f"{name} = {value}\n" for name, value in settings.items())})
    only_helper = (
        f"unset ${{!AWS_@}}; export AWS_EC2_METADATA_DISABLED=true AWS_CONFIG_FILE=aws-config SSL_CERT_FILE={ca_file}"
    )
    return shell.run(f"{only_helper}\n{script}", status=status)


def check_sdks(shell, arns, options):
    script = f"aws sts get-caller-identity --query Arn --output text; {sys.executable} -c {shlex.quote(BOTO3)}"
    arn, random = as_machine(shell, arns, options, script).split()
    assert (":assumed-role/db/" in arn, len(random)) == (True, 8)


@pytest.mark.parametrize("kind", ["RSA", "P-256"])
def test_aws_signing_helper_serves_the_cli_and_boto3(shell, kind):
    arns = admit(shell, CA.pem, x509Subject_CN="db1")
    machine = ISSUING.issue(key=rsa.generate_private_key(65537, 2048) if kind == "RSA" else None)
    save(shell, machine)
    check_sdks(shell, arns, FILES)
    shell.boto3("rolesanywhere").import_crl(
        name="crl", trustAnchorArn=arns["trust_anchor_arn"], crlData=ISSUING.crl(machine) + ISSUING.pem.encode()
    )
    refusal = as_machine(shell, arns, FILES, "! aws kms list-keys")
    assert "AccessDeniedException: The certificate is revoked" in refusal


def test_aws_signing_helper_signs_with_a_key_in_softhsm2(shell):
    arns = admit(shell, CA.pem)
    save(shell, ISSUING.issue())
    shell.variables |= softhsm.variables(shell.directory / "token")
    shell.run(
        "softhsm2-util --init-token --free --label machine --pin 1234 --so-pin 5678\n"
        "softhsm2-util --import machine.key --token machine --label key --id 01 --pin 1234\n"
        "rm machine.key"
    )
    key = "'pkcs11:token=machine;object=key?pin-value=1234'"
    check_sdks(shell, arns, FILES.replace("machine.key", key) + f" --pkcs11-lib {softhsm.library()}")


def test_the_client_from_pypi_logs_in(shell):
    arns = admit(shell, CA.pem)
    save(shell, ISSUING.issue())
    endpoint = shell.region.nodes(REGION)[0].aws
    options = arns | {"certificate": "machine.pem", "private_key": "machine.key", "certificate_chain": "chain.pem"}
    options |= {
        "region": REGION,
        "endpoint": endpoint.removeprefix("https://"),
        "verify": shell.region.read()["ca_file"],
    }
    code = (
        "from iam_rolesanywhere_session import IAMRolesAnywhereSession as Session\n"
        f"print(Session(**{json.dumps(options)}).get_session().client('sts', endpoint_url='{endpoint}')"
        ".get_caller_identity()['Arn'])"
    )
    assert ":assumed-role/db/" in shell.run(f"{prefix_of('anywhere')}/bin/python -c {shlex.quote(code)}")


def test_certificates_and_a_crl_from_vaults_ca(shell, tmp_path):
    """The second certificate has no subject, and only a SPIFFE URI."""
    spiffe_id = "spiffe://example.org/db"
    with vault_cluster(program("vault"), tmp_path / "vault", nodes=1) as [vault]:
        root = vault.post("pki/root/generate/internal", common_name="Vault Root", ttl="48h")["data"]["certificate"]
        vault.post("pki/roles/any", allow_any_name=True, allowed_uri_sans="*", require_cn=False, key_type="ec")
        by_name, by_uri = (
            vault.post("pki/issue/any", ttl="1h", **names)["data"]
            for names in ({"common_name": "db1.example.org"}, {"uri_sans": spiffe_id})
        )
        vault.post("pki/revoke", serial_number=by_uri["serial_number"])
        crl = vault.get("pki/cert/crl")["data"]["certificate"]
    arns, options = admit(shell, root, x509Issuer_CN="Vault Root"), FILES.partition(" --intermediates")[0]
    for issued in (by_name, by_uri):
        shell.save({"machine.pem": issued["certificate"] + "\n", "machine.key": issued["private_key"] + "\n"})
        if issued is by_uri:
            trusted = certificate_trust_policy(arns["trust_anchor_arn"], x509SAN_URI=spiffe_id)
            shell.boto3("iam").update_assume_role_policy(RoleName="db", PolicyDocument=trusted)
        check_sdks(shell, arns, options)
    shell.boto3("rolesanywhere").import_crl(name="crl", trustAnchorArn=arns["trust_anchor_arn"], crlData=crl.encode())
    assert "is revoked" in as_machine(shell, arns, options, "! aws kms list-keys")


RESOURCES = """
variable "seconds" {}

resource "aws_rolesanywhere_trust_anchor" "ca" {
  name    = "ca-${var.seconds}"
  enabled = true
  source {
    source_type = "CERTIFICATE_BUNDLE"
    source_data { x509_certificate_data = file("ca.pem") }
  }
}

resource "aws_iam_role" "db" {
  name               = "db"
  assume_role_policy = templatefile("trust.json", { anchor = aws_rolesanywhere_trust_anchor.ca.arn })
}

resource "aws_rolesanywhere_profile" "db" {
  name                = "db"
  enabled             = true
  role_arns           = [aws_iam_role.db.arn]
  duration_seconds    = var.seconds
  session_policy      = file("session.json")
  managed_policy_arns = ["arn:aws:iam::aws:policy/AWSKeyManagementServicePowerUser"]
  tags                = { seconds = var.seconds }
}

resource "aws_rolesanywhere_profile" "defaults" {
  name = "defaults"
}
"""


def test_opentofu_applies_changes_and_destroys_an_anchor_and_a_profile(shell):
    files = {
        "ca.pem": CA.pem,
        "trust.json": certificate_trust_policy("${anchor}"),
        "session.json": policy(allow("kms:*")),
    }
    workspace = Workspace(shell, "anywhere", {"main.tf": RESOURCES, **files}, seconds=900)
    workspace.apply()
    workspace.variables["seconds"] = 3_600
    assert "0 added, 2 changed, 0 destroyed" in workspace.apply()
    arns = {
        f"{name}_arn": workspace.state()[address]["arn"]
        for name, address in (
            ("trust_anchor", "aws_rolesanywhere_trust_anchor.ca"),
            ("profile", "aws_rolesanywhere_profile.db"),
            ("role", "aws_iam_role.db"),
        )
    }
    save(shell, ISSUING.issue())
    assert ":assumed-role/db/" in as_machine(shell, arns, FILES, "aws sts get-caller-identity")
    workspace.destroy()
    assert shell.boto3("rolesanywhere").list_trust_anchors()["trustAnchors"] == []
