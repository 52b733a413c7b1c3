"""`audit query` and `audit usage` for other accounts, with one `audit` key and on the same region's files."""

import csv
import io
import json
import shutil
from types import SimpleNamespace

import pytest

from keycluster import Credentials, errors
from keycluster.cli.main import main
from keycluster.node.kms.audit.region_marks import REGION_MARKS
from tests.support.console.site import console_site
from tests.support.policy_region import allow, policy
from tests.support.region.delivered_events import delivered
from tests.support.region.dev_region import dev_region

pytestmark = pytest.mark.slow
PRICES = 'currency = "USD"\n[families.all]\nprice = 1\n'


@pytest.fixture(scope="module")
def company(tmp_path_factory):
    """The platform encrypts three times with acme's key, and is denied once. The account `gone` is being closed."""
    folder = tmp_path_factory.mktemp("company")
    with dev_region(folder / "region") as region, console_site(region) as site:
        operator = site.operator.client

        def save(name, made):
            keys = {"access_key_id": made.access_key_id, "secret_access_key": made.secret_access_key}
            (folder / f"{name}.json").write_text(json.dumps(region.read() | keys))
            return SimpleNamespace(id=made.account, client=site.client(Credentials(**keys)))

        platform, acme, gone = (save(name, operator.create_account(name=name)) for name in ("platform", "acme", "gone"))
        old = save("old", operator.create_access_key(account="555555555555"))
        operator.name_account(account=old.id, name="old")
        save("auditor", operator.create_scoped_access_key(account=site.operator.id, scope="audit"))
        shared = policy(allow("kms:*", acme.id), allow("kms:Encrypt", platform.id))
        key = acme.client.create_key(policy=shared).key_metadata.arn
        acme.client.create_alias(alias_name="alias/orders", target_key_id=key)
        for _ in range(3):
            blob = platform.client.encrypt(key_id=key, plaintext=b"x").ciphertext_blob
        with pytest.raises(errors.AccessDeniedException):
            platform.client.decrypt(ciphertext_blob=blob)
        gone.client.generate_random(number_of_bytes=1)
        operator.close_account(account=gone.id)
        operator.for_account(acme.id).describe_key(key_id=key)
        delivered(operator, acme.client, operation="DescribeKey")
        (folder / "prices").write_text(PRICES)
        yield SimpleNamespace(folder=folder, files=region.folder / "objects", key=key, platform=platform, acme=acme)


@pytest.fixture(params=["API", "files"])
def audit(request, company, capsys):
    source = [company.files] if request.param == "files" else ["--endpoints", company.folder / "auditor.json"]

    def run(command, *words, status=0):
        assert main(["audit", command, *map(str, (*source, *words))]) == status
        return capsys.readouterr()

    return run


def calls_of(reports):
    return {
        (one["name"], row["operation"]): row["calls"]
        for one in reports
        for row in one["calls"]
        if row["operation"] in ("Encrypt", "Decrypt", "DescribeKey", "GenerateRandom") and one["name"]
    }


def test_each_call_is_on_one_bill_and_an_audit_on_none(audit):
    rest = {("platform", "Decrypt"): 1, ("gone", "GenerateRandom"): 1}
    reports = json.loads(audit("usage", "--all-accounts", "--json").out)
    assert calls_of(reports) == rest | {("platform", "Encrypt"): 3}
    assert {"old", "gone"} <= {one["name"] for one in reports}
    reports = json.loads(audit("usage", "--all-accounts", "--by-owner", "--json").out)
    assert calls_of(reports) == rest | {("acme", "Encrypt"): 3}
    assert "DescribeKey" not in json.dumps(reports)


def test_the_overview_and_the_csv_have_names(audit, company):
    words = ("usage", "--all-accounts", "--by-owner", "--prices", company.folder / "prices")
    assert audit(*words).out.splitlines()[3].split()[:4] == [company.acme.id, "acme", "5", "0"]
    rows = csv.DictReader(io.StringIO(audit(*words, "--csv").out))
    assert [row["amount"] for row in rows if (row["name"], row["item"]) == ("acme", "all")] == ["5.00"]


def test_one_account_by_its_name(audit, company):
    assert json.loads(audit("usage", "--account", "acme", "--json").out)["account"] == company.acme.id
    printed, said = audit("query", "--account", "acme", "--operation", "Encrypt", "--json")
    assert [json.loads(line)["recipientAccountId"] for line in printed.splitlines()] == [company.acme.id] * 3
    assert f"Searched only account {company.acme.id}" in said


@pytest.mark.parametrize("name", ["key", "alias", "caller"])
def test_a_call_in_two_trails_is_shown_once(audit, company, name):
    """The denied Decrypt's key is only in its owner's record."""
    wanted = {"key": f"--key={company.key}", "alias": "--key=alias/orders", "caller": f"--caller={company.platform.id}"}
    words = ("query", "--all-accounts", wanted[name], "--operation", "*crypt", "--json")
    printed, said = audit(*words)
    assert sorted(json.loads(line)["eventName"] for line in printed.splitlines()) == ["Decrypt", *["Encrypt"] * 3]
    assert "incomplete" not in said
    assert len(audit(*words, "--limit", 2).out.splitlines()) == 2
    for totals in ("--by-caller", "--by-role"):
        assert sum(one["calls"] for one in json.loads(audit(*words, totals).out)) == 4


def test_a_copy_is_complete_only_with_the_regions_own_directory(company, tmp_path, capsys):
    shutil.copytree(company.files / "keycluster", tmp_path / "keycluster")
    for folder, status in ((f"AWSLogs/{company.acme.id}", 1), (REGION_MARKS, 0)):
        shutil.copytree(company.files / folder, tmp_path / folder, ignore=shutil.ignore_patterns("*Digest"))
        assert main(["audit", "query", str(tmp_path), "--succeeded"]) == status
        assert ("Restores and lost nodes can't be seen" in capsys.readouterr().err) == status


def test_a_caller_that_no_account_has_is_no_all_clear(audit):
    said = audit("query", "--all-accounts", "--caller", "user/nobody", status=1).err
    assert "incomplete: No searched account is known" in said


@pytest.mark.parametrize("command", ["query", "usage"])
def test_a_tenant_reads_only_its_own_account(company, capsys, command):
    words = ["audit", command, "--endpoints", str(company.folder / "acme.json"), "--json"]
    assert main([*words, "--account", company.acme.id]) == 0
    capsys.readouterr()
    for other in (["--account", company.platform.id], ["--all-accounts"]):
        assert main([*words, *other]) == 2
        assert capsys.readouterr().out == ""


def test_an_unreadable_account_makes_the_result_incomplete(company, capsys):
    """Without summaries, so that no cached report answers."""
    broken = company.files / "AWSLogs" / "555555555555" / "CloudTrail" / "us-east-1"
    broken.rename(aside := company.folder / "aside")
    broken.symlink_to(broken)
    api = ["--endpoints", str(company.folder / "auditor.json"), "--timeout", "2"]
    try:
        for command in ("usage", "query"):
            assert main(["audit", command, *api, "--all-accounts", "--no-summaries", "--json"]) == 1
            printed, said = capsys.readouterr()
            assert "Encrypt" in printed
            assert "The trail of account old (555555555555) couldn't be read" in said
        assert main(["audit", "usage", str(company.files), "--all-accounts"]) == 1
        assert [line.split()[-2:] for line in capsys.readouterr().out.splitlines() if "old" in line] == [
            ["-", "incomplete"]
        ]
    finally:
        broken.unlink()
        aside.rename(broken)
