"""The command line, on files and through the API, and the console find what a plain scan of the trail finds."""

import csv
import json
import random
import shlex
import shutil
import time
from collections import Counter
from urllib.parse import urlencode

import pytest

from keycluster.cli.main import main
from keycluster.node.kms.audit.region_marks import REGION_MARKS
from tests.support.policy_region import allow
from tests.support.region.busy_account import ALIASES, BusyAccount
from tests.support.region.delivered_events import delivered
from tests.support.waiting import wait_for

pytestmark = pytest.mark.slow
SEARCHES = 60


def now():
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())


@pytest.fixture(scope="module")
def busy(site, tmp_path_factory):
    """The account; an auditor's browser and endpoints file; a copy of its files; and its records up to a fixed time."""
    account, directory = BusyAccount(site, random.Random(63)), tmp_path_factory.mktemp("busy")
    auditor = account.account.user("auditor", allow(["cloudtrail:LookupEvents", "keycluster:GetUsage"]))
    browser = site.log_in(auditor)
    for _ in range(5):
        for _ in range(40):
            account.step()
        browser.get("/audit")
        delivered(site.operator.client, account.admin)
    end = now()
    wait_for(lambda: time.time() > time.mktime(time.strptime(end, "%Y-%m-%dT%H:%M:%SZ")) - time.timezone + 1.5)
    account.admin.generate_random(number_of_bytes=1)
    delivered(site.operator.client, account.admin, operation="GenerateRandom")
    for folder in (f"AWSLogs/{account.id}", REGION_MARKS):
        shutil.copytree(site.region.folder / "objects" / folder, directory / folder)
    keys = {"access_key_id": auditor.access_key_id, "secret_access_key": auditor.secret_access_key}
    (directory / "endpoints.json").write_text(json.dumps(site.region.read() | keys))
    return account, browser, directory, [one for one in account.records() if one["eventTime"] <= end]


def choices(account, records):
    """For each of the console's filters, its values and a plain test of each."""

    def on_keys(keys, name=None):
        return lambda one: (
            any(resource["ARN"] in keys for resource in one.get("resources", ()))
            or (name and name in (one["requestParameters"] or {}).values())
        )

    def by(field, values):
        return lambda one: one["userIdentity"].get(field) in values

    def by_user(unique_id):
        keys = {one["userIdentity"]["accessKeyId"] for one in filter(by("principalId", {unique_id}), records)}
        return by("accessKeyId", {member for key in keys for member in account.family(key)})

    def about(names):
        return lambda one: (one["requestParameters"] or {}).get("userName") in names and not one["readOnly"]

    times = sorted({one["eventTime"] for one in records})
    users = [(unique_id, names, name) for unique_id, names in account.names.items() for name in names]
    return {
        "key": {alias: on_keys(account.alias_keys[alias], alias) for alias in ALIASES}
        | {name: on_keys({key}) for key in account.keys[2:] for name in (key, key.rpartition("/")[2])},
        "principal": {one: by("accessKeyId", account.family(one)) for one in list(account.clients)[:8]}
        | {f"user/{name}": by_user(unique_id) for unique_id, _, name in users}
        | {account.guest: by("accountId", {account.guest}), "role/api": by("type", {"AssumedRole"})},
        "resource": {f"user/{name}": about(names) for _, names, name in users if name != names[0]},
        "operation": {name: lambda one, name=name: one["eventName"] == name for name in ("Decrypt", "AssumeRole")}
        | {"*crypt": lambda one: one["eventName"].endswith("crypt")},
        "result": {
            "success": lambda one: "errorCode" not in one,
            "error": lambda one: "errorCode" in one,
            "AccessDenied": lambda one: one.get("errorCode") == "AccessDenied",
        },
        "from": {start[:-1]: lambda one, start=start: one["eventTime"] >= start for start in times},
        "console": {"on": lambda one: True},
    }


def is_console_read(record):
    return record["userAgent"] == "keycluster-console" and record["eventName"] != "LogIn" and "errorCode" not in record


def run(capsys, *words):
    status, printed = main([*map(str, words)]), capsys.readouterr()
    assert status == ("incomplete: " in printed.err)
    return printed.out


