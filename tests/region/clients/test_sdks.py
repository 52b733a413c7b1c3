"""Runs AWS's SDKs for other languages, unmodified: the test programs in `sdks/`, and the examples for users.

The SDKs are installed from their languages' registries on first use and cached in `.sdks/`. A language that the machine
lacks is skipped.
"""

import json
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.region.dev_region import DevRegion, dev_region

pytestmark = pytest.mark.nightly

SOURCES = Path(__file__).parent / "sdks"
INSTALLED = Path(__file__).parents[3] / ".sdks"
EXAMPLES = Path(__file__).parents[3] / "examples"
INSTALL_S_MAX, RUN_S_MAX = 600, 60

PROGRAMS = {
    "JavaScript 2": ("javascript", "npm install --silent --no-package-lock", "node v2.js"),
    "JavaScript 3": ("javascript", "npm install --silent --no-package-lock", "node v3.js"),
    "Go": ("go", "go build -o program .", "./program"),
    "Java": (
        "java",
        "mvn --quiet enforcer:enforce dependency:copy-dependencies -DoutputDirectory=jars"
        " && javac -cp 'jars/*' Keys.java",
        "java -cp 'jars/*:.' Keys",
    ),
}
"""Maps an SDK's name to its directory, and to the commands that install it and run its test program there."""

EXAMPLE_COMMANDS = {
    "JavaScript 3": "node example/example.mjs",
    "Go": "go run ./example",
    "Java": "java -cp 'jars/*' example/Example.java",
}


@pytest.fixture(scope="module")
def region(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DevRegion]:
    with dev_region(tmp_path_factory.mktemp("region") / "region", "--nodes", "1") as running:
        yield running


def install(sdk: str) -> Path:
    """Installs the SDK's pinned version and returns its directory. Skips the test if the language is missing."""
    language, *commands = PROGRAMS[sdk]
    for command in commands:
        if shutil.which(command.split()[0]) is None and not command.startswith("./"):
            pytest.skip(f"there is no {command.split()[0]} on this machine")
    directory = INSTALLED / language
    shutil.copytree(SOURCES / language, directory, dirs_exist_ok=True)
    subprocess.run(commands[0], shell=True, cwd=directory, check=True, timeout=INSTALL_S_MAX)
    return directory


def run(command: str, directory: Path, region: DevRegion, variables: dict[str, str]) -> str:
    """Runs a command with the region's access key and `variables` in its environment, and returns its output."""
    endpoints = region.read()
    environment = {
        **os.environ,
        **variables,
        "AWS_ACCESS_KEY_ID": endpoints["access_key_id"],
        "AWS_SECRET_ACCESS_KEY": endpoints["secret_access_key"],
        "AWS_EC2_METADATA_DISABLED": "true",
    }
    return subprocess.check_output(command, shell=True, cwd=directory, timeout=RUN_S_MAX, env=environment, text=True)


@pytest.mark.timeout(INSTALL_S_MAX + RUN_S_MAX)
@pytest.mark.parametrize("sdk", PROGRAMS)
def test_awss_sdk_works_unmodified(sdk: str, region: DevRegion) -> None:
    """The SDK creates a key, encrypts, decrypts, and gets AWS's error code for a wrong encryption context."""
    variables = {"KMS_ENDPOINT": region.nodes()[0].aws, "AWS_REGION": "us-east-1"}
    result = json.loads(run(PROGRAMS[sdk][2], install(sdk), region, variables))
    print(f"{sdk}: version {result['version']}")
    assert (result["plaintext"], result["refusal"]) == ("secret", "InvalidCiphertextException")


@pytest.mark.timeout(INSTALL_S_MAX + RUN_S_MAX)
@pytest.mark.parametrize("sdk", EXAMPLE_COMMANDS)
def test_example_runs(sdk: str, region: DevRegion) -> None:
    """The example works with the variables that docs/start/usage.md sets for the AWS CLI."""
    directory = install(sdk)
    shutil.copytree(EXAMPLES / directory.name, directory / "example", dirs_exist_ok=True)
    variables = {"AWS_ENDPOINT_URL_KMS": region.nodes()[0].aws, "AWS_DEFAULT_REGION": "us-east-1"}
    output = run(EXAMPLE_COMMANDS[sdk], directory, region, variables)
    assert re.fullmatch(r"created key [0-9a-f-]{36}\ndecrypted a secret\n", output)
