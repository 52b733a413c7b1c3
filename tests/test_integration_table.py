"""The tables of integrations agree with the pinned versions, and the README claims no more than the tables."""

import json
import re

from tests.support.paths import TESTS
from tests.support.programs import makefile_versions

ROOT = TESTS.parent
SDKS = TESTS / "region/clients/sdks"
FROM_DEBIAN = {"Java", "nginx", "OpenSSH", "OpenSSL", "pkcs11-tool", "systemd-cryptenroll"}


def statuses() -> dict[str, str]:
    """Returns each system's version as `run: VERSION`, or else the heading of its table."""
    found = {}
    for section in (ROOT / "docs/integrations/README.md").read_text().split("\n## ")[1:]:
        heading, table = section.partition("\n")[0], section.split("| system |")[1].split("\n\n")[0]
        for line in table.splitlines()[2:]:
            _, system, _, version, *_ = (cell.strip() for cell in line.split("|"))
            assert system not in found
            found[system] = f"run: {version}" if heading == "Run by tests" else heading
    return found


def pinned_versions() -> dict[str, str]:
    def pins(path, pattern):
        return dict(re.findall(pattern, path.read_text(), re.MULTILINE))

    make = makefile_versions() | pins(ROOT / "tests/programs.mk", r"([\w-]+)==(\d[\d.]+)")
    conda = pins(TESTS / "integrations/programs.txt", r"^([\w-]+)=(\S+)$")
    pypi = pins(ROOT / "requirements.lock", r"^([\w-]+)==(\S+)")
    npm = {}
    for directory in ("signers", "javascript"):
        npm |= json.loads((SDKS / directory / "package.json").read_text())["dependencies"]
    return {
        "Ansible": make["ansible"],
        "AWS CLI": conda["awscli"],
        "AWS Encryption SDK": pypi["aws-encryption-sdk"],
        "AWS Roles Anywhere helper": make["helper"],
        "AWS SDK for Go": pins(SDKS / "go/go.mod", r"/([\w-]+) v(\S+)")["aws-sdk-go-v2"],
        "AWS SDK for Java": pins(SDKS / "java/pom.xml", r"(\w+)</artifactId>\s*<version>(.+?)<")["kms"],
        "AWS SDK for JavaScript": npm["@aws-sdk/client-kms"],
        "Barbican, KMIP plugin": make["barbican"],
        "boto3": pypi["boto3"],
        "Ceph, SSE-KMS": make["ceph"],
        "Cloud Custodian": make["custodian"],
        "cosign": conda["cosign"],
        "DuckDB": conda["duckdb-cli"],
        "ethers": npm["ethers"],
        "iam-rolesanywhere-session": make["anywhere"],
        "Kubernetes": conda["kubernetes-server"],
        "MongoDB, client-side encryption": pypi["pymongocrypt"],
        "OpenTofu": conda["opentofu"],
        "PyArrow": make["pyarrow"],
        "PyJWT": pypi["pyjwt"],
        "PyKMIP": pypi["pykmip"],
        "python-pkcs11": make["python-pkcs11"],
        "SeaweedFS": make["seaweedfs"],
        "SOPS": conda["go-sops"],
        "Spark, SQL": make["pyspark"],
        "Terraform's AWS provider": conda["terraform-provider-aws"],
        "Tink": make["tink"],
        "Vault": conda["vault"],
    }


def test_a_system_is_listed_as_run_exactly_if_its_version_is_pinned() -> None:
    table = statuses()
    assert {status for status in table.values() if not status.startswith("run: ")} == {
        "Tried once", "Not run", "Unchecked", "Doesn't work"
    }  # fmt: skip
    run = {name: status.removeprefix("run: ") for name, status in table.items() if status.startswith("run: ")}
    assert run.keys() >= FROM_DEBIAN
    assert {name: version for name, version in run.items() if name not in FROM_DEBIAN} == pinned_versions()


def test_the_readme_names_no_listed_system_that_was_not_run() -> None:
    features = (ROOT / "README.md").read_text().split("\n## Features\n")[1].split("\n## ")[0]
    features = " ".join(re.sub(r"\[(.*?)\]\(.*?\)", r"\1", features, flags=re.DOTALL).split())
    run = {name.split(",")[0] for name, status in statuses().items() if status.startswith("run: ")}
    others = {name.split(",")[0] for name in statuses()} - run
    assert not [name for name in others if re.search(rf"\b{re.escape(name)}\b", features)]
