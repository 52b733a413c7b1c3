"""A real kube-apiserver as an issuer: the commands of pods-and-ci.md, and a rotation of its signing key."""

import re
import time

import pytest
from botocore.exceptions import ClientError

from tests.support.integrations.kubernetes import control_plane, write_signing_key
from tests.support.integrations.recipes import workstation
from tests.support.paths import TESTS

ISSUER = "https://kubernetes.default.svc.cluster.local"
"""The default, which only pods can resolve. Nodes never contact it."""
ROLE = "arn:aws:iam::123456789012:role/api"


def test_new_signing_key_works_without_an_operator(tmp_path):
    section = (TESTS.parent / "docs/access/pods-and-ci.md").read_text().split("\n## 1. Register the cluster\n")[1]
    account, register = re.findall(r"```sh\n(.*?)```", section, re.DOTALL)[:2]
    with (
        control_plane(tmp_path / "cluster", {"service-account-issuer": ISSUER}) as plane,
        workstation(tmp_path, "kubectl", options=("--nodes", "3")) as shell,
    ):
        shell.variables["KUBECONFIG"] = str(plane.kubeconfig)
        shell.save({"cluster-ca.pem": plane.ca_file.read_text()})
        register = register.replace("https://cluster.example.net:6443", plane.url)
        register = register.replace("10.0.0.10:6443", plane.url.removeprefix("https://"))
        anonymous = register.replace("--bearer-token-file discovery.token", "")
        assert "needs a valid bearer token" in shell.run(anonymous, status=1)
        assert "keys by discovery" in shell.run(account + register)
        plane.kubectl("create", "serviceaccount", "api")
        shell.run(f"keycluster iam role create api --issuer {ISSUER} --subject system:serviceaccount:default:api")

        def new_token():
            return plane.kubectl("create", "token", "api", "--audience", "sts.amazonaws.com").stdout + "\n"

        def assume(token, node):
            sts = shell.boto3("sts", node=node)
            sts.assume_role_with_web_identity(RoleArn=ROLE, RoleSessionName="pod", WebIdentityToken=token)

        old_token, new_key = new_token(), write_signing_key(tmp_path / "new.key")
        assume(old_token, 0)
        plane.flags["service-account-signing-key-file"] = new_key
        plane.flags["service-account-key-file"] = [plane.signing_key, new_key]
        plane.restart()
        token, start = new_token(), time.monotonic()
        assert token.partition(".")[0] != old_token.partition(".")[0]
        assume(token, 1)
        print(f"the first request with the new key succeeded in {time.monotonic() - start:.2f} s")
        for node in range(3):
            assume(token, node)
            assume(old_token, node)
        assert len(shell.run("keycluster iam issuer list").splitlines()) == 3
        with pytest.raises(ClientError, match="signature"):
            assume(f"{token.rpartition('.')[0]}.{old_token.rpartition('.')[2]}", 2)
