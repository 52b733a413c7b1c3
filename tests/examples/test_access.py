"""The guides in docs/access/ run as printed, on a real region and with a test issuer in place of Kubernetes."""

import json
import subprocess
import sys
import time

import pytest
import yaml

from keycluster.cluster.types import ClusterTime
from tests.support.examples.pages import ROOT, beside_region, run_commands, run_page
from tests.support.region.callers import Callers
from tests.support.region.dev_region import dev_region
from tests.support.shown_output import check_shown_output
from tests.support.site.page import blocks
from tests.support.token_issuer import TokenIssuer, key_set

KUBECTL = """\
#!/bin/sh
case "$*" in
    "get --raw /openid/v1/jwks") cat keys.json ;;
    *"create serviceaccount api") ;;
    *"create configmap keycluster-ca --from-file=ca.pem="*) test -s "${6#*ca.pem=}" ;;
    *"apply --filename api.yaml") test -s api.yaml ;;
    *"create token api --audience sts.amazonaws.com") cat token ;;
    *) exit 1 ;;
esac
"""
"""A fake kubectl, in place of a Kubernetes cluster."""


@pytest.fixture
def region(tmp_path, monkeypatch):
    with dev_region(tmp_path / "region", "--nodes", "1") as region:
        beside_region(region.endpoints_file, tmp_path)
        monkeypatch.setenv("KEYCLUSTER_ENDPOINTS", str(region.endpoints_file))
        yield region


def test_policies_and_the_reports_on_them_run_from_top_to_bottom(region, tmp_path):
    run_page("docs/access/policies.md", tmp_path, programs_in=Callers(region).root.variables)
    page = (ROOT / "docs/access/review.md").read_text()
    commands = blocks("sh", page)
    del commands["Trusted outsiders, and all accounts"]  # It needs other accounts.
    assert "user/shop" in run_commands(page, [block for found in commands.values() for block in found], tmp_path)


def test_a_pod_may_use_one_key(region, tmp_path):
    """The program has only the pod's variables. tests/integrations/ registers a real cluster by discovery."""
    page = (ROOT / "docs/access/pods-and-ci.md").read_text()
    commands = blocks("sh", page)
    [pod], [program] = (blocks(language, page)["3. Start the pod"] for language in ("yaml", "python"))
    issuer = TokenIssuer("RS256")
    (tmp_path / "kubectl").write_text(KUBECTL)
    (tmp_path / "kubectl").chmod(0o700)
    (tmp_path / "keys.json").write_bytes(key_set(issuer))
    (tmp_path / "token").write_text(issuer.token(issuer.claims(ClusterTime(time.time_ns()))))
    (tmp_path / "api.yaml").write_text(pod)
    (tmp_path / "region.ca.pem").symlink_to("my-region/ca.pem")
    steps = (
        "Keep an issuer's keys current",  # With static keys, in place of step 1.
        "2. Create a role that may use the key",
        "3. Start the pod",
        "With Keycluster's own client",
        "Why a login was refused",
        "Accept other audiences in one account",
    )
    run_commands(page, [block for step in steps for block in commands[step]], tmp_path)
    assert json.loads((tmp_path / "pod.json").read_text())["ca_file"] == "pod.ca.pem"

    given = {variable["name"]: variable["value"] for variable in yaml.safe_load(pod)["spec"]["containers"][0]["env"]}
    address = region.read()["regions"][given["AWS_REGION"]]["nodes"][0]["aws"]
    here = {
        **{name: address for name in given if name.startswith("AWS_ENDPOINT_URL")},
        "AWS_WEB_IDENTITY_TOKEN_FILE": str(tmp_path / "token"),
        "AWS_CA_BUNDLE": str(tmp_path / "region.ca.pem"),
    }
    assert here.keys() < given.keys()
    at_home = {"HOME": str(tmp_path), "AWS_EC2_METADATA_DISABLED": "true"}  # This home directory has no AWS files.
    printed = subprocess.check_output(
        [sys.executable, "-c", program], env=given | here | at_home, text=True, timeout=60
    )
    check_shown_output(page, program, printed)
