"""AWS's tools work with multi-Region keys in two linked regions, and rotate imported material."""

import os
import socket

import pytest

from tests.support.integrations.recipes import REGION, workstation
from tests.support.integrations.terraform import Workspace
from tests.support.ports import free_port
from tests.support.programs import INSTALLED
from tests.support.waiting import wait_for

pytestmark = pytest.mark.timeout(900)
AWAY = "eu-away-1"
TWO_REGIONS = ("--nodes", "1", "--regions", f"{REGION},{AWAY}")

KEYRINGS = """
import sys
from pathlib import Path

import aws_encryption_sdk, boto3
from aws_cryptographic_material_providers.mpl import AwsCryptographicMaterialProviders, models
from aws_cryptographic_material_providers.mpl.config import MaterialProvidersConfig

arn, kms, sdk = sys.argv[1], boto3.client("kms"), aws_encryption_sdk.EncryptionSDKClient()
providers = AwsCryptographicMaterialProviders(MaterialProvidersConfig())
strict = providers.create_aws_kms_mrk_keyring(models.CreateAwsKmsMrkKeyringInput(kms_key_id=arn, kms_client=kms))
discovery = providers.create_aws_kms_mrk_discovery_keyring(
    models.CreateAwsKmsMrkDiscoveryKeyringInput(kms_client=kms, region=arn.split(":")[3])
)
for keyring in (strict, discovery):
    assert sdk.decrypt(source=Path("ours").read_bytes(), keyring=keyring)[0] == b"plaintext"
Path("theirs").write_bytes(sdk.encrypt(source=b"plaintext", keyring=strict)[0])
"""

ROUTER = """
daemon off; master_process off; pid nginx.pid; error_log stderr;
events {{}}
http {{
  access_log off;
  client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
  map $http_authorization $region {{ ~/{away}/ {away_url}; default {home_url}; }}
  server {{ listen 127.0.0.1:{port}; location / {{ proxy_pass $region; proxy_set_header Host $http_host; }} }}
}}
"""

REPLICAS = """
variable "router" {}
variable "away" {}
variable "existing" {}

provider "aws" {
  alias                   = "away"
  region                  = var.away
  skip_region_validation  = true
  skip_metadata_api_check = true
  endpoints {
    iam = var.router
    kms = var.router
    sts = var.router
  }
}

resource "aws_kms_key" "primary" {
  multi_region        = true
  enable_key_rotation = true
}

resource "aws_kms_replica_key" "replica" {
  provider        = aws.away
  primary_key_arn = aws_kms_key.primary.arn
  description     = "replica"
  tags            = { site = "away" }
}

resource "aws_kms_replica_key" "of_existing" {
  provider        = aws.away
  primary_key_arn = var.existing
}

resource "aws_kms_external_key" "primary" {
  multi_region        = true
  enabled             = true
  key_material_base64 = base64sha256("test material")
}

resource "aws_kms_replica_external_key" "replica" {
  provider            = aws.away
  primary_key_arn     = aws_kms_external_key.primary.arn
  enabled             = true
  key_material_base64 = base64sha256("test material")
}
"""


def test_keyrings_and_our_client_read_each_other_in_the_other_region(tmp_path):
    python = os.environ.get("KEYCLUSTER_MPL_PYTHON", INSTALLED.parent / "mpl/bin/python")
    with workstation(tmp_path, options=TWO_REGIONS) as shell:
        shell.save({"keyrings.py": KEYRINGS, "plain": "plaintext"})
        arn = shell.boto3("kms").create_key(MultiRegion=True)["KeyMetadata"]["Arn"]
        replica = arn.replace(REGION, AWAY)
        shell.run(f"keycluster key replicate {arn} {AWAY}; keycluster data encrypt-file --key {arn} plain ours")
        shell.run(f'eval "$(keycluster env --region {AWAY})"; {python} keyrings.py {replica}')
        shell.run("keycluster data decrypt-file theirs back; cmp plain back")
        assert replica.encode() in (tmp_path / "theirs").read_bytes()


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def key_like_a_managed_one(kms):
    """Its id has an 8 where a UUID has its version. The provider rejects a replica that is reported as AWS managed."""
    while True:
        key = kms.create_key(MultiRegion=True)["KeyMetadata"]
        if key["KeyId"][14] == "8":
            return key["Arn"]


def test_opentofu_applies_and_destroys_replicas(tmp_path):
    with workstation(tmp_path, "tofu", "nginx", options=TWO_REGIONS) as shell:
        port, (home_url, away_url) = free_port(), (shell.region.nodes(name)[0].aws for name in (REGION, AWAY))
        shell.save({"nginx.conf": ROUTER.format(port=port, away=AWAY, away_url=away_url, home_url=home_url)})
        with shell.start('nginx -e stderr -p "$PWD" -c nginx.conf'):
            wait_for(lambda: is_listening(port))
            existing = key_like_a_managed_one(shell.boto3("kms"))
            workspace = Workspace(
                shell,
                "replicas",
                {"main.tf": REPLICAS},
                router=f"http://127.0.0.1:{port}",
                away=AWAY,
                existing=existing,
            )
            assert "Resources: 5 added" in workspace.apply()
            state = workspace.state()
            for kind in ("aws_kms_replica_key", "aws_kms_replica_external_key"):
                key_id = state[f"{kind}.replica"]["key_id"]
                script = (
                    f"echo -n {kind} | keycluster data encrypt --key {key_id} | keycluster data decrypt --region {AWAY}"
                )
                assert shell.run(script).endswith(kind)
            assert "Resources: 5 destroyed" in workspace.destroy()


def test_aws_cli_rotates_imported_material(tmp_path):
    with workstation(tmp_path, "aws") as shell:
        output = shell.run("""
            eval "$(keycluster env)"
            KEY=$(keycluster key create --origin external)
            openssl rand -out first 32; openssl rand -out second 32; openssl rand -out third 32
            keycluster key import $KEY first --expires never
            echo -n secret | keycluster data encrypt --key $KEY > blob
            aws kms get-parameters-for-import --key-id $KEY --wrapping-algorithm RSAES_OAEP_SHA_256 \
                --wrapping-key-spec RSA_2048 --query '[PublicKey,ImportToken]' --output text > parameters
            cut -f1 parameters | base64 -d > public; cut -f2 parameters | base64 -d > token
            openssl pkeyutl -encrypt -pubin -keyform DER -inkey public -in second -out wrapped \
                -pkeyopt rsa_padding_mode:oaep -pkeyopt rsa_oaep_md:sha256
            aws kms import-key-material --key-id $KEY --import-token fileb://token --import-type NEW_KEY_MATERIAL \
                --encrypted-key-material fileb://wrapped --expiration-model KEY_MATERIAL_DOES_NOT_EXPIRE
            aws kms rotate-key-on-demand --key-id $KEY
            keycluster key import $KEY third --expires never || true
            keycluster key import $KEY third --new --description ceremony --expires 30d
            keycluster key rotations $KEY
            aws kms list-key-rotations --key-id $KEY --include-key-material ALL_KEY_MATERIAL \
                --query 'Rotations[].KeyMaterialState' --output text
            keycluster data decrypt --in blob
        """)
        print(output)
        assert "add --new" in output
        assert output.endswith("NON_CURRENT\tCURRENT\tPENDING_ROTATION\nsecret")
