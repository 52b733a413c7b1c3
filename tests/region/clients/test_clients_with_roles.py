"""Unmodified third-party programs, each with least-privilege roles, over HTTP and over TLS.

One role may encrypt with a key, and the other may decrypt. Each program gets its credentials and its CA from
environment variables alone. Missing programs are installed on first use and cached in `.sdks/`. If that fails, the test
is skipped.
"""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.support.policy_region import allow
from tests.support.region.callers import ACCOUNT, Callers, Credentials, surroundings
from tests.support.region.dev_region import DevRegion, dev_region

pytestmark = pytest.mark.nightly

SOURCES = Path(__file__).parent / "sdks"
INSTALLED = Path(__file__).parents[3] / ".sdks"
INSTALL_S_MAX, RUN_S_MAX = 900, 60
PLAIN = '{"password": "räksmörgås"}\n'


@dataclass(frozen=True, slots=True)
class Program:
    """A program's KMS operations for encrypting and decrypting, and its commands for each."""

    seals_by: tuple[str, ...]
    opens_by: tuple[str, ...]
    command: str = ""
    """A command that takes `seal` or `open` as its argument. If empty, the next two fields are used."""
    seal: str = ""
    open: str = ""
    install: str = ""
    """Runs in `.sdks/`, unless the file `makes` already exists."""
    makes: str = ""


def python(name: str, interpreter: str | Path = sys.executable) -> str:
    return f"PYTHONPATH= '{interpreter}' '{SOURCES / 'python' / name}'"


PROGRAMS = {
    "boto3": Program(("Encrypt",), ("Decrypt",), python("boto3_seal.py")),
    "AWS CLI": Program(
        ("Encrypt",),
        ("Decrypt",),
        seal="aws kms encrypt --key-id $KEY --plaintext fileb://plain --query CiphertextBlob --output text > text"
        " && base64 -d text > sealed",
        open="aws kms decrypt --ciphertext-blob fileb://sealed --query Plaintext --output text > text"
        " && base64 -d text > opened",
    ),
    "AWS Encryption SDK": Program(("GenerateDataKey",), ("Decrypt",), python("encryption_sdk_seal.py")),
    "SOPS": Program(
        ("Encrypt",),
        ("Decrypt",),
        seal="sops encrypt --kms $KEY --input-type json --output-type json plain > sealed",
        open="sops decrypt --input-type json --output-type json sealed > opened",
        install="GOBIN=$PWD/bin go install github.com/getsops/sops/v3/cmd/sops@v3.13.3",
        makes="bin/sops",
    ),
    "Vault's awskms seal": Program(
        ("DescribeKey", "Encrypt"),
        ("DescribeKey", "Decrypt"),
        str(INSTALLED / "vault" / "seal"),
        install=f"mkdir -p vault && cp '{SOURCES}'/vault/* vault && cd vault && go build -o seal .",
    ),
    "Tink": Program(
        ("Encrypt",),
        ("Decrypt",),
        python("tink_seal.py", INSTALLED / "tink/bin/python"),
        # Tink has no wheel for Python 3.15.
        install="rm -rf tink && micromamba create --yes --prefix $PWD/tink --override-channels --channel conda-forge"
        " python=3.14 pip && tink/bin/pip install --quiet 'tink[awskms]==1.16.1'",
        makes="tink/lib/python3.14/site-packages/tink",
    ),
}