@pytest.mark.parametrize("seed", range(SEARCHES))
def test_random_filters(busy, capsys, seed):
    account, browser, directory, records = busy
    draw, offered = random.Random(seed), choices(account, records)
    filters = {name: draw.choice(list(offered[name])) for name in draw.sample(list(offered), seed % 4)}
    expected = [one for one in records if all(offered[name][value](one) for name, value in filters.items())]
    expected = [one for one in expected if {"console", "principal"} & filters.keys() or not is_console_read(one)]
    filters["to"] = max(one["eventTime"] for one in records)[:-1]
    (command,) = browser.get("/audit", **filters).commands
    words = shlex.split(command.replace(" --region us-east-1", ""))[1:]
    exported = browser.get(f"/audit/export?format=json&{urlencode(filters)}").response.json()["Records"]
    assert sorted(one["eventID"] for one in exported) == sorted(one["eventID"] for one in expected)
    callers = Counter(one["userIdentity"].get("arn") or one["userIdentity"]["accountId"] for one in expected)
    rows = csv.DictReader(browser.get(f"/audit/export?view=callers&{urlencode(filters)}").response.text.splitlines())
    assert {row["principal"]: int(row["events"]) for row in rows} == callers
    for source in ([directory], ["--dir", directory]):
        found = [json.loads(line) for line in run(capsys, *words, *source, "--json").splitlines()]
        assert sorted(found, key=lambda one: one["eventID"]) == sorted(expected, key=lambda one: one["eventID"])
        totals = json.loads(run(capsys, *words, *source, "--json", "--by-caller"))
        assert {one["caller"]: one["calls"] for one in totals} == callers
        roles = run(capsys, *words, *source, "--json", "--by-role")
        assert roles == run(capsys, *words, *source, "--json", "--by-role", "--no-summaries")
        assert sum(one["calls"] for one in json.loads(roles)) == len(expected)
    lines = browser.get(f"/audit/export?view=callers&by=role&{urlencode(filters)}").response.text.splitlines()
    shown = [(row["principal"], int(row["events"])) for row in csv.DictReader(lines)]
    assert shown == [(one["caller"], one["calls"]) for one in json.loads(roles)]


def test_the_trail_has_every_kind_of_link(busy):
    account, _, _, records = busy
    assert any(account.children[child] for children in list(account.children.values()) for child in children)
    assert max(map(len, account.alias_keys.values())) > 1 < max(map(len, account.names.values()))
    assert {"GetSessionToken", "UpdateUser"} <= {one["eventName"] for one in records if "errorCode" not in one}
    assert any(map(is_console_read, records))


def test_limit_order_and_aliases_through_the_api(busy, capsys):
    directory, query = busy[2], ["audit", "query", "--key", ALIASES[0], "--operation", "Decrypt"]
    header, *rows = run(capsys, *query, "--dir", directory).splitlines()
    assert ("ALIAS" in header, "alias/" in "".join(rows)) == (True, True)
    for order, expected in (([], rows[:2]), (["--oldest-first"], rows[:-3:-1])):
        assert main([*query, "--dir", str(directory), "--limit", "2", *order]) == 0
        printed, said = capsys.readouterr()
        assert [row.split()[:8] for row in printed.splitlines()[1:]] == [row.split()[:8] for row in expected]
        assert "more than 2 records" in said


def test_usage_through_the_api_equals_that_of_the_files(busy, capsys):
    account, _, directory, _ = busy
    of_files = json.loads(run(capsys, "audit", "usage", directory, "--account", account.id, "--json"))
    of_region = json.loads(run(capsys, "audit", "usage", "--dir", directory, "--json"))
    assert of_files["calls"]
    scanned = json.loads(run(capsys, "audit", "usage", "--dir", directory, "--no-summaries", "--json"))
    assert scanned | {"remarks": []} == of_files | {"remarks": []}
    assert of_region | {"remarks": []} == of_files | {"remarks": []}
    assert main(["audit", "usage", "--dir", str(directory), "--account", account.guest]) == 2
