"""AWS's SDKs in other languages, unmodified. `sdks/` has a short program for each.

They are installed from the languages' own registries on first use and kept in `.sdks/`. A language that the machine
lacks is skipped.
"""

import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.full import FULL
from tests.support.region.dev_region import DevRegion, dev_region

pytestmark = pytest.mark.skipif(not FULL, reason="installs SDKs of other languages: KEYCLUSTER_TESTS=full")

SOURCES = Path(__file__).parent / "sdks"
INSTALLED = Path(__file__).parents[2] / ".sdks"
INSTALL_S_MAX, RUN_S_MAX = 600, 60

PROGRAMS = {
    "JavaScript 2": ("javascript", "npm install --silent --no-package-lock", "node v2.js"),
    "JavaScript 3": ("javascript", "npm install --silent --no-package-lock", "node v3.js"),
    "Go": ("go", "go build -o program .", "./program"),
    "Java": (
        "java",
        "mvn --quiet dependency:copy-dependencies -DoutputDirectory=jars && javac -cp 'jars/*' Keys.java",
        "java -cp 'jars/*:.' Keys",
    ),
}
"""By the SDK's name: its folder, and the commands that install and run it there."""


@pytest.fixture(scope="module")
def region(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DevRegion]:
    with dev_region(tmp_path_factory.mktemp("region") / "region", "--nodes", "1") as running:
        yield running


@pytest.mark.timeout(INSTALL_S_MAX + RUN_S_MAX)
@pytest.mark.parametrize("sdk", PROGRAMS)
def test_awss_sdk_works_unmodified(sdk: str, region: DevRegion) -> None:
    """It makes a key, encrypts, decrypts, and gets AWS's name for a refusal."""
    language, install, run = PROGRAMS[sdk]
    for command in (install, run):
        if shutil.which(command.split()[0]) is None and not command.startswith("./"):
            pytest.skip(f"there is no {command.split()[0]} on this machine")
    folder = INSTALLED / language
    shutil.copytree(SOURCES / language, folder, dirs_exist_ok=True)
    subprocess.run(install, shell=True, cwd=folder, check=True, timeout=INSTALL_S_MAX)
    endpoints, node = region.read(), region.nodes()[0]
    variables = {
        "KMS_ENDPOINT": node.aws,
        "AWS_REGION": "us-east-1",
        "AWS_ACCESS_KEY_ID": endpoints["access_key_id"],
        "AWS_SECRET_ACCESS_KEY": endpoints["secret_access_key"],
        "AWS_EC2_METADATA_DISABLED": "true",
    }
    done = subprocess.run(
        run, shell=True, cwd=folder, check=False, timeout=RUN_S_MAX, env=os.environ | variables, stdout=subprocess.PIPE
    )
    answer = json.loads(done.stdout)
    print(f"{sdk}: version {answer['version']}")
    assert (answer["plaintext"], answer["refusal"]) == ("secret", "InvalidCiphertextException")