@pytest.fixture(scope="module", params=["--no-tls", "--tls"])
def region(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[DevRegion]:
    with dev_region(tmp_path_factory.mktemp("region") / "region", "--nodes", "1", request.param) as running:
        yield running


@pytest.fixture(scope="module")
def callers(region: DevRegion) -> Callers:
    return Callers(region)


@pytest.fixture(scope="module")
def key(callers: Callers) -> str:
    """Creates a key and returns its ARN."""
    arn: str = callers.root.boto3().create_key()["KeyMetadata"]["Arn"]
    return arn


def installed(program: Program) -> None:
    """Installs the program, or skips the test if it is unavailable."""
    if not program.install or (program.makes and (INSTALLED / program.makes).exists()):
        return
    INSTALLED.mkdir(exist_ok=True)
    done = shell(program.install, dict(os.environ), INSTALLED, seconds=INSTALL_S_MAX)
    if done.returncode != 0:
        pytest.skip(f"can't be installed: {done.stderr[-200:]}")


def run(command: str, variables: dict[str, str], folder: Path) -> subprocess.CompletedProcess[str]:
    path = os.pathsep.join((str(Path(sys.executable).parent), str(INSTALLED / "bin"), os.environ["PATH"]))
    return shell(command, {**variables, "PATH": path}, folder, seconds=RUN_S_MAX)


def shell(command: str, variables: dict[str, str], folder: Path, *, seconds: int) -> subprocess.CompletedProcess[str]:
    """Runs a command under `timeout`, which also kills its children."""
    words = ["timeout", str(seconds), "sh", "-c", command]
    return subprocess.run(words, cwd=folder, env=variables, capture_output=True, text=True, check=False)


def role_for(callers: Callers, name: str, operations: tuple[str, ...], key: str) -> Credentials:
    return callers.role(name, allow([f"kms:{operation}" for operation in operations], Resource=key))


@pytest.mark.timeout(INSTALL_S_MAX + 8 * RUN_S_MAX)
@pytest.mark.parametrize("name", PROGRAMS)
def test_program_works_with_small_rights_and_no_others(callers: Callers, key: str, name: str, tmp_path: Path) -> None:
    """The role that may encrypt can't decrypt, and vice versa."""
    program = PROGRAMS[name]
    installed(program)
    word = "".join(filter(str.isalnum, name))
    sealer = role_for(callers, f"{word}-sealer", program.seals_by, key)
    opener = role_for(callers, f"{word}-opener", program.opens_by, key)
    (tmp_path / "plain").write_text(PLAIN)

    def does(what: str, credentials: Credentials) -> str:
        """Runs the program and returns its error output."""
        command = f"{program.command} {what}" if program.command else getattr(program, what)
        done = run(command, credentials.variables | {"KEY": key}, tmp_path)
        assert done.returncode == 0 or "AccessDeniedException" in done.stderr, done.stderr
        return done.stderr if done.returncode else ""

    assert f"not authorized to perform: kms:{program.seals_by[-1]}" in does("seal", opener)
    assert does("seal", sealer) == ""
    assert does("open", sealer)
    assert does("open", opener) == ""
    assert json.loads((tmp_path / "opened").read_text()) == json.loads(PLAIN)


def test_the_aws_cli_manages_users_within_its_rights(callers: Callers, tmp_path: Path) -> None:
    """It can show its own identity, and create users for its team."""
    clerk = callers.role(
        "clerk",
        allow(["iam:CreateUser", "iam:GetUser"], Resource=f"arn:aws:iam::{ACCOUNT}:user/team/*"),
        allow("iam:ListUsers"),
    )

    def aws(words: str) -> Any:
        done = run(f"aws {words} --output json", clerk.variables, tmp_path)
        return json.loads(done.stdout) if done.returncode == 0 else done.stderr

    assert aws("sts get-caller-identity")["Arn"] == f"arn:aws:sts::{ACCOUNT}:assumed-role/clerk/test"
    assert aws("iam create-user --path /team/ --user-name ann")["User"]["Arn"].endswith(":user/team/ann")
    assert "ann" in [user["UserName"] for user in aws("iam list-users")["Users"]]
    assert aws("iam get-user --user-name ann")["User"]["Path"] == "/team/"
    assert "not authorized to perform: iam:CreateUser" in aws("iam create-user --user-name bob")
    assert "not authorized to perform: iam:DeleteUser" in aws("iam delete-user --user-name ann")


@pytest.mark.parametrize("name", ["boto3", "AWS CLI", "SOPS"])
def test_a_pod_needs_environment_variables_alone(callers: Callers, key: str, name: str, tmp_path: Path) -> None:
    """With the variables that Kubernetes sets, the SDK assumes the role by itself, using the mounted token."""
    program = PROGRAMS[name]
    installed(program)
    role = callers.web_role(f"pod-{len(name)}", allow("kms:Encrypt", Resource=key))
    token = tmp_path / "token"
    token.write_text(callers.identity_token())
    (tmp_path / "plain").write_text(PLAIN)
    variables = {
        **surroundings(callers.endpoint, callers.ca_file),
        "AWS_ENDPOINT_URL_STS": callers.endpoint,  # Without it, Go's SDK sends its STS requests to Amazon.
        "AWS_ROLE_ARN": role,
        "AWS_WEB_IDENTITY_TOKEN_FILE": str(token),
        "KEY": key,
    }
    commands = [program.seal or f"{program.command} seal", program.open or f"{program.command} open"]
    sealed, opened = (run(command, variables, tmp_path) for command in commands)
    assert sealed.returncode == 0, sealed.stderr
    assert "AccessDeniedException" in opened.stderr
