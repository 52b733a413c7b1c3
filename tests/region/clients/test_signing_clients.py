"""Unmodified third-party programs sign with a region's keys and import their own, over TLS."""

import hmac
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.policy_region import allow
from tests.support.region.callers import Callers, Credentials
from tests.support.region.dev_region import dev_region
from tests.support.region.installed import GO, INSTALL_S_MAX, NPM, installed

RUN_S_MAX = 60
RELEASE = b"release 1.0\n"
OPENSSL_VERIFIES = "openssl pkeyutl -verify -pubin -inkey public.pem -rawin -in release -sigfile signature"

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.timeout(INSTALL_S_MAX + 4 * RUN_S_MAX),
]


@pytest.fixture(scope="module")
def callers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callers]:
    with dev_region(tmp_path_factory.mktemp("region") / "region", "--nodes", "1", "--tls") as running:
        yield Callers(running)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "release").write_bytes(RELEASE)
    return tmp_path


def role_for(callers: Callers, name: str, operations: str, **elements: Any) -> Credentials:
    return callers.role(name, allow([f"kms:{operation}" for operation in operations.split()], **elements))


def run(script: str, who: Credentials, folder: Path, **variables: str) -> str:
    """Runs a script and returns its output. `timeout` also kills its children."""
    assert who.endpoint.startswith("https://")
    path = os.pathsep.join((str(Path(sys.executable).parent), os.environ["PATH"]))
    # AWS's SDK for JavaScript doesn't read AWS_CA_BUNDLE.
    variables = who.variables | {"PATH": path, "NODE_EXTRA_CA_CERTS": who.ca_file} | variables
    words = ["timeout", str(RUN_S_MAX), "sh", "-ec", script]
    done = subprocess.run(words, cwd=folder, env=variables, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def releaser(callers: Callers) -> Credentials:
    return role_for(callers, "releaser", "CreateKey CreateAlias DescribeKey GetPublicKey Sign Verify")


@pytest.mark.parametrize(
    ("spec", "digest"),
    [("", "sha256"), ("ECC_NIST_P384", "sha384"), ("ECC_NIST_P521", "sha512"), ("RSA_2048", "sha256")],
)
def test_cosigns_library_makes_a_key_signs_and_verifies(
    releaser: Credentials, folder: Path, spec: str, digest: str
) -> None:
    """The key's URI alone locates the region. OpenSSL accepts the signature too."""
    program = installed("cosign", GO) / "program"
    uri = f"awskms://{releaser.endpoint.removeprefix('https://')}/alias/cosign-{spec or 'default'}"
    verdicts = json.loads(run(f"unset AWS_ENDPOINT_URL; '{program}' {uri} {spec}", releaser, folder))
    assert verdicts["here"] == verdicts["at KMS"] == "valid"
    assert verdicts["altered here"] != "valid"
    assert "KMSInvalidSignatureException" in verdicts["altered at KMS"]
    run(f"{OPENSSL_VERIFIES} -digest {digest}", releaser, folder)


def test_cosigns_library_finds_its_key_again_by_a_uri_without_a_host(releaser: Credentials, folder: Path) -> None:
    """AWS_ENDPOINT_URL then locates the region."""
    command = f"'{installed('cosign', GO) / 'program'}' awskms:///alias/again > verdicts; cat public.pem"
    assert run(command, releaser, folder) == run(command, releaser, folder)


@pytest.mark.parametrize(
    ("spec", "option"),
    [("RSA_2048", "-digest sha256"), ("ECC_NIST_P256", "-digest sha256"), ("ECC_NIST_EDWARDS25519", "")],
)
def test_the_javascript_sdk_signs(releaser: Credentials, folder: Path, spec: str, option: str) -> None:
    answer = json.loads(run(f"node '{installed('signers', NPM) / 'sdk.js'}' {spec}", releaser, folder))
    assert answer == {"valid": True, "refusal": "KMSInvalidSignatureException"}
    run(f"{OPENSSL_VERIFIES} {option}", releaser, folder)


def test_ethers_recovers_the_keys_address_from_what_its_signer_signed(callers: Callers, folder: Path) -> None:
    """Signs many of each kind, so that the signer meets high and low values of s, and both parities."""
    program, each = installed("signers", NPM) / "ethereum.js", 20
    key = callers.root.boto3().create_key(KeySpec="ECC_SECG_P256K1", KeyUsage="SIGN_VERIFY")["KeyMetadata"]["Arn"]
    wallet = role_for(callers, "wallet", "GetPublicKey Sign", Resource=key)
    answer = json.loads(run(f"node '{program}' {each}", wallet, folder, KEY=key))
    assert answer["senders"] == answer["authors"] == [answer["address"]] * each


# The four steps of "Importing key material for AWS KMS keys" in AWS's Developer Guide, with `od` in place of `xxd`.
BEFORE_WRAPPING = """
aws kms create-key --origin EXTERNAL --key-spec $SPEC --key-usage $USAGE --query KeyMetadata.KeyId --output text > id
aws kms get-parameters-for-import --key-id $(cat id) --wrapping-algorithm $WRAPPING --wrapping-key-spec RSA_3072 \
    --query '[PublicKey, ImportToken]' --output text > parameters
cut -f 1 parameters | openssl enc -d -base64 -A -out wrapping-key
cut -f 2 parameters | openssl enc -d -base64 -A -out token
oaep() {
    openssl pkeyutl -encrypt -in $1 -out $2 -inkey wrapping-key -keyform DER -pubin \
        -pkeyopt rsa_padding_mode:oaep -pkeyopt rsa_oaep_md:$DIGEST -pkeyopt rsa_mgf1_md:$DIGEST
}
"""
WRAP_BY_RSA = "oaep material wrapped"
WRAP_BY_RSA_AND_AES = """
openssl rand -out aes-key 32
openssl enc -id-aes256-wrap-pad -K "$(od -An -v -tx1 aes-key | tr -d ' \\n')" -iv A65959A6 -in material -out second
oaep aes-key first
cat first second > wrapped
"""
AFTER_WRAPPING = """
aws kms import-key-material --key-id $(cat id) --encrypted-key-material fileb://wrapped --import-token fileb://token \
    --expiration-model KEY_MATERIAL_DOES_NOT_EXPIRE
"""
RANDOM = "openssl rand -out material 32"
PRIVATE = "openssl genpkey {} | openssl pkcs8 -topk8 -outform der -nocrypt > material"
IMPORTS = {
    "SYMMETRIC_DEFAULT": ("ENCRYPT_DECRYPT", "RSAES_OAEP_SHA_256", RANDOM),
    "HMAC_256": ("GENERATE_VERIFY_MAC", "RSAES_OAEP_SHA_1", RANDOM),
    "RSA_2048": (
        "SIGN_VERIFY",
        "RSA_AES_KEY_WRAP_SHA_256",
        PRIVATE.format("-algorithm rsa -pkeyopt rsa_keygen_bits:2048"),
    ),
    "ECC_SECG_P256K1": (
        "SIGN_VERIFY",
        "RSA_AES_KEY_WRAP_SHA_1",
        PRIVATE.format("-algorithm ec -pkeyopt ec_paramgen_curve:secp256k1"),
    ),
}
"""Maps each key spec to its usage, wrapping algorithm, and a command that generates material. Each wrapping algorithm
appears once."""


@pytest.mark.parametrize("spec", IMPORTS)
def test_the_aws_cli_imports_what_openssl_wrapped(callers: Callers, folder: Path, spec: str) -> None:
    usage, wrapping, make = IMPORTS[spec]
    importer = role_for(callers, f"importer-{spec}", "CreateKey GetParametersForImport ImportKeyMaterial")
    wrap = WRAP_BY_RSA if wrapping.startswith("RSAES") else WRAP_BY_RSA_AND_AES
    script, digest = "\n".join((make, BEFORE_WRAPPING, wrap, AFTER_WRAPPING)), "sha" + wrapping.rpartition("_")[2]
    run(script, importer, folder, SPEC=spec, USAGE=usage, WRAPPING=wrapping, DIGEST=digest)
    kms, key = callers.root.boto3(), (folder / "id").read_text().strip()
    described = kms.describe_key(KeyId=key)["KeyMetadata"]
    assert (described["KeyState"], described["Origin"]) == ("Enabled", "EXTERNAL")
    if usage == "SIGN_VERIFY":
        signed = kms.sign(KeyId=key, Message=RELEASE, SigningAlgorithm=described["SigningAlgorithms"][0])
        (folder / "signature").write_bytes(signed["Signature"])
        own_public_key = "openssl pkey -inform der -in material -pubout -out public.pem"
        run(f"{own_public_key}; {OPENSSL_VERIFIES} -digest sha256", importer, folder)
    elif usage == "GENERATE_VERIFY_MAC":
        mac = kms.generate_mac(KeyId=key, Message=RELEASE, MacAlgorithm="HMAC_SHA_256")["Mac"]
        assert mac == hmac.digest((folder / "material").read_bytes(), RELEASE, "sha256")
    else:
        blob = kms.encrypt(KeyId=key, Plaintext=RELEASE)["CiphertextBlob"]
        assert kms.decrypt(CiphertextBlob=blob)["Plaintext"] == RELEASE
