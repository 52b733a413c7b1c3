"""The recipes of docs/keys/failover.md work as printed, with two separately founded regions."""

import re
import sys

import pytest

from tests.support.integrations.recipes import workstation_beside
from tests.support.integrations.terraform import install_provider
from tests.support.paths import TESTS
from tests.support.region.two_sites import EAST, WEST, two_sites

pytestmark = [pytest.mark.timeout(900), pytest.mark.product_timing]


def blocks(language):
    return re.findall(rf"```{language}\n(.*?)```", (TESTS.parent / "docs/keys/failover.md").read_text(), re.DOTALL)


def test_opentofu_manages_a_replica_to_which_boto3_and_our_client_fail_over(tmp_path):
    (users, profiles, terraform), (ours, boto3), [main] = map(blocks, ("sh", "python", "hcl"))
    with two_sites(tmp_path) as (east, west), workstation_beside(east.dev, tmp_path, "tofu") as shell:
        install_provider(shell)
        shell.save({"east-admin.json": east.file.read_text(), "west-admin.json": west.file.read_text()})
        shell.save({"main.tf": main, "with_ours.py": ours, "with_boto3.py": boto3})
        shell.run(terraform + "tofu plan -detailed-exitcode")
        assert f"{WEST}: can call Decrypt, Encrypt" in shell.run(users + profiles)

        def all_print(text, status=0):
            for name in ("ours", "boto3"):
                assert text in shell.run(f"{sys.executable} with_{name}.py", status=status)

        all_print(EAST)
        with east.outage():
            all_print(WEST)
        shell.run("keycluster key disable alias/app --endpoints east-admin.json")
        all_print("DisabledException", status=1)
        assert "4 destroyed" in shell.run("tofu destroy -auto-approve")
