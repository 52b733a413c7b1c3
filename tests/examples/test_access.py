"""docs/access/policies.md runs as printed, on a real region and with a test issuer in place of Kubernetes."""

import json
import re
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from keycluster.cluster.types import ClusterTime
from tests.support.examples.pages import ROOT, beside_region, run_page
from tests.support.region.dev_region import dev_region
from tests.support.token_issuer import TokenIssuer, key_set


@pytest.fixture
def first_steps(tmp_path: Path) -> Iterator[Path]:
    with dev_region(tmp_path / "region", "--nodes", "1") as region:
        yield beside_region(region.endpoints_file, tmp_path)


KUBECTL = """\
#!/bin/sh
case "$*" in
    "get --raw /openid/v1/jwks") cat keys.json ;;
    *"create configmap keycluster-ca --from-file=ca.pem="*) test -s "${6#*ca.pem=}" ;;
    *"apply --filename api.yaml") test -s api.yaml ;;
    *"create token api --audience sts.amazonaws.com") cat token ;;
    *) exit 1 ;;
esac
"""
"""A fake kubectl, in place of a Kubernetes cluster."""


def test_access_runs_from_top_to_bottom(first_steps: Path) -> None:
    """Covers a user with two permissions, a pod with a role, and a denial. The program has only the pod's access."""
    issuer = TokenIssuer("RS256")
    (first_steps / "kubectl").write_text(KUBECTL)
    (first_steps / "kubectl").chmod(0o700)
    (first_steps / "keys.json").write_bytes(key_set(issuer))
    (first_steps / "token").write_text(issuer.token(issuer.claims(ClusterTime(time.time_ns()))))
    [pod] = re.findall(r"```yaml\n(.*?)```", (ROOT / "docs/access/policies.md").read_text(), re.DOTALL)
    (first_steps / "api.yaml").write_text(pod)
    given = {variable["name"]: variable["value"] for variable in yaml.safe_load(pod)["spec"]["containers"][0]["env"]}
    region = json.loads((first_steps / "my-region/endpoints.json").read_text())["regions"][given["AWS_REGION"]]
    here = {
        **{name: region["nodes"][0]["aws"] for name in given if name.startswith("AWS_ENDPOINT_URL")},
        "AWS_WEB_IDENTITY_TOKEN_FILE": str(first_steps / "token"),
        "AWS_CA_BUNDLE": str(first_steps / "my-region/ca.pem"),
    }
    assert here.keys() < given.keys()
    at_home = {"HOME": str(first_steps), "AWS_EC2_METADATA_DISABLED": "true"}  # This home directory has no AWS files.
    run_page("docs/access/policies.md", first_steps, programs_in={**given, **here, **at_home})
